"""The state machine of one step of one worker: which phase its gradient is in, and what it weighs. Holds no tensors.

              begin_gradient          enter_backward
    EMPTY ───────────────────▶ LOCAL ◀──────────────▶ BACKWARD ── abort_backward, once buckets have left ──▶ FAILED
      │                          │    leave_backward                                                           │
      └──────────────────────────┴───────────── on_summary ──▶ REDUCED ◀───────────────────────────────────────┘
                                                                  │ apply
                                                               APPLIED            reset: from any phase to EMPTY

After each gradient the members add up a *summary*, a short vector that tells every one of them who took part.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from hpcps.errors import DataError

__all__ = ["BatchShare", "GroupSum", "Phase", "StepState"]

Floats = npt.NDArray[np.float64]


class Phase(enum.Enum):
    """Where the gradient of a step is."""

    EMPTY = enum.auto()
    LOCAL = enum.auto()
    """This worker holds a gradient that the group has not summed."""
    BACKWARD = enum.auto()
    FAILED = enum.auto()
    """A backward raised after some buckets had left: the group still needs the others, which are zero."""
    REDUCED = enum.auto()
    APPLIED = enum.auto()
    """At least one optimizer has stepped with it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchShare:
    """This worker's part of the batch at hand.

    Args:
        samples: its own.
        group_samples: those of its group.
        share_frac: the group's part of a full global batch.
        place: a number for the global batch, 0 outside of a loader.
        num_members: workers of the group.
    """

    samples: float
    group_samples: float
    share_frac: float = 1.0
    place: float = 0.0
    num_members: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSum:
    """What all members know of a gradient once it is summed.

    Args:
        total_weight: samples, or the script's own weights, that it is the mean of.
        present: by parameter, whether any member had a gradient.
        computed: by member, whether it had a part.
        rows: by member, what it added to the summary besides.
        divisor: turns the sum into the mean.
        bucket_divisors: the same from each of some buckets on, where a failed backward left them out; begins at 0.
        accumulates: some member had several batches.
    """

    total_weight: float = 0.0
    present: Sequence[bool] = ()
    computed: Sequence[bool] = ()
    rows: Floats = field(default_factory=lambda: np.empty((0, 0)))
    divisor: float = 1.0
    bucket_divisors: Sequence[tuple[int, float]] = ((0, 1.0),)
    accumulates: bool = False

    @property
    def is_partial(self) -> bool:
        """True if some members had a part, and others none."""
        return any(self.computed) and not all(self.computed)

    def divisor_of(self, bucket: int) -> float:
        """What turns the sum of one bucket into the mean."""
        return next(divisor for first, divisor in reversed(self.bucket_divisors) if first <= bucket)


@dataclass(slots=True)
class _Gradient:
    """What is known of the gradient under way.

    Args:
        present: by parameter, whether this worker has a gradient.
        computed: this worker has a part in it.
        weight: of that part.
        group_weight: samples of the group in its batches.
        first_place: of the first of those.
        scale: factor of the last backward's gradients.
        is_plain: all factors were 1 and there is nobody to sum with.
        is_scaled: the loss was scaled, so that gradients may be infinite where the script's own are not.
        is_discarded: some were, so this worker's part has weight 0.
        lost_from: first bucket that a failed backward left out; -1: none.
        applied: optimizers that have stepped with it.
    """

    present: list[bool]
    computed: bool = False
    weight: float = 0.0
    group_weight: float = 0.0
    first_place: float = 0.0
    scale: float = 1.0
    is_plain: bool = True
    is_scaled: bool = False
    is_discarded: bool = False
    lost_from: int = -1
    applied: list[int] = field(default_factory=list)


class StepState:
    """One worker's step.

    Args:
        rank: world rank, for errors.
        adds: losses are sums over samples, not means, and so is the gradient.

    Attributes:
        phase: of the gradient.
        gradient: what is known of it; only this class writes there.
        last: the last sum of the group.
        num_uses: gradients that the script has made, and steps without one.
        num_summed: gradients that this group has summed.
        is_lost: the last gradient was summed, and discarded before the script could step with it.
    """

    def __init__(self, rank: int, *, adds: bool = False) -> None:
        self._rank = rank
        self.adds = adds
        self.phase = Phase.EMPTY
        self.gradient = _Gradient([])
        self.last = GroupSum()
        self.num_uses = self.num_summed = 0
        self.is_lost = False
        self.syncs = True
        """A backward ends with the group's sum."""
        self.custom_weight: float | None = None
        """Of the next backward, where the script gave one."""
        self._aborted_syncs: bool | None = None
        """Whether the last backward was to end with a sum, if it failed."""

    @property
    def is_reduced(self) -> bool:
        """True from the group's sum on."""
        return self.phase in (Phase.REDUCED, Phase.APPLIED)

    @property
    def accumulating(self) -> bool:
        """True while gradients are held that no exchange has taken."""
        return self.gradient.weight > 0 and not self.is_reduced

    @property
    def awaits_sum(self) -> bool:
        """Whether the others sum gradients after a batch that the script made nothing of, as far as one can tell.

        Who accumulates batches does so again, and the backward that failed says it.
        """
        if self._aborted_syncs is not None:
            return self._aborted_syncs
        return not (self.accumulating or self.last.accumulates)

    @property
    def is_between_steps(self) -> bool:
        """True if there is no gradient that a step is still to come for."""
        return self.phase is Phase.APPLIED or not (self.gradient.computed or self.accumulating)

    def can_apply(self, part: int) -> bool:
        """True if the gradient has moved the parameters of other optimizers, and can move those of this one too."""
        return self.phase is Phase.APPLIED and bool(self.gradient.applied) and part not in self.gradient.applied

    # --- events ----------------------------------------------------------------------------------------

    def add_parameters(self, count: int) -> None:
        """So many more are trained."""
        self.gradient.present += [False] * count

    def set_syncs(self, syncs: bool) -> None:
        """The script enters or leaves ``no_sync``."""
        self.syncs = syncs

    def set_weight(self, weight: float) -> None:
        """The script weighs the next backward by itself."""
        self.custom_weight = weight

    def reset(self, *, is_lost: bool = False) -> None:
        """The next step begins."""
        self.phase, self.is_lost = Phase.EMPTY, is_lost
        self.gradient = _Gradient([False] * len(self.gradient.present))

    def leave_group(self) -> None:
        """The group changes: its count begins anew, and no other optimizer may use its last gradient."""
        self.num_summed = 0
        self.gradient.applied.clear()

    def begin_gradient(self, batch: BatchShare, *, is_scaled: bool = False, is_discarded: bool = False) -> None:
        """The first gradient of a batch comes.

        Args:
            batch: this worker's part.
            is_scaled: its loss was scaled.
            is_discarded: it adds to a gradient that had overflowed.
        """
        assert self.phase in (Phase.EMPTY, Phase.LOCAL)
        gradient, custom = self.gradient, self.custom_weight if batch.samples else None
        self.phase, self._aborted_syncs = Phase.LOCAL, None
        self.num_uses += 1
        gradient.computed = True
        gradient.first_place = gradient.first_place or batch.place
        gradient.group_weight += batch.group_samples
        gradient.weight += batch.samples if custom is None else custom
        if not batch.samples:
            gradient.scale = 0.0
        elif self.adds:  # servers take a group's part of a batch for what it is, so that all of it is asked for
            gradient.scale = 1.0 / batch.share_frac if batch.share_frac > 0 else 1.0
        else:
            gradient.scale = custom if custom is not None else batch.samples / batch.group_samples
        gradient.is_scaled |= is_scaled
        gradient.is_discarded = is_discarded
        gradient.is_plain &= batch.num_members == 1 and custom is None and gradient.scale == 1.0

    def enter_backward(self) -> None:
        """The gradient that has begun is that of a backward."""
        self.phase = Phase.BACKWARD

    def set_present(self, index: int, present: bool = True) -> None:
        """This worker has a gradient for a parameter, or has none any more."""
        self.gradient.present[index] = present

    def leave_backward(self, *, syncs: bool) -> None:
        """The backward is over; a sum follows or not."""
        self.phase = Phase.LOCAL
        if not syncs:
            self.custom_weight = None

    def abort_backward(self, *, syncs: bool, num_started: int) -> None:
        """The backward raised, after so many buckets had left; with none, `reset` has to follow."""
        self.num_uses -= 1
        self.gradient.computed, self._aborted_syncs = False, syncs
        self.phase = Phase.FAILED if num_started else Phase.LOCAL
        self.gradient.lost_from = num_started or -1

    def join_without_gradient(self, group_samples: float) -> None:
        """The script steps, or the group does, and no backward of this worker has ended with a sum."""
        self.num_uses += 1
        if not (self.gradient.computed or self.gradient.group_weight):
            self.gradient.group_weight = group_samples

    def on_overflow(self, overflowed: bool) -> bool:
        """A scaled gradient is finite or not. Returns whether this worker's part is discarded."""
        self.gradient.is_discarded |= overflowed
        if self.gradient.is_discarded:
            self.gradient.weight = 0.0
        return self.gradient.is_discarded

    def summary(self, row: Sequence[float], *, place: float, member: int, num_members: int, num_shared: int) -> Floats:
        """This member's part of the summary.

        Args:
            row: what the others are to see besides, as long on all members.
            place: of the batch at hand.
            member: index of this worker in its group.
            num_members: of the group.
            num_shared: first parameters, which all members are known to train.
        """
        gradient, weighs = self.gradient, self.gradient.weight > 0
        self.num_summed += 1
        own = [gradient.computed, gradient.group_weight, place, gradient.lost_from, gradient.weight, *row]
        head = [gradient.weight, weighs, weighs and self.custom_weight is not None]
        head.append(gradient.first_place not in (0, place))
        summary = np.zeros(4 + num_shared + num_members * len(own))
        summary[: 4 + num_shared] = [*head, *gradient.present[:num_shared]]
        summary[4 + num_shared + member * len(own) :][: len(own)] = own
        return summary

    def on_summary(self, summary: Floats, *, num_members: int, num_shared: int) -> GroupSum:
        """The group has added up its gradients and summaries.

        Raises:
            DataError: the members are at different batches, or only some of them weigh theirs.
        """
        weight, num_weights, num_custom, num_accumulating = summary[:4].tolist()
        rows = summary[4 + num_shared :].reshape(num_members, -1)
        computed, group_weights, places, lost_from, weights = rows[:, :5].T.tolist()
        self._check(places, num_custom=num_custom, num_weights=num_weights)
        # a member may have left out some of the batches; the mean is over those who have a part in it
        whole = 1.0 if num_custom else max(group_weights)

        def divisor(lost: float) -> float:
            return (weight - lost) / whole if weight > lost and (num_custom or not self.adds) else 1.0

        failures = [(int(first), lost) for first, lost in zip(lost_from, weights, strict=True) if first >= 0]
        firsts = sorted({0, *(first for first, _ in failures)})
        self.last = GroupSum(
            total_weight=weight,
            present=(summary[4 : 4 + num_shared] > 0).tolist(),
            computed=[each > 0 for each in computed],
            rows=rows[:, 5:],
            divisor=divisor(0.0),
            bucket_divisors=[(at, divisor(sum(lost for first, lost in failures if first <= at))) for at in firsts],
            accumulates=num_accumulating > 0,
        )
        self.phase, self.custom_weight = Phase.REDUCED, None
        return self.last

    def apply(self, part: int) -> None:
        """An optimizer steps with the gradient."""
        assert self.is_reduced
        self.phase = Phase.APPLIED
        self.gradient.applied.append(part)

    def _check(self, places: Sequence[float], *, num_custom: float, num_weights: float) -> None:
        if min(places) != max(places):
            raise DataError(
                f"cannot sum gradients at rank {self._rank}: workers are at different batches, as one of them skipped a"
                " batch after which the others step, or the first one that they accumulate; skip a batch on all"
                " workers, by job.any(flag)"
            )
        if 0 < num_custom < num_weights:
            raise DataError(
                f"cannot weigh this step at rank {self._rank}: {num_custom:g} of {num_weights:g} workers called"
                " set_batch_weight; call it on all of them, in every step, or on none"
            )
