"""The optimizer steps of one training loop, whose micro-batches are assigned to the workers.

    check     the first steps run as under torchrun, and show whether batches may be reassigned (``initial_check.py``)
    offer     the workers tell each other their batches' shapes, their cost models and their memory (``assignment.py``)
    run       each runs those assigned to it, and reduces the gradient in the last micro-batch (``running.py``)

If the first check fails, the loop is left to the session, which may split its batches instead.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from typing import Any, TypeVar

import numpy as np
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.balancing.assignment_client import LoaderSize
from hpcps.ddp.checks.guards import NUM_SAMPLED, DriftGuard
from hpcps.ddp.data.packing import snapshot
from hpcps.ddp.loss.inspection import leading_length
from hpcps.ddp.micro import constants
from hpcps.ddp.micro.assignment import Assigner, Assignment, Offers, features_of
from hpcps.ddp.micro.initial_check import MicroBatchCheck
from hpcps.ddp.micro.late_effects import LATE, LateEffects
from hpcps.ddp.micro.objections import Finding, Objection
from hpcps.ddp.micro.running import MicroBatch, Step
from hpcps.ddp.session import Session
from hpcps.errors import DataError
from hpcps.policy.dealing import Floats
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.sites import script_site
from hpcps.worker.columns import RowFormat, Rows

__all__ = ["WholeSteps", "accumulates_enough", "ddp_of", "with_last"]

_Batch = TypeVar("_Batch")
_FINE_STEPS = 4
"""Accumulation steps from which whole batches balance about as well as batch sizes do."""
_CHECK_INTERVAL = 512
"""Steps after which the check is repeated."""
_EXTRAS = RowFormat("objection", "is_complete", "wants_check", "has_notices", "num_steps", sampled=NUM_SAMPLED)
_OBJECTIONS = (None, *Objection)


def accumulates_enough(num_accumulated: int, batch_size: int) -> bool:
    """Return whether reassigning whole batches is preferred to splitting them."""
    return num_accumulated >= max(2, min(_FINE_STEPS, batch_size))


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
        may_split: False if the script has asked for batches that keep their size.
        allows_totals: the script has asked for reassignment, so it may add up its losses.
        prefers_splitting: the steps have so few micro-batches that these are reassigned only if they cannot be split.
        is_open_ended: any step may be the last, so each is watched for a side effect that begins in it.
        owners: objects besides the modules in whose attributes a micro-batch may count.

    Attributes:
        is_active: False once the loop is left to the session.
        is_uneven: the workers may differ in their number of micro-batches in the current step.
        has_reassigned: a batch has been reassigned, so a worker's losses are no longer a fixed part of the step's.
    """

    def __init__(
        self,
        session: Session,
        *,
        num_steps: int = 0,
        may_split: bool = True,
        allows_totals: bool = False,
        prefers_splitting: bool = False,
        is_open_ended: bool = False,
        owners: Sequence[Any] = (),
    ) -> None:
        self.is_active = True
        self.is_uneven = False
        self.has_reassigned = False
        self._session = session
        self._worker = session.job.loop.worker
        self._num_steps = num_steps
        self._may_split = may_split
        self._prefers_splitting = prefers_splitting
        self._assigner = Assigner(self._worker)
        self._assignment: Assignment | None = None
        self._replicas = DriftGuard()
        self._check: MicroBatchCheck | None = MicroBatchCheck(self._worker.num_workers, is_first=True)
        self._effects = LateEffects(session, allows_totals=allows_totals, is_open_ended=is_open_ended, owners=owners)
        self._total_site = ""
        self._has_begun = False
        self._shape: LoaderSize | None = None
        """Known once it is decided that the batches stay whole."""
        self._sites: set[str] = set()
        self._num_assigned = 0
        self._num_draws = 0
        self._may_reassign = True

    def wrapper_of(self, modules: Sequence[torch.nn.Module]) -> DistributedDataParallel | None:
        """Return the latest of the script's DDP models that is or wraps one of some modules, compiled or not."""
        parts = {id(part) for module in modules for part in (module, getattr(module, "_orig_mod", module))}
        found = (each for each in reversed(self._session.ddp_models) if {id(each), id(each.module)} & parts)
        return next(found, None)

    @property
    def waits(self) -> bool:
        """Whether the next step is left to the session, which may still split it. Ask only between two steps."""
        self._prefers_splitting &= not self._session.has_refused_to_split
        return self._prefers_splitting

    @property
    def is_being_checked(self) -> bool:
        """Whether the current step is observed."""
        return self._check is not None

    def object(self, objection: Objection, where: str = "") -> None:
        """Record an objection that the caller has found, if a check is running."""
        if self._check is not None:
            self._check.object(objection, where)

    def send_back(self, results: Sequence[list[Any]], model: DistributedDataParallel) -> dict[int, Any]:
        """Exchange a result of each micro-batch of the last step for those of the batches that this worker has drawn.

        Collective over the workers; see `Assigner.send_back`.
        """
        if self._assignment is None:
            return dict(enumerate(results))
        return self._assigner.send_back(self._assignment, results, model)

    def running(
        self, drawn: Iterator[tuple[_Batch, bool]], model: DistributedDataParallel, *, count: int, ends: bool = False
    ) -> AbstractContextManager[Iterator[tuple[_Batch, bool]]]:
        """Return a context with the micro-batches that this worker runs in one step. Collective over the workers.

        The caller must let the backward pass of the last one, and of no other, reduce the gradient.

        Args:
            drawn: this worker's batches under torchrun, each with whether it is the last. In the first step none is
                read ahead, because the loop may turn out not to train.
            model: the model that they train.
            count: their number; an upper bound will do.
            ends: it is the last step of the training.

        Returns:
            The context, whose value yields each batch and whether it is the last.
        """
        self._effects.probes.is_last_step = ends
        return closing(self._step(drawn, model, count))

    def _step(
        self, drawn: Iterator[tuple[_Batch, bool]], model: DistributedDataParallel, count: int
    ) -> Generator[tuple[_Batch, bool], None, None]:
        self.is_uneven = False
        self._assignment = None
        if not (self.is_active and torch.is_grad_enabled() and self._session.may_reassign(model)):
            yield from drawn
        elif not self._has_begun:
            self._has_begun = True
            self._num_draws = self._session.loaders.num_draws
            if not getattr(model, "_comm_hooks", None):  # with local SGD, replicas differ on purpose
                self._replicas.watch([each for each in model.parameters() if each.requires_grad])
            step = Step(group=model.process_group, num_drawn=count, num_samples=0, check=self._check)
            yield from self._run(step, drawn, model, own=())
        elif batches := [batch for batch, _ in drawn]:
            step = self._assign(batches, model)
            assignment = self._assignment
            placed = (
                with_last(batches, len(batches))
                if assignment is None
                else with_last(assignment.batches, len(assignment.sizes))
            )
            yield from self._run(step, placed, model, own=batches) if self.is_active else placed

    @uncompiled
    def _assign(self, batches: list[_Batch], model: DistributedDataParallel) -> Step:
        if self._session.loaders.splits_active():
            self.object(Objection.UNEVEN)
        offers = self._assigner.offer(batches, self._extras(), device=model.device)
        extras = _EXTRAS.unpack(offers.extras)
        self._check_replicas(extras)
        if extras["has_notices"].any():
            self._session.notices.exchange()
        self._num_steps = self._num_steps or int(extras["num_steps"].min())
        state = self._session.checks.shared_state
        if self._may_reassign and self.has_reassigned and state is not None and state.drifted:
            self._stop(Finding(Objection.DRIFTS, state.drifted), offers)
        elif self._check is not None:
            self._judge(self._check, offers, extras)
        elif self._may_reassign and (not self._num_assigned % _CHECK_INTERVAL or extras["wants_check"].any()):
            self._effects.wants_check = False
            self._check = MicroBatchCheck(self._worker.num_workers)
        if self._shape is not None:
            self._session.loaders.forget_passes()
        sizes = [leading_length(batch) or 1 for batch in batches]
        step = Step(group=model.process_group, num_drawn=len(batches), num_samples=0, check=self._check)
        if self._check is None and self._may_reassign:
            self._num_assigned += 1
            self._assignment = self._assigner.assign(offers, model, speeds=self._session.fixed_partition)
            self._explain(self._assignment)
            sizes = self._assignment.sizes
            self.is_uneven = self.has_reassigned
            step.sites = self._sites if self.is_uneven else None
        is_regular = self.is_uneven or not np.ptp(np.bincount(offers.owners))
        is_sync = self._worker.config.sync_mode == "sync"  # groups have other agreements
        if self.has_reassigned and is_regular and is_sync:
            step.all_call = self._all_call
        step.shape = self._shape
        step.num_samples = sum(sizes)
        return step

    def _all_call(self, calls: bool) -> bool:
        with self._worker.metrics.waiting():
            return bool(self._worker.client.gather([calls], "the other workers to end their micro-batches").all())

    def _extras(self) -> list[float]:
        return _EXTRAS.pack(
            objection=0 if self._check is None else _OBJECTIONS.index(self._check.objection),
            is_complete=self._check is not None and self._check.is_complete,
            wants_check=self._effects.wants_check,
            has_notices=bool(self._session.notices.unshared),
            num_steps=self._steps_per_epoch(),
            sampled=self._replicas.sample(is_uneven=self.has_reassigned),
        )

    def _steps_per_epoch(self) -> int:
        """Estimate them, for the progress line, from the batches drawn since the previous step; 0 if unknown."""
        num_drawn = self._session.loaders.num_draws - self._num_draws
        self._num_draws += num_drawn
        return -(-self._session.loader_length // num_drawn) if num_drawn else 0

    def _check_replicas(self, extras: Rows) -> None:
        try:
            self._replicas.check_group(extras["sampled"], self._worker.client)
        except DataError:
            raise DataError(
                "cannot reassign micro-batches any longer: the workers' parameters drift apart, so the update depends"
                " on their number, as with a learning rate that counts them; count optimizer steps instead, or pass"
                " --set partition.micro_batches=off"
            ) from None

    def _judge(self, check: MicroBatchCheck, offers: Offers, extras: Rows) -> None:
        """End the check if the workers' evidence allows that."""
        finding = self._agree(check, extras["objection"])
        if finding is None and not offers.can_be_sent:
            finding = Finding(Objection.UNSENDABLE, self._assigner.unsendable)
        if finding is None and not extras["is_complete"].all():
            return
        finding = finding or self._compare_constants(check)
        self._check = None
        self._session.notices.at_close = ""
        self._sites.update(check.sites)
        self._total_site = check.total_site
        if finding is not None:
            self._stop(finding, offers)
            return
        self._effects.pass_check()
        if self._shape is None:
            self._shape = LoaderSize(offers.num_samples, self._num_steps, True)
            self._session.notices.say(
                f"balancing whole micro-batches: {len(offers.owners)} per step; a faster worker runs more micro-batches"
                " per step, and their losses need no weights"
            )

    def _stop(self, finding: Finding, offers: Offers) -> None:
        self._check = None
        self._session.notices.at_close = ""
        late = LATE if self.has_reassigned else ""
        self._may_reassign = False
        if self._shape is None and not self._may_split:
            self._shape = LoaderSize(offers.num_samples, self._num_steps)
        self.is_active = self._shape is not None
        self._session.notices.say_not_reassigned(f"{finding}{late}", may_split=not self.is_active)

    def _agree(self, check: MicroBatchCheck, objections: Floats) -> Finding | None:
        """Return the weightiest of the workers' findings. Collective over the workers."""
        objection = _OBJECTIONS[int(objections.max())]
        if objection is None:
            return None
        own = check.finding.where if check.finding is not None else ""
        with self._worker.metrics.waiting():
            where = self._worker.client.broadcast_bytes(os.fsencode(own), source=int(objections.argmax()))
        return Finding(objection, os.fsdecode(where))

    def _compare_constants(self, check: MicroBatchCheck) -> Finding | None:
        """Compare what the workers compute their losses with. Collective over the workers."""
        client = self._worker.client
        own = check.constants
        if len(client.grouping.groups) > 1:  # whatever follows the model differs between groups on purpose
            own = [each for each in own if each.role is not constants.Role.TENSOR]
        with self._worker.metrics.waiting():
            found = constants.find_difference(own, constants.decode(client.broadcast_bytes(constants.encode(own))))
            if found is not None:
                check.object(Objection.TENSOR if found.role is constants.Role.TENSOR else Objection.NUMBER, found.site)
            objections = client.gather([_OBJECTIONS.index(check.objection)], "the other workers' micro-batches")
        return self._agree(check, objections[:, 0])

    def _explain(self, assignment: Assignment) -> None:
        self.has_reassigned |= assignment.has_reassigned
        self._session.has_reassigned |= assignment.has_reassigned
        if self._assigner.unsendable:
            finding = Finding(Objection.UNSENDABLE, self._assigner.unsendable)
            self._session.notices.warn(f"a micro-batch cannot be reassigned: {finding}", is_local=True)
        if self.has_reassigned and self._total_site:
            self._session.notices.say(
                f"the values that the script adds up or keeps at {self._total_site} cover the micro-batches that this"
                " worker runs, and a faster worker runs more; only their sum over all ranks is torchrun's"
            )
        if self.has_reassigned and self._sites:
            self._session.notices.say(
                "collectives inside a micro-batch do not feed the gradient, and are completed locally: the metrics that"
                " they log cover this worker's micro-batches, and a sum over the ranks, such as num_tokens, is this"
                " worker's times their number, so it is too high on a fast worker"
            )
            self._session.notices.say_unverified(
                f"that the script does not branch on the results of the collectives at {', '.join(sorted(self._sites))}"
            )

    def _run(
        self, step: Step, placed: Iterator[tuple[_Batch, bool]], model: DistributedDataParallel, *, own: Sequence[Any]
    ) -> Iterator[tuple[_Batch, bool]]:
        features = []
        num_batches = len(self._assignment.sizes) if self.is_uneven and self._assignment is not None else 0
        self._effects.begin_step(step, own, num_batches=num_batches, number=self._num_assigned)
        try:
            for drawn, is_last in placed:
                # Only the script refers to a copy, so a part of it that survives is one that the script has kept.
                batch = snapshot(drawn) if step.traces_next and not is_last else drawn
                size = leading_length(batch) or 1
                step.num_samples = step.num_samples or size * step.num_drawn
                features.append(features_of(batch))  # the script may take the batch apart
                place = MicroBatch(step, size=size, is_last=is_last)
                self._session.set_place(place)
                place.begin(batch)
                try:
                    yield batch, is_last
                finally:
                    place.end()
                    self._session.set_place(None)
                place.leave()
                self._effects.end_batch(step)
        finally:
            self._end(step, features, model)

    def _end(self, step: Step, features: list[Floats], model: DistributedDataParallel) -> None:
        if step.batches and self._shape is None and not any(each.work for each in step.batches):
            self.is_active = False  # an evaluation, which only some workers may run
        if not (step.batches and self.is_active):
            self._has_begun &= bool(step.batches) or self._shape is not None
            return
        if step.check is not None and step.batches[-1].is_last:
            step.check.end_step([each.calls for each in step.batches])
            if not step.has_synced:
                step.check.object(Objection.SYNCS, script_site())
        self._effects.end_step(step)
        if step.has_synced:  # so the device has finished, and reading the times does not wait
            seconds = np.array([sum(span.seconds() for span in each.work) - each.overhead_s for each in step.batches])
            seconds[[each.is_traced for each in step.batches]] = 0.0  # among them is the first, which loads kernels
            self._assigner.learn(np.array(features), seconds, device=model.device)
        step.batches.clear()  # they refer to the step
