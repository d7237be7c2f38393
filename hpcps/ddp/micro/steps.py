"""The optimizer steps of one training loop, whose micro-batches are dealt to the workers.

    trial     the first steps run as under torchrun, and show whether batches may move (``initial_check.py``)
    offer     the workers tell each other their batches' shapes, their cost models and their memory (``assignment.py``)
    run       each runs its hand, and reduces the gradient in the last micro-batch (``running.py``)

If the first trial fails, the loop is left to the session, which may cut its batches instead.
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
from hpcps.ddp.micro.assignment import Dealer, Hand, Offers, features_of
from hpcps.ddp.micro.initial_check import Trial
from hpcps.ddp.micro.late_effects import LATE, LateEffects
from hpcps.ddp.micro.objections import Finding, Objection
from hpcps.ddp.micro.running import MicroBatch, Step
from hpcps.ddp.row_format import RowFormat, Rows
from hpcps.ddp.session import Session
from hpcps.errors import DataError
from hpcps.policy.dealing import Floats
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.sites import script_site

__all__ = ["WholeSteps", "accumulates_enough", "ddp_of", "with_last"]

_Batch = TypeVar("_Batch")
_FINE_STEPS = 4
"""Accumulation steps from which whole batches balance about as well as batch sizes do."""
_TRIAL_INTERVAL = 512
"""Steps after which the trial is repeated."""
_EXTRAS = RowFormat("objection", "is_complete", "wants_trial", "has_notices", "num_steps", sampled=NUM_SAMPLED)
_OBJECTIONS = (None, *Objection)


def accumulates_enough(num_accumulated: int, batch_size: int) -> bool:
    """Return whether moving whole batches is preferred to cutting them."""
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
        may_cut: False if the script has asked for batches that keep their size.
        allows_totals: the script has asked for moving, so it may add up its losses.
        prefers_cutting: the steps have so few micro-batches that these move only if they cannot be cut.
        is_open_ended: any step may be the last, so each is watched for a side effect that begins in it.
        owners: objects besides the modules in whose attributes a micro-batch may count.

    Attributes:
        is_active: False once the loop is left to the session.
        is_uneven: the workers may differ in their number of micro-batches in the current step.
        has_moved: a batch has moved, so that a worker's losses are no longer a fixed share of the step's.
    """

    def __init__(
        self,
        session: Session,
        *,
        num_steps: int = 0,
        may_cut: bool = True,
        allows_totals: bool = False,
        prefers_cutting: bool = False,
        is_open_ended: bool = False,
        owners: Sequence[Any] = (),
    ) -> None:
        self.is_active = True
        self.is_uneven = False
        self.has_moved = False
        self._session = session
        self._worker = session.job.loop.worker
        self._num_steps = num_steps
        self._may_cut = may_cut
        self._prefers_cutting = prefers_cutting
        self._dealer = Dealer(self._worker)
        self._hand: Hand | None = None
        self._replicas = DriftGuard()
        self._trial: Trial | None = Trial(self._worker.num_workers, is_first=True)
        self._effects = LateEffects(session, allows_totals=allows_totals, is_open_ended=is_open_ended, owners=owners)
        self._total_site = ""
        self._has_begun = False
        self._shape: LoaderSize | None = None
        """Known once it is decided that the batches stay whole."""
        self._sites: set[str] = set()
        self._num_dealt = 0
        self._num_draws = 0
        self._may_move = True

    def wrapper_of(self, modules: Sequence[torch.nn.Module]) -> DistributedDataParallel | None:
        """Return the latest of the script's DDP models that is or wraps one of some modules, compiled or not."""
        parts = {id(part) for module in modules for part in (module, getattr(module, "_orig_mod", module))}
        found = (each for each in reversed(self._session.ddp_models) if {id(each), id(each.module)} & parts)
        return next(found, None)

    @property
    def waits(self) -> bool:
        """Whether the next step is left to the session, which may still cut it. Ask only between two steps."""
        self._prefers_cutting &= not self._session.has_refused_to_cut
        return self._prefers_cutting

    @property
    def is_on_trial(self) -> bool:
        """Whether the current step is observed."""
        return self._trial is not None

    def object(self, objection: Objection, where: str = "") -> None:
        """Record an objection that the caller has found, if a trial is running."""
        if self._trial is not None:
            self._trial.object(objection, where)

    def send_back(self, results: Sequence[list[Any]], model: DistributedDataParallel) -> dict[int, Any]:
        """Exchange a result of each micro-batch of the last step for those of the batches that this worker has drawn.

        Collective over the workers; see `Dealer.send_back`.
        """
        if self._hand is None:
            return dict(enumerate(results))
        return self._dealer.send_back(self._hand, results, model)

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
        self._hand = None
        if not (self.is_active and torch.is_grad_enabled() and self._session.may_move_batches(model)):
            yield from drawn
        elif not self._has_begun:
            self._has_begun = True
            self._num_draws = self._session.loaders.num_draws
            if not getattr(model, "_comm_hooks", None):  # with local SGD, replicas differ on purpose
                self._replicas.watch([each for each in model.parameters() if each.requires_grad])
            step = Step(group=model.process_group, num_drawn=count, num_samples=0, trial=self._trial)
            yield from self._run(step, drawn, model, own=())
        elif batches := [batch for batch, _ in drawn]:
            step = self._deal(batches, model)
            hand = self._hand
            placed = with_last(batches, len(batches)) if hand is None else with_last(hand.batches, len(hand.sizes))
            yield from self._run(step, placed, model, own=batches) if self.is_active else placed

    @uncompiled
    def _deal(self, batches: list[_Batch], model: DistributedDataParallel) -> Step:
        if self._session.loaders.cuts_active():
            self.object(Objection.UNEVEN)
        offers = self._dealer.offer(batches, self._extras(), device=model.device)
        extras = _EXTRAS.unpack(offers.extras)
        self._check_replicas(extras)
        if extras["has_notices"].any():
            self._session.notices.share()
        self._num_steps = self._num_steps or int(extras["num_steps"].min())
        state = self._session.checks.shared_state
        if self._may_move and self.has_moved and state is not None and state.drifted:
            self._stop(Finding(Objection.DRIFTS, state.drifted), offers)
        elif self._trial is not None:
            self._judge(self._trial, offers, extras)
        elif self._may_move and (not self._num_dealt % _TRIAL_INTERVAL or extras["wants_trial"].any()):
            self._effects.wants_trial = False
            self._trial = Trial(self._worker.num_workers)
        if self._shape is not None:
            self._session.loaders.forget_passes()
        sizes = [leading_length(batch) or 1 for batch in batches]
        step = Step(group=model.process_group, num_drawn=len(batches), num_samples=0, trial=self._trial)
        if self._trial is None and self._may_move:
            self._num_dealt += 1
            self._hand = self._dealer.hand(offers, model, speeds=self._session.fixed_partition)
            self._explain(self._hand)
            sizes = self._hand.sizes
            self.is_uneven = self.has_moved
            step.sites = self._sites if self.is_uneven else None
        is_regular = self.is_uneven or not np.ptp(np.bincount(offers.owners))
        if self.has_moved and is_regular and self._worker.config.sync_mode == "sync":  # groups have other agreements
            step.all_call = self._all_call
        step.shape = self._shape
        step.num_samples = sum(sizes)
        return step

    def _all_call(self, calls: bool) -> bool:
        with self._worker.metrics.waiting():
            return bool(self._worker.client.gather([calls], "the other workers to end their micro-batches").all())

    def _extras(self) -> list[float]:
        return _EXTRAS.pack(
            objection=0 if self._trial is None else _OBJECTIONS.index(self._trial.objection),
            is_complete=self._trial is not None and self._trial.is_complete,
            wants_trial=self._effects.wants_trial,
            has_notices=bool(self._session.notices.unshared),
            num_steps=self._steps_per_epoch(),
            sampled=self._replicas.sample(is_uneven=self.has_moved),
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
                "cannot move micro-batches any longer: the workers' parameters drift apart, so the update depends on"
                " their number, as with a learning rate that counts them; count optimizer steps instead, or pass --set"
                " partition.micro_batches=off"
            ) from None

    def _judge(self, trial: Trial, offers: Offers, extras: Rows) -> None:
        """End the trial if the workers' evidence allows that."""
        finding = self._agree(trial, extras["objection"])
        if finding is None and not offers.can_be_sent:
            finding = Finding(Objection.UNSENDABLE, self._dealer.unsendable)
        if finding is None and not extras["is_complete"].all():
            return
        finding = finding or self._compare_constants(trial)
        self._trial = None
        self._session.notices.at_close = ""
        self._sites.update(trial.sites)
        self._total_site = trial.total_site
        if finding is not None:
            self._stop(finding, offers)
            return
        self._effects.pass_trial()
        if self._shape is None:
            self._shape = LoaderSize(offers.num_samples, self._num_steps, True)
            self._session.notices.say(
                f"balancing whole micro-batches: {len(offers.owners)} per step; a faster worker runs more micro-batches"
                " per step, and their losses need no weights"
            )

    def _stop(self, finding: Finding, offers: Offers) -> None:
        self._trial = None
        self._session.notices.at_close = ""
        late = LATE if self.has_moved else ""
        self._may_move = False
        if self._shape is None and not self._may_cut:
            self._shape = LoaderSize(offers.num_samples, self._num_steps)
        self.is_active = self._shape is not None
        self._session.notices.say_unmoved(f"{finding}{late}", may_cut=not self.is_active)

    def _agree(self, trial: Trial, objections: Floats) -> Finding | None:
        """Return the weightiest of the workers' findings. Collective over the workers."""
        objection = _OBJECTIONS[int(objections.max())]
        if objection is None:
            return None
        own = trial.finding.where if trial.finding is not None else ""
        with self._worker.metrics.waiting():
            where = self._worker.client.broadcast_bytes(os.fsencode(own), source=int(objections.argmax()))
        return Finding(objection, os.fsdecode(where))

    def _compare_constants(self, trial: Trial) -> Finding | None:
        """Compare what the workers compute their losses with. Collective over the workers."""
        client = self._worker.client
        own = trial.constants
        if len(client.grouping.groups) > 1:  # whatever follows the model differs between groups on purpose
            own = [each for each in own if each.role is not constants.Role.TENSOR]
        with self._worker.metrics.waiting():
            found = constants.find_difference(own, constants.decode(client.broadcast_bytes(constants.encode(own))))
            if found is not None:
                trial.object(Objection.TENSOR if found.role is constants.Role.TENSOR else Objection.NUMBER, found.site)
            objections = client.gather([_OBJECTIONS.index(trial.objection)], "the other workers' micro-batches")
        return self._agree(trial, objections[:, 0])

    def _explain(self, hand: Hand) -> None:
        self.has_moved |= hand.has_moved
        self._session.has_moved_batches |= hand.has_moved
        if self._dealer.unsendable:
            finding = Finding(Objection.UNSENDABLE, self._dealer.unsendable)
            self._session.notices.warn(f"a micro-batch stays on its worker: {finding}", is_local=True)
        if self.has_moved and self._total_site:
            self._session.notices.say(
                f"the values that the script adds up or keeps at {self._total_site} cover the micro-batches that this"
                " worker runs, and a faster worker runs more; only their sum over all ranks is torchrun's"
            )
        if self.has_moved and self._sites:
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
        num_batches = len(self._hand.sizes) if self.is_uneven and self._hand is not None else 0
        self._effects.begin_step(step, own, num_batches=num_batches, number=self._num_dealt)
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
        if step.trial is not None and step.batches[-1].is_last:
            step.trial.end_step([each.calls for each in step.batches])
            if not step.has_synced:
                step.trial.object(Objection.SYNCS, script_site())
        self._effects.end_step(step)
        if step.has_synced:  # so the device has finished, and reading the times does not wait
            seconds = np.array([sum(span.seconds() for span in each.work) - each.overhead_s for each in step.batches])
            seconds[[each.is_traced for each in step.batches]] = 0.0  # among them is the first, which loads kernels
            self._dealer.learn(np.array(features), seconds, device=model.device)
        step.batches.clear()  # they refer to the step
