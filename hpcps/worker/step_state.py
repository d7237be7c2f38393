"""The state machine of one worker's step: the phase of its gradient, and its weight. Holds no tensors.

              begin_gradient          enter_backward
    EMPTY ───────────────────▶ LOCAL ◀──────────────▶ BACKWARD ── abort_backward, once buckets are sent ──▶ FAILED
      │                          │    leave_backward                                                          │
      └──────────────────────────┴───────────── on_summary ──▶ REDUCED ◀──────────────────────────────────────┘
                                                                  │ apply
                                                           APPLIED            reset: from any phase to EMPTY

    EMPTY ── restore ──▶ RESTORED or ABANDONED, which only reset leaves

With each gradient the members all-reduce a *summary*: a short vector that shows which of them contributed.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from hpcps.errors import DataError
from hpcps.worker.columns import Fields, RowFormat, Rows
from hpcps.worker.step_agreement import check_same_batch, check_same_branch

__all__ = ["EMPTY_DENSITY", "Floats", "LocalBatch", "GroupSum", "MicroBatch", "Phase", "StepState"]

Floats = npt.NDArray[np.float64]

EMPTY_DENSITY = 2.0**-60
"""The density of a batch whose targets are all ignored. It is negligible, but a step of such batches is still made."""
_SHARED_FIELDS = ("computed", "group_weight", "idle_weight", "kept_weight")
"""The fields of `_Gradient` that a member puts into its row of the summary."""


class Phase(enum.Enum):
    """The phase of a step's gradient."""

    EMPTY = enum.auto()
    LOCAL = enum.auto()
    """This worker holds a gradient that the group has not reduced."""
    BACKWARD = enum.auto()
    FAILED = enum.auto()
    """The backward pass raised after some buckets were sent. The group still needs the rest, which are zero."""
    REDUCED = enum.auto()
    APPLIED = enum.auto()
    """At least one optimizer has stepped with it."""
    RESTORED = enum.auto()
    """The group's step has ended without it. The script has it back, to add to, step with or clear."""
    ABANDONED = enum.auto()
    """Restored after the script has left a loop. It may never step, so no checkpoint waits for that."""


class MicroBatch(NamedTuple):
    """One micro-batch of a local batch. ``loop`` numbers the script's loops over micro-batches."""

    loop: int
    position: int
    size: int
    is_last: bool

    def shares_loop(self, other: MicroBatch | None) -> bool:
        """Whether another micro-batch, if there is one, belongs to the same loop."""
        return other is not None and other.loop == self.loop


class LocalBatch(NamedTuple):
    """This worker's part of the current batch.

    Args:
        samples: the local batch size, or that of ``micro``.
        group_samples: the group's batch size.
        share_frac: the group's fraction of the global batch.
        batch_id: identifies the global batch; 0 outside a loader.
        num_members: workers of the group.
        density: what the loss is a mean over, such as valid tokens, per sample.
        is_sum: the loss of this batch is a sum.
        is_rescaled: the gradient of that sum has been scaled to that of a mean.
        micro: the micro-batch that the script is computing, if any.
    """

    samples: float
    group_samples: float
    share_frac: float = 1.0
    batch_id: float = 0.0
    num_members: int = 1
    density: float = 1.0
    is_sum: bool = False
    is_rescaled: bool = False
    micro: MicroBatch | None = None

    @property
    def sum_scale(self) -> float:
        """The factor for a sum. Servers weight a push by the group's fraction of the batch, which it undoes."""
        return 1.0 / self.share_frac if self.share_frac > 0 else 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSum:
    """What all members know about a reduced gradient.

    Args:
        total_weight: the samples, or the script's own weights, that it is the mean of.
        step_weight: its weight among the gradients of all groups: ``total_weight``, plus the weight of the reduced
            gradients that the script has added it to; 0 if ``total_weight`` is.
        present: per parameter, whether any member had a gradient.
        computed: per member, whether it contributed; either all have or none.
        facts: the numbers that each member put into the summary, by name.
        divisor: turns the sum into the mean.
        accumulates: some member accumulated several batches.
        is_sum: the gradient is a sum over the members, not a mean.
    """

    total_weight: float = 0.0
    step_weight: float = 0.0
    present: Sequence[bool] = ()
    computed: Sequence[bool] = ()
    facts: Rows = field(default_factory=lambda: np.empty(0))
    divisor: float = 1.0
    accumulates: bool = False
    is_sum: bool = False

    @property
    def lead(self) -> int:
        """The member whose hyperparameters count: the first of those with the most steps."""
        return int(self.facts["num_steps"].argmax())


@dataclass(slots=True)
class _Gradient:
    """The gradient in progress.

    Args:
        computed: this worker contributes.
        weight: the weight of its contribution.
        kept_weight: the step weight of the reduced gradient that it adds to.
        group_weight: the group's samples in the accumulated batches.
        idle_weight: those of the first batches in which this worker had no weight. Its gradient was then zero, so
            it cannot tell whether the script has cleared them.
        first_batch_id: the id of the first of those batches.
        micro: the micro-batch of the last backward pass, if it had one.
        is_custom: the script has set the weight of that pass.
        is_reweighted: some pass has a weight other than its number of samples.
        scale: the factor for the gradients of the last backward pass.
        is_sum: the loss of one of its batches was found to be a sum.
        is_scaled: the loss was scaled, so gradients may overflow where unscaled ones would not.
        is_discarded: they did, so the contribution has weight 0.
        applied: the optimizers that have stepped with it.
    """

    computed: bool = False
    weight: float = 0.0
    kept_weight: float = 0.0
    group_weight: float = 0.0
    idle_weight: float = 0.0
    first_batch_id: float = 0.0
    micro: MicroBatch | None = None
    is_custom: bool = False
    is_reweighted: bool = False
    scale: float = 1.0
    is_sum: bool = False
    is_scaled: bool = False
    is_discarded: bool = False
    applied: list[int] = field(default_factory=list)


class _Totals(NamedTuple):
    """The start of a summary: the members' total weight, and how many of them have each property."""

    weight: float
    num_weighted: float
    num_custom: float
    num_accumulating: float
    num_sums: float


class StepState:
    """One worker's step.

    Args:
        rank: world rank, for errors.
        sums_loss: the loss is a sum over samples, not a mean, and so is the gradient.

    Attributes:
        phase: the phase of the gradient.
        gradient: the gradient in progress; only this class writes to it.
        last: the group's last reduction.
        num_gradients: gradients that the script has computed, plus steps without one.
        num_reduced: gradients that this group has reduced.
        is_lost: the last gradient was reduced, then discarded before the script could step with it.
        owes_reduction: a loop over micro-batches has begun a gradient, and the group expects its reduction.
    """

    def __init__(self, rank: int, *, sums_loss: bool = False) -> None:
        self._rank = rank
        self.sums_loss = sums_loss
        self.phase = Phase.EMPTY
        self.gradient = _Gradient()
        self.last = GroupSum()
        self.num_gradients = self.num_reduced = 0
        self.is_lost = self.owes_reduction = False
        self.syncs = True
        """A backward pass ends with a reduction; False inside ``no_sync``."""
        self.custom_weight: float | None = None
        """The script's weight for the next backward pass, if it set one."""
        self._format = RowFormat()
        self._skipped = 0.0
        """The sum of the ids of the batches that the script has skipped since the last reduction."""
        self._aborted_syncs: bool | None = None
        """``syncs`` of the last backward pass, if it failed."""

    @property
    def is_reduced(self) -> bool:
        """True once the group has reduced the gradient."""
        return self.phase in (Phase.REDUCED, Phase.APPLIED)

    @property
    def is_restored(self) -> bool:
        """True from `restore` until the next gradient begins."""
        return self.phase in (Phase.RESTORED, Phase.ABANDONED)

    @property
    def may_abandon(self) -> bool:
        """True if all members hold an unapplied mean that they could add to after the group's step has ended."""
        return self.phase is Phase.REDUCED and all(self.last.computed) and not self.sums_loss

    @property
    def accumulating(self) -> bool:
        """True while this worker holds gradients that are not reduced."""
        return self.gradient.weight > 0 and not self.is_reduced

    @property
    def awaits_sum(self) -> bool:
        """Whether the other members are expected to reduce after a batch that this worker's script skipped.

        A failed backward pass shows it. Otherwise a script that has accumulated is assumed to accumulate again.
        """
        if self.owes_reduction or self._aborted_syncs is not None:
            return self.owes_reduction or bool(self._aborted_syncs)
        return not (self.accumulating or self.last.accumulates)

    @property
    def is_between_steps(self) -> bool:
        """True if no gradient is waiting for a step."""
        return self.phase is Phase.APPLIED or not (self.gradient.computed or self.accumulating)

    @property
    def local_factor(self) -> float:
        """This worker's weighted gradient, divided by this, is its estimate of the group's."""
        gradient = self.gradient
        return gradient.weight if gradient.is_custom else gradient.weight / (gradient.group_weight or 1.0)

    def can_apply(self, optimizer_index: int) -> bool:
        """Return True if other optimizers have applied the gradient and this one has not."""
        return (
            self.phase is Phase.APPLIED and bool(self.gradient.applied) and optimizer_index not in self.gradient.applied
        )

    def scale_of(self, batch: LocalBatch) -> float:
        """Return the factor for the gradients of the next backward pass."""
        if not batch.samples:
            return 0.0
        if self.sums_loss or (batch.is_sum and not batch.is_rescaled):
            return batch.sum_scale
        return batch.samples * batch.density / batch.group_samples if self.custom_weight is None else self.custom_weight

    # --- events ----------------------------------------------------------------------------------------

    def reset(self, *, kept_weight: float = 0.0, is_lost: bool = False) -> None:
        """Begin the next gradient, which adds to a reduced one of ``kept_weight``."""
        self.phase = Phase.EMPTY
        self.is_lost = is_lost
        self.gradient = _Gradient(kept_weight=kept_weight)

    def restore(self, step_weight: float, *, is_abandoned: bool) -> None:
        """Record that a gradient of this weight is restored, for the next one to add to."""
        assert self.phase is Phase.EMPTY
        self.phase = Phase.ABANDONED if is_abandoned else Phase.RESTORED
        self.last = replace(self.last, step_weight=step_weight)

    def leave_group(self) -> None:
        """Restart the count for a new group, and keep further optimizers from applying the old group's gradient."""
        self.num_reduced = 0
        self.forget_applied()

    def forget_applied(self) -> None:
        """Make `can_apply` False, so that the next step of any optimizer needs a new reduction."""
        self.gradient.applied.clear()

    def begin_gradient(self, batch: LocalBatch, *, is_scaled: bool = False, is_discarded: bool = False) -> None:
        """Record the first gradient of a batch or of a micro-batch.

        Args:
            batch: this worker's part.
            is_scaled: its loss was scaled.
            is_discarded: it adds to a gradient that has overflowed.
        """
        assert self.phase in (Phase.EMPTY, Phase.LOCAL)
        gradient = self.gradient
        if gradient.kept_weight and not batch.group_samples and self.custom_weight is None:
            # The group adds zeros to its kept gradient, which needs some weight to stay in the step.
            batch = batch._replace(samples=EMPTY_DENSITY, group_samples=EMPTY_DENSITY * batch.num_members)
        custom = self.custom_weight if batch.samples else None
        micro = batch.micro
        earlier = gradient.micro
        is_same_loop = micro is not None and micro.shares_loop(earlier)
        adds_samples = is_same_loop or (gradient.weight > 0 and batch.samples > 0)
        if adds_samples and gradient.is_custom != (self.custom_weight is not None):
            raise DataError(
                f"cannot weight this step at rank {self._rank}: set_batch_weight was called for some of its"
                " backward passes only; call it inside the loop over them, before every backward"
            )
        self.phase = Phase.LOCAL
        self._aborted_syncs = None
        if not is_same_loop:  # a loop counts as one batch
            self.num_gradients += 1
            if gradient.weight < math.sqrt(EMPTY_DENSITY):
                gradient.idle_weight = gradient.group_weight
            gradient.group_weight += batch.group_samples
        if micro is None or micro != earlier or custom is not None:  # the losses of a micro-batch add up
            gradient.weight += batch.samples * batch.density if custom is None else custom
        self.owes_reduction = micro is not None and self.syncs
        gradient.computed = True
        gradient.micro = micro
        gradient.is_custom = self.custom_weight is not None or (gradient.is_custom and not batch.samples)
        gradient.first_batch_id = gradient.first_batch_id or batch.batch_id
        gradient.scale = self.scale_of(batch)
        gradient.is_reweighted |= custom is not None or batch.density != 1
        gradient.is_sum |= batch.is_sum
        gradient.is_scaled |= is_scaled
        gradient.is_discarded = is_discarded

    def enter_backward(self) -> None:
        """Record that the gradient comes from a backward pass."""
        self.phase = Phase.BACKWARD

    def leave_backward(self, *, syncs: bool) -> None:
        """End the backward pass; ``syncs`` says whether a reduction follows."""
        self.phase = Phase.LOCAL
        if not syncs:
            self.custom_weight = None

    def abort_backward(self, *, syncs: bool, has_sent: bool) -> None:
        """Record that the backward pass raised. Unless it has sent some buckets, `reset` must follow."""
        self.num_gradients -= 1
        self.gradient.computed = False
        self.gradient.weight = 0.0
        self._aborted_syncs = syncs
        self.phase = Phase.FAILED if has_sent else Phase.LOCAL

    def skip_batch(self, batch_id: float) -> None:
        """Record a batch without a gradient, after which the group makes no reduction."""
        self._skipped += batch_id

    def join_without_gradient(self, group_samples: float) -> None:
        """Join a reduction that no backward pass of this worker has started."""
        self.num_gradients += 1
        if not (self.gradient.computed or self.gradient.group_weight):
            self.gradient.group_weight = group_samples

    def on_overflow(self, overflowed: bool) -> bool:
        """Record whether a scaled gradient overflowed, and return whether this worker's contribution is discarded."""
        self.gradient.is_discarded |= overflowed
        if self.gradient.is_discarded:
            self.gradient.weight = 0.0
        return self.gradient.is_discarded

    def summary(
        self, row: Fields, present: Sequence[bool], *, batch_id: float, member: int, num_members: int
    ) -> Floats:
        """Return this member's contribution to the summary.

        Args:
            row: extra numbers for the other members, by name.
            present: whether it has a gradient, for each parameter that all members are known to train.
            batch_id: the id of the current batch.
            member: index of this worker in its group.
            num_members: the size of the group.
        """
        gradient = self.gradient
        has_weight = self.gradient.weight > 0
        self.num_reduced += 1
        is_custom = self.custom_weight is not None or gradient.is_custom
        totals = _Totals(
            weight=gradient.weight,
            num_weighted=has_weight,
            num_custom=has_weight and is_custom,
            num_accumulating=gradient.first_batch_id not in (0, batch_id),
            num_sums=gradient.is_sum,
        )
        fields = {name: getattr(gradient, name) for name in _SHARED_FIELDS}
        fields |= {"batch_id": batch_id, "skipped": self._skipped, **row}
        self._skipped = 0.0
        self._format = RowFormat.of(fields)  # the facts change with the place of the optimizer and with the group
        own = self._format.pack(**fields)
        head_elems = len(totals) + len(present)
        summary = np.zeros(head_elems + num_members * len(own))
        summary[:head_elems] = [*totals, *present]
        begin = head_elems + member * len(own)
        summary[begin : begin + len(own)] = own
        return summary

    def on_summary(self, summary: Floats, *, members: Sequence[int], num_shared: int) -> GroupSum:
        """Evaluate the all-reduced summary of the members with these ranks.

        Raises:
            DataError: the members are at different batches, differ in their passes, or only some set a batch weight.
        """
        totals = _Totals(*summary[: len(_Totals._fields)].tolist())
        weight = totals.weight
        is_sum = self.sums_loss or totals.num_sums > 0
        table = summary[len(totals) + num_shared :].reshape(len(members), -1)
        rows = self._format.unpack(table)
        shared = dict(zip(_SHARED_FIELDS, table[:, : len(_SHARED_FIELDS)].T.tolist(), strict=True))
        if len(members) > 1:
            check_same_batch(rows, self._rank, members)
            check_same_branch(rows, self._rank, members)
        if 0 < totals.num_custom < totals.num_weighted:
            raise DataError(
                f"cannot weight this step at rank {self._rank}: {totals.num_custom:g} of {totals.num_weighted:g}"
                " workers called set_batch_weight; call it on all of them, in every step, or on none"
            )
        full_weight = 1.0 if totals.num_custom else min(shared["group_weight"])
        self.last = GroupSum(
            total_weight=weight,
            step_weight=weight + max(shared["kept_weight"]) if weight > 0 else 0.0,
            present=(summary[len(totals) :][:num_shared] > 0).tolist(),
            computed=[each > 0 for each in shared["computed"]],
            facts=rows,
            divisor=weight / full_weight if weight > 0 and (totals.num_custom or not is_sum) else 1.0,
            accumulates=totals.num_accumulating > 0,
            is_sum=is_sum,
        )
        self.phase = Phase.REDUCED
        self.custom_weight = None
        self.owes_reduction = False
        return self.last

    def apply(self, optimizer_index: int) -> None:
        """Record that an optimizer steps with the gradient."""
        assert self.is_reduced
        self.phase = Phase.APPLIED
        self.gradient.applied.append(optimizer_index)
