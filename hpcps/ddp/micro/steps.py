"""The optimizer steps of one training loop, whose micro-batches are assigned to the workers.

The first step runs as under torchrun, and times the workers. In each later one they assign the batches
(``assignment.py``), run their own share, and reduce the gradient in their last micro-batch.

Every worker runs a last micro-batch, so a collective in it finds its partners. One in any other micro-batch does not,
once the counts differ. It is an *objection*: before the first reassignment it leaves the loop to the session, and
afterwards it is an error.

`run_step` and `assigned_batches` drive the steps of a hand-written loop and of accelerate's. Such a loop makes more or
fewer iterations than under torchrun, so the script must opt in.
"""

from __future__ import annotations

import itertools
import os
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from typing import Any, TypeVar

import msgspec
import numpy as np
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.balancing.timing import LoaderSize, MicroBatch
from hpcps.ddp.micro.assignment import Assigner, Assignment, features_of
from hpcps.ddp.micro.packing import snapshot
from hpcps.ddp.session import Session
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.intercept.sites import script_site
from hpcps.engine.intercept.wait_patches import on_collectives
from hpcps.engine.nested import leading_length
from hpcps.errors import DataError

__all__ = ["WholeSteps", "assigned_batches", "ddp_of", "needs_equal_counts", "run_step", "with_last"]

_Batch = TypeVar("_Batch")
_ONCE_PER_STEP = "do that only in the last micro-batch of a step, or after it"
_steps: weakref.WeakKeyDictionary[DistributedDataParallel, WholeSteps] = weakref.WeakKeyDictionary()


def ddp_of(model: torch.nn.Module) -> DistributedDataParallel | None:
    """Return the first DDP module of a model, which may be compiled."""
    return next((each for each in model.modules() if isinstance(each, DistributedDataParallel)), None)


def with_last(batches: Iterable[_Batch], count: int) -> Iterator[tuple[_Batch, bool]]:
    """Yield each of ``count`` batches, and whether it is the last."""
    return ((batch, number == count) for number, batch in enumerate(batches, start=1))


class WholeSteps:
    """The steps of one loop on one worker.

    Args:
        session: this worker's session.
        num_steps: steps per epoch; 0 if unknown.
        is_declared: the script has asked for reassignment, so it is warned if there is none.

    Attributes:
        is_active: False once the loop is left to the session.
        is_uneven: a batch of the current step is reassigned.
        places: the micro-batches of the latest step that have begun.
    """

    def __init__(self, session: Session, *, num_steps: int = 0, is_declared: bool = True) -> None:
        self.is_active = True
        self.is_uneven = False
        self.places: list[MicroBatch] = []
        self._session = session
        self._worker = session.job.loop.worker
        self._num_steps = num_steps
        self._is_declared = is_declared
        self._assigner = Assigner(self._worker, session.mail)
        self._origins: list[tuple[int, int]] = []
        self._shape: LoaderSize | None = None
        self._objection = ""
        self._has_trained = False
        self._has_reassigned = False

    def wrapper_of(self, modules: Sequence[torch.nn.Module]) -> DistributedDataParallel | None:
        """Return the latest of the script's DDP models that is or wraps one of some modules, compiled or not."""
        parts = {id(part) for module in modules for part in (module, getattr(module, "_orig_mod", module))}
        found = (each for each in reversed(self._session.ddp_models) if {id(each), id(each.module)} & parts)
        return next(found, None)

    def add_objection(self, reason: str) -> None:
        """Record why the micro-batches of the current step must run on their own workers.

        Raises:
            DataError: some have been reassigned already.
        """
        if self._has_reassigned:
            raise DataError(
                f"cannot continue with different numbers of micro-batches on the workers: {reason}, or pass"
                " --set partition.micro_batches=off"
            )
        self._objection = self._objection or reason

    @uncompiled
    def agree(self, objection: str = "") -> bool:
        """Return whether no worker objects to the next step; else leave the loop. Collective over the workers."""
        own = self._objection or objection
        client = self._worker.client
        with self._worker.metrics.waiting():
            if client.gather([bool(own)], "the other workers' micro-batches").any():
                reason = next(filter(None, client.gather_bytes(os.fsencode(own), "the other workers' objections")))
                tell = self._session.notices.warn if self._is_declared else self._session.notices.say
                tell(f"micro-batches are not reassigned to faster workers: {os.fsdecode(reason)}")
                self.is_active = False
        return self.is_active

    def running(
        self, drawn: Iterator[tuple[_Batch, bool]], model: DistributedDataParallel, *, count: int
    ) -> AbstractContextManager[Iterator[tuple[_Batch, bool]]]:
        """Call `agree` and `run` for a loop that may also evaluate: nothing is collective until it has trained."""
        self.is_uneven = False
        is_possible = self.is_active and torch.is_grad_enabled() and self._session.may_reassign(model)
        if is_possible and (not self._has_trained or self.agree()):
            return self.run(drawn, model, count=count)
        return closing(each for each in drawn)

    def run(
        self, drawn: Iterator[tuple[_Batch, bool]], model: DistributedDataParallel, *, count: int
    ) -> AbstractContextManager[Iterator[tuple[_Batch, bool]]]:
        """Return a context with the micro-batches that this worker runs in one step. Collective over the workers.

        The caller must let the backward pass of the last one, and of no other, reduce the gradient.

        Args:
            drawn: this worker's batches under torchrun, each with whether it is the last. In the first step none is
                read ahead, because the loop may turn out not to train.
            model: the model that they train.
            count: their number; an upper bound will do.

        Returns:
            The context, whose value yields each batch and whether it is the last.
        """
        self.is_uneven = False
        self._origins = [(self._worker.worker_index, place) for place in range(count)]
        if self._has_trained and (batches := [batch for batch, _ in drawn]):
            assignment = self._assign(batches, model)
            placed = with_last(assignment.batches, len(assignment.sizes))
            return closing(self._run(placed, model, num_samples=lambda _: sum(assignment.sizes)))
        return closing(self._run(drawn, model, num_samples=lambda size: size * count))

    def share(self, results: Sequence[Any]) -> list[list[Any]]:
        """Exchange plain data about each micro-batch of the last step. Collective over the workers.

        Returns:
            For each worker the results of the batches that it has drawn, in its loader's order.
        """
        own = msgspec.msgpack.encode(list(zip(self._origins, results, strict=True)))
        with self._worker.metrics.waiting():
            parts = self._worker.client.gather_bytes(own, "the results of the other workers' micro-batches")
        by_owner: list[list[Any]] = [[] for _ in parts]
        for (owner, _), result in sorted(each for part in parts for each in msgspec.msgpack.decode(part)):
            by_owner[owner].append(result)
        return by_owner

    def _on_collective(self, name: str) -> None:
        self.add_objection(f"a micro-batch calls a collective ({name} at {script_site()}); {_ONCE_PER_STEP}")

    @uncompiled
    def _assign(self, batches: list[Any], model: DistributedDataParallel) -> Assignment:
        session = self._session
        num_steps = self._num_steps or -(-session.loader_length // len(batches))
        assignment = self._assigner.assign(batches, model.device, num_steps=num_steps, speeds=session.fixed_partition)
        sizes, can_be_sent = assignment.table["samples"], assignment.table["bytes"].any()
        if reason := self._assigner.unsendable:
            reason = f"a batch holds {reason}; collate only tensors, arrays, numbers and text in plain containers"
            if can_be_sent:
                session.notices.warn(f"a micro-batch cannot be reassigned: {reason}", is_local=True)
            else:
                self._objection = reason
        if self._shape is None and can_be_sent:
            self._shape = LoaderSize(int(sizes.sum()), int(assignment.heads["num_steps"].min()), True)
            effect = "a faster worker runs more micro-batches per step"
            session.notices.say(f"balancing whole micro-batches: {len(sizes)} per step; {effect}")
        self._origins = assignment.origins
        self.is_uneven = assignment.has_reassigned
        self._has_reassigned |= self.is_uneven
        return assignment

    def _run(
        self,
        placed: Iterator[tuple[_Batch, bool]],
        model: DistributedDataParallel,
        *,
        num_samples: Callable[[int], int],
    ) -> Generator[tuple[_Batch, bool], None, None]:
        step = object()
        places = self.places = []
        features = []
        try:
            for batch, is_last in placed:
                size = leading_length(batch) or 1
                features.append(features_of(batch))  # the script may take the batch apart
                place = MicroBatch(
                    step=step,
                    size=size,
                    step_samples=places[0].step_samples if places else num_samples(size),
                    done_samples=size + (places[-1].done_samples if places else 0),
                    is_last=is_last,
                    shape=self._shape,
                )
                places.append(place)
                self._session.set_place(place)
                try:
                    with on_collectives(None if is_last else self._on_collective):
                        yield batch, is_last
                finally:
                    self._session.set_place(None)
                if place.has_synced and not is_last:
                    self.add_objection(f"a micro-batch reduces a gradient; {_ONCE_PER_STEP}")
        finally:
            if any(place.has_synced for place in places):  # the device has finished, so reading times does not wait
                seconds = np.array([sum(span.seconds() for span in place.work) for place in places], np.float64)
                if not self._has_trained:
                    seconds[0] = 0.0  # it has loaded the kernels
                self._assigner.learn(np.array(features), seconds, device=model.device)
                self._has_trained = True
            elif not self._has_trained:
                self._objection = ""  # an evaluation may gather


def run_step(batches: Iterable[_Batch], model: DistributedDataParallel, *, session: Session | None) -> Iterator[_Batch]:
    """Yield the micro-batches that this worker runs in one step; the gradient is reduced in the last one.

    Args:
        batches: the micro-batches that it has drawn.
        model: the model that they train.
        session: None under another launcher, where every worker runs its own batches.
    """
    drawn = list(batches if isinstance(batches, Sequence) else map(snapshot, batches))
    placed = with_last(drawn, len(drawn))
    step: AbstractContextManager[Iterator[tuple[_Batch, bool]]] = nullcontext(placed)
    if session is not None and drawn:
        if model not in _steps:
            _steps[model] = WholeSteps(session)
        step = _steps[model].running(placed, model, count=len(drawn))
    syncs = model.require_backward_grad_sync
    try:
        with step as assigned:
            for batch, is_last in assigned:
                model.require_backward_grad_sync = syncs and is_last
                yield batch
    finally:
        model.require_backward_grad_sync = syncs


def needs_equal_counts(accelerator: Any, num_accumulated: int) -> str:
    """Return why all workers must run the same number of batches per step, or ""."""
    if num_accumulated < 2:
        return "there is no accumulation; set gradient_accumulation_steps to 2 or more"
    if accelerator.gradient_state.plugin_kwargs.get("sync_each_batch"):
        return "every batch is reduced; leave out sync_each_batch"
    return ""


def assigned_batches(loader: Any, accelerator: Any, *, steps: WholeSteps) -> Iterator[Any]:
    """Yield this worker's batches of accelerate's loader, and let ``accumulate`` reduce in the last of each step."""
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
