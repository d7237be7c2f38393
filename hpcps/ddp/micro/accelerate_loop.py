"""Whole micro-batches for a loop over one of accelerate's loaders that uses ``accelerator.accumulate``.

The loop then makes more or fewer iterations than under torchrun. Under ``--ddp`` its source must show that this does
not matter (``loop_source.py``); the adapter's ``micro_batches=True`` promises it.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from hpcps.core import patching
from hpcps.ddp.data.packing import snapshot
from hpcps.ddp.micro.loop_source import read_loop
from hpcps.ddp.micro.objections import Objection
from hpcps.ddp.micro.steps import WholeSteps, accumulates_enough
from hpcps.ddp.session import Session
from hpcps.torch.intercept.sites import script_site

__all__ = ["assigned_batches", "needs_equal_counts", "new_steps", "patch"]


def needs_equal_counts(accelerator: Any, num_accumulated: int) -> str:
    """Return why all workers must run the same number of batches per step, or ""."""
    if num_accumulated < 2:
        return "there is no accumulation; set gradient_accumulation_steps to 2 or more"
    if accelerator.gradient_state.plugin_kwargs.get("sync_each_batch"):
        return "every batch is reduced; leave out sync_each_batch"
    return ""


def patch(module: Any, *, session: Session) -> None:
    """Assign the batches of every prepared loader in a loop that allows it."""
    known: weakref.WeakKeyDictionary[Any, dict[str, WholeSteps]] = weakref.WeakKeyDictionary()

    def patched(original: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
        @functools.wraps(original)
        def iterate(loader: Any) -> Iterator[Any]:
            batches = original(loader)
            if isinstance(loader, module.DataLoaderDispatcher):  # only the first worker reads the loader inside it
                batches = session.streams.begin_pass(loader.dataset).batches(batches)
            loop = read_loop(sys._getframe(1), loader)  # in a generator, this is the frame that asks for a batch
            if loop is not None and _accumulates(loop.accelerator):
                if loop.objection:
                    session.notices.say_not_reassigned(loop.objection)
                else:
                    own = known.setdefault(loop.accelerator, {})
                    if loop.site not in own:
                        own[loop.site] = new_steps(session, loader, loop.accelerator)
                    batches = assigned_batches(batches, loader, loop.accelerator, steps=own[loop.site])
            yield from batches

        return iterate

    for kind in (module.DataLoaderShard, module.DataLoaderDispatcher):
        patching.patch(kind, "__iter__", patched)


def new_steps(session: Session, loader: Any, accelerator: Any, *, may_split: bool = True) -> WholeSteps:
    """Return the steps of a loop over a loader. Only a script that has asked for reassignment forbids splitting."""
    try:
        num_steps = -(-len(loader) // accelerator.gradient_accumulation_steps)
    except TypeError:
        num_steps = 0
    try:
        batch_size = loader.total_batch_size // accelerator.num_processes
    except (AttributeError, TypeError):  # a batch sampler of the script's own
        batch_size = 1
    prefers_splitting = may_split and not accumulates_enough(accelerator.gradient_accumulation_steps, batch_size)
    return WholeSteps(
        session,
        num_steps=num_steps,
        may_split=may_split,
        allows_totals=not may_split,
        prefers_splitting=prefers_splitting,
        is_open_ended=True,
    )


def assigned_batches(batches: Iterator[Any], loader: Any, accelerator: Any, *, steps: WholeSteps) -> Iterator[Any]:
    """Yield the batches that this worker runs in an epoch, and let ``accumulate`` reduce in the last of each step."""
    has_ended = False

    def draw(count: int) -> Iterator[tuple[Any, bool]]:
        nonlocal has_ended
        for number, batch in zip(range(1, count + 1), batches, strict=False):
            has_ended = loader.end_of_dataloader
            if has_ended or number == count:
                yield batch, True
                return
            yield snapshot(batch), False
        has_ended = True

    while steps.is_active and not has_ended:
        count = accelerator.gradient_accumulation_steps
        model = steps.wrapper_of(accelerator._models)
        # A step is under way if it was left to the session, or if the script has left an earlier loop in its middle.
        if model is None or accelerator.step % count or steps.waits:
            yield from (batch for batch, _ in draw(1))
            continue
        rates = _learning_rates(accelerator)
        with steps.running(draw(count), model, count=count) as assigned:
            for batch, is_last in assigned:
                loader.end_of_dataloader = has_ended & is_last
                if steps.is_uneven:
                    accelerator.step = count - 1 if is_last else 0
                elif _learning_rates(accelerator) != rates:
                    steps.object(Objection.UPDATES, script_site())
                yield batch
    yield from batches  # the loader ends its epoch when it is asked for one more


def _accumulates(accelerator: Any) -> bool:
    count = accelerator.gradient_accumulation_steps
    return not needs_equal_counts(accelerator, count) and bool(accelerator.gradient_state.sync_with_dataloader)


def _learning_rates(accelerator: Any) -> list[float]:
    rates = (group.get("lr") for optimizer in accelerator._optimizers for group in optimizer.param_groups)
    return [each for each in rates if isinstance(each, float)]
