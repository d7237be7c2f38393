"""Whole micro-batches for a loop over one of accelerate's loaders that uses ``accelerator.accumulate``.

The loop then makes more or fewer iterations than under torchrun. The adapter's ``micro_batches=True`` declares that
this does not matter.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from hpcps.ddp.micro.packing import snapshot
from hpcps.ddp.micro.steps import WholeSteps

__all__ = ["assigned_batches", "needs_equal_counts"]


def needs_equal_counts(accelerator: Any, num_accumulated: int) -> str:
    """Return why all workers must run the same number of batches per step, or ""."""
    if num_accumulated < 2:
        return "there is no accumulation; set gradient_accumulation_steps to 2 or more"
    if accelerator.gradient_state.plugin_kwargs.get("sync_each_batch"):
        return "every batch is reduced; leave out sync_each_batch"
    return ""


def assigned_batches(loader: Any, accelerator: Any, *, steps: WholeSteps) -> Iterator[Any]:
    """Yield the batches that this worker runs in an epoch, and let ``accumulate`` reduce in the last of each step."""
    batches = iter(loader)
    has_ended = False

    def draw(first: Any, count: int) -> Iterator[tuple[Any, bool]]:
        nonlocal has_ended
        for number, batch in enumerate(itertools.chain([first], batches), start=1):
            has_ended = loader.end_of_dataloader
            if has_ended or number == count:
                yield batch, True
                return
            yield snapshot(batch), False

    for first in batches:
        count = accelerator.gradient_accumulation_steps
        model = steps.wrapper_of(accelerator._models)
        # A step is under way if the script has left an earlier loop in its middle.
        if model is None or accelerator.step % count or not steps.is_active:
            yield first
            continue
        with steps.running(draw(first, count), model, count=count) as assigned:
            for batch, is_last in assigned:
                loader.end_of_dataloader = has_ended and is_last
                if steps.is_uneven:
                    accelerator.step = count - 1 if is_last else 0
                yield batch
