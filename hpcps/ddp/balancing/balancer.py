"""The workers' agreement between two steps: whether to examine the modules, and who sends rows to whom.

The coordinator proposes how many samples each worker should compute, as it does for a native script. Each worker
contributes its proposal in one row of numbers, and every decision follows from the rows alone.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence

import torch

from hpcps.ddp.balancing.timing import AssignmentClient
from hpcps.ddp.mail import Mail
from hpcps.ddp.rows.admission import RETURNS_LOSS
from hpcps.ddp.rows.moves import CALL_S, pair_up
from hpcps.ddp.rows.offload import ModelRows, Offload, Plan
from hpcps.engine.intercept.sites import script_site
from hpcps.errors import DataError
from hpcps.worker.columns import Rows
from hpcps.worker.context import WorkerContext

__all__ = ["DATA_PARALLEL", "Balancer", "BalancingSwitch"]

DATA_PARALLEL = "use DistributedDataParallel, fully_shard or ZeRO stage 1 or 2 over all workers"
"""The remedy for a model that hpcps cannot watch."""

_EAGER_STEPS = 8
"""The first steps all end with an agreement, and so do a few after the workers have decided to examine."""
_INTERVAL_S = 1.0
_MAX_INTERVAL_STEPS = 32
"""Later agreements are about so far apart, so that they cost short steps nothing."""
_GROUPS_INTERVAL_STEPS = 32
"""Several groups wait for each other in an agreement."""
_EXAMINATION_STEPS = 512
_UNEQUAL_FRAC = 0.25
"""Workers whose first steps differ by so much examine their modules before the coordinator has a proposal."""
_PATIENCE_S = 1.0
_PATIENCE_STEPS = 3
"""A worker waits so long, and so many steps in addition, for another one to make the same call."""
_MAX_VAIN_STEPS = 4
"""Consecutive steps in which it may do that in vain."""
_NUM_UNMOVED = 4
"""After so many agreements without a moved row, the user is told, and the workers try only after one in so many."""
_ACCUMULATE = "a script that accumulates gradients can pass them through hpcps.integrations.ddp.micro_batches"


class BalancingSwitch:
    """Whether a script is balanced at all, and what its user is told if not. Once it is off, it stays off.

    Attributes:
        is_on: batches may be balanced.
        has_model: the script has made a data-parallel model.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.is_on = worker.config.heterogeneous and worker.num_workers > 1
        self.has_model = False
        self._worker = worker
        self._num_unwrapped = 0

    def stop(self, reason: str, *, remedy: str) -> None:
        """Switch balancing off.

        Raises:
            DataError: the job only measures the script.
        """
        if self._worker.config.capacity.purpose.stops_script:  # it would not be stopped
            raise DataError(f"cannot measure the script: {reason}; need a plain DDP training loop")
        if self.is_on:
            self.is_on = False
            self._worker.notices.warn_unbalanced(
                f"hpcps does not speed this up: {reason} (at {script_site()}); {remedy}"
            )

    def note_backward(self) -> None:
        """Run before a backward pass. One without a model stops nothing: it may be a memory probe on one rank."""
        if self.has_model or self._worker.num_workers == 1 or not torch.distributed.is_initialized():
            return
        reason = "the script trains without DistributedDataParallel, fully_shard or ZeRO, as with FSDP1 or a pipeline"
        # Without GPUs and these arguments, both libraries leave the model unwrapped, and each worker trains its own.
        remedy = f"{DATA_PARALLEL}; without GPUs, give TrainingArguments use_cpu=True, or Accelerator cpu=True"
        if self.is_on and not self._num_unwrapped:
            text = f"hpcps does not speed this up while {reason} (at {script_site()}); {remedy}"
            self._worker.notices.warn_unbalanced(text)
        self._num_unwrapped += 1
        capacity = self._worker.config.capacity
        if capacity.purpose.stops_script and self._num_unwrapped > capacity.settle_steps:
            self.stop(reason, remedy=remedy)

    def close(self) -> None:
        """Run when the script has ended."""
        is_explained = self._worker.notices.warnings or self._num_unwrapped
        if self._worker.num_workers > 1 and not (self.has_model or is_explained):
            self._worker.notices.warn_unbalanced(
                "hpcps did not speed this up: the script made no DDP, FSDP2 or ZeRO model in this process"
            )


class Balancer:
    """One worker's part of the agreement.

    Attributes:
        offload: moves the rows.
        fixed_partition: proportions that replace the coordinator's proposals, for ``hpcps compare``.
        has_refused: the workers have found that no rows can move.
    """

    def __init__(
        self,
        worker: WorkerContext,
        *,
        mail: Mail,
        assignments: AssignmentClient,
        models: Callable[[], Iterable[ModelRows]],
    ) -> None:
        self.offload = Offload(worker, mail)
        self.fixed_partition: tuple[int, ...] = ()
        self.has_refused = False
        self._worker = worker
        self._assignments = assignments
        self._models = models
        self._num_steps = 0
        self._next_step = 0
        self._examined_step = 0
        self._wait_steps = 1
        """From an examination to one for a new kind of call."""
        self._has_moved = False
        """Since the last examination, on any worker."""
        self._agreed = 0, time.monotonic()
        self._sample_s: deque[float] = deque(maxlen=5)
        self._mail = mail
        self._num_unmoved = 0
        self._num_vain = 0
        self._stop_reason = ""

    @property
    def may_move(self) -> bool:
        """Whether rows move, or may soon."""
        return bool(self.offload.plan.edges) or self._num_steps < _EAGER_STEPS

    @property
    def agrees_next(self) -> bool:
        """Whether the current step ends with an agreement."""
        return self._num_steps + 1 >= self._next_step

    def stop(self, reason: str) -> None:
        """Move no more rows: to or from this worker at once, and between the others from the next agreement on."""
        self.offload.is_stopped = True
        self._stop_reason = self._stop_reason or reason

    def end_step(self, *, sample_s: float, is_balanced: bool) -> None:
        """Run when a gradient has been reduced. Collective over the workers.

        Args:
            sample_s: this worker's time for a sample.
            is_balanced: whole micro-batches are reassigned, so no rows need to move.
        """
        offload = self.offload
        self._num_vain = self._num_vain + 1 if offload.trips.has_waited_in_vain else 0
        offload.end_step()
        self._num_steps += 1
        self._sample_s.append(sample_s)
        if self._num_vain == _MAX_VAIN_STEPS:
            self.stop("the ranks make different numbers of forward passes; run the further ones under torch.no_grad()")
        if is_balanced:
            offload.plan = Plan()
        elif self._num_steps >= self._next_step and not (self.has_refused and offload.is_stopped):
            with self._worker.metrics.waiting():
                self._agree()
        for model in self._models():
            if model.is_lasting:
                offload.prepare(model)

    def _agree(self) -> None:
        offload = self.offload
        client = self._worker.client
        last_step, last_s = self._agreed
        self._agreed = self._num_steps, time.monotonic()
        rows = client.gather_named(
            "the other workers to end their step",
            proposal=self._assignments.proposal,
            sample_s=statistics.median_low(self._sample_s or [0.0]),
            step_s=(self._agreed[1] - last_s) / (self._num_steps - last_step),
            has_news=bool(offload.modules.pass_s),
            has_new_kind=offload.has_new_kind,
            has_moved=offload.has_moved,
            is_stopped=offload.is_stopped,
        )
        step_s = float(rows["step_s"].max())
        if rows["is_stopped"].any():
            reason = client.broadcast_bytes(self._stop_reason.encode(), source=int(rows["is_stopped"].argmax()))
            offload.is_stopped = True
            self._refuse(reason.decode())
            offload.plan = Plan()
            return
        self._has_moved |= bool(rows["has_moved"].any())
        if rows["has_news"].any():
            self._learn()
        sizes = self.fixed_partition or rows["proposal"].tolist()
        is_unequal = min(sizes) > 0 and max(sizes) > min(sizes)
        offload.plan = self._plan(sizes, rows) if is_unequal else Plan()
        paces = self._worker.config.capacity.prior or rows["sample_s"].tolist()
        if is_unequal or max(paces) > (1 + _UNEQUAL_FRAC) * min(paces) > 0:
            self._examine_if_due(has_new_kind=bool(rows["has_new_kind"].any()))
        is_in_step = any(each.admission.is_in_step for each in offload.modules.served.values())
        offload.trips.patience_s = math.inf if is_in_step else _PATIENCE_S + _PATIENCE_STEPS * step_s
        offload.has_moved = False
        self._next_step = self._num_steps + self._interval(step_s)

    def _interval(self, step_s: float) -> int:
        if self._num_steps < _EAGER_STEPS or self._num_steps < self._examined_step + 3 or self.fixed_partition:
            return 1
        if len(self._worker.client.grouping.groups) > 1:
            return min(self._num_steps, _GROUPS_INTERVAL_STEPS)
        return int(min(_MAX_INTERVAL_STEPS, self._num_steps // 4, max(1, _INTERVAL_S // max(step_s, 1e-6))))

    def _examine_if_due(self, *, has_new_kind: bool) -> None:
        """A new kind of call may be rare, so the waits for those double."""
        waited = self._num_steps - self._examined_step
        is_due = waited >= (self._wait_steps if has_new_kind else _EXAMINATION_STEPS)
        if is_due:
            self._wait_steps = min(2 * self._wait_steps, _EXAMINATION_STEPS) if has_new_kind else 1
        for model in self._models():
            if is_due or model.is_new:
                self._examined_step = self._num_steps
                self.offload.has_new_kind = model.is_new = False
                model.is_examined = True

    def _learn(self) -> None:
        """Agree on what the examination has found. Collective over the workers."""
        modules = self.offload.modules
        before = set(modules.served)
        modules.agree(has_moved=self._has_moved)
        if before - modules.served.keys():  # its parts are next, and may need several tests too
            self._wait_steps = 1
        self._has_moved = False
        self.has_refused = False
        if not modules.served:
            cause = next(iter(modules.refused.values()), "the model computes its loss in one module")
            self._refuse(
                f"no module treats the rows of its batch independently: {cause}; put the layers that do into a module"
                f" of their own, with at least two rows per call; or {_ACCUMULATE}"
            )

    def _plan(self, sizes: Sequence[float], rows: Rows) -> Plan:
        worker = self._worker
        served = self.offload.modules.served
        # Given speeds say nothing about seconds, so until those are measured, rows move whatever that costs.
        capacity = worker.config.capacity
        is_given = bool(self.fixed_partition) or (bool(capacity.prior) and self._num_steps < capacity.settle_steps)
        batch_s = math.inf if is_given else float(rows["sample_s"].max()) * statistics.fmean(sizes)
        # A call saves at most this part of its time, and even one that moves nothing waits for two messages.
        least_s = CALL_S / (1 - min(sizes) / statistics.fmean(sizes))
        active = {name: each for name, each in served.items() if each.total_frac * batch_s >= least_s}
        is_unmoved = served and not (rows["has_moved"].any() or rows["has_news"].any())
        self._num_unmoved = self._num_unmoved + 1 if is_unmoved else 0
        if rows["has_moved"].any():
            self._say_served([each.title for each in active.values()])
        elif self._num_unmoved >= _NUM_UNMOVED and max(sizes) > (1 + _UNEQUAL_FRAC) * min(sizes):
            self._worker.notices.warn_unbalanced(
                f"hpcps does not speed this up: no rows can be sent in less time than that would save, or the ranks'"
                f" calls do not match{self._outer}; use larger batches of one shape; or {_ACCUMULATE}"
            )
        if not active or (self._num_unmoved > _NUM_UNMOVED and self._num_unmoved % _NUM_UNMOVED):
            return Plan()
        totals = {name[0]: sum(each.total_frac for own, each in active.items() if own[0] == name[0]) for name in active}
        hosts = list(map(worker.client.channel.transport.memory_of, worker.roles.workers))
        group_of = {rank: group.index for group in worker.client.grouping.groups for rank in group.workers}
        groups = [group_of[rank] for rank in worker.roles.workers]
        edges = pair_up(sizes, groups if len(set(groups)) > 1 else hosts)
        if rows["has_moved"].any() and any(groups[each.sender] != groups[each.receiver] for each in edges):
            self._worker.notices.say("rows move between groups, whose paired workers wait for each other")
        return Plan(
            edges=[each for each in edges if worker.worker_index in each[:2]],
            # Kinds of calls that occur in different passes add up to more than one pass.
            active={name: each.time_frac / min(1.0, totals[name[0]]) for name, each in active.items()},
            sample_s=0.0 if is_given else float(rows["sample_s"][worker.worker_index]),
            s_per_byte=self._mail.s_per_byte(),
            size_ratio=sizes[worker.worker_index] / statistics.fmean(sizes),
        )

    def _say_served(self, titles: list[str]) -> None:
        titles = list(dict.fromkeys(titles))
        names = ", ".join(titles[:3]) + (f" and {len(titles) - 3} more" if len(titles) > 3 else "")
        start = "balancing behind forward: faster workers compute rows of"
        if titles:
            self._worker.notices.say(f"{start} {names} for slower ones{self._outer}", key=start)

    @property
    def _outer(self) -> str:
        """Why no larger module is served, unless that is only its loss."""
        return next((f"; {each}" for each in self.offload.modules.refused.values() if RETURNS_LOSS not in each), "")

    def _refuse(self, reason: str) -> None:
        self.has_refused = True
        self._worker.notices.warn_unbalanced(f"hpcps does not speed this up: {reason}")
