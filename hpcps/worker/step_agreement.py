"""Detects group members that disagree about a step: one applies or waits for a gradient that another has dropped.

A script may skip a step on one worker only, for example after a local check of its loss. The replicas would then differ
silently, or the group would hang. A vote in every step would cost a collective, so only a member that drops a gradient
or skips a batch sends a message, and the others compare it with their own recent steps. The error may therefore come
some steps late.
"""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Sequence

from hpcps.errors import DataError, early_exit_error
from hpcps.protocol.batch_messages import StepDropped
from hpcps.worker.columns import Rows

__all__ = ["StepAgreement", "check_same_batch", "check_same_branch"]

_HISTORY_STEPS = 1000
"""A `StepDropped` message is assumed to arrive within this many steps."""
_REMEDY = (
    "all workers must take the same branch and make equally many backward passes, although their batch sizes may"
    " differ: decide by job.any(flag), and to compute a batch in pieces, pass micro_batch= to the DistributedLoader"
)


def check_same_branch(rows: Rows, rank: int, members: Sequence[int]) -> None:
    """Raise `DataError` if a summary shows that the members have not computed the same batches equally often."""
    histories = [
        (not computed, skipped)
        for computed, skipped in zip(rows["computed"].tolist(), rows["skipped"].tolist(), strict=True)
    ]
    if len(set(histories)) > 1:
        raise DataError(
            f"cannot reduce gradients at rank {rank}: rank {members[histories.index(max(histories))]} has no gradient"
            " for a batch that other workers have computed, because it skipped the batch, left its loop or caught an"
            f" error in backward; {_REMEDY}"
        )
    samples = rows["group_weight"].tolist()
    if not histories[0][0] and min(samples) < max(map(operator.sub, samples, rows["idle_weight"].tolist())):
        raise DataError(
            f"cannot reduce gradients at rank {rank}: rank {members[samples.index(min(samples))]} has accumulated fewer"
            f" backward passes than others, or has cleared them alone; {_REMEDY}"
        )


def check_same_batch(rows: Rows, rank: int, members: Sequence[int]) -> None:
    """Raise `DataError` if the rows of a summary belong to different batches. ``members`` are their ranks."""
    if len(set(rows["batch_id"].tolist())) == 1:
        return
    # The coordinator reports an early exit too, but the leaver's next gradient may arrive first.
    left_after = dict(zip(members, rows["left_after"].tolist(), strict=True))
    leavers = [member for member, num_batches in left_after.items() if num_batches]
    others = [member for member in members if member not in leavers]
    if leavers and others:
        raise early_exit_error(others[0], leaver=leavers[0], num_batches=left_after[leavers[0]])
    raise DataError(
        f"cannot reduce gradients at rank {rank}: workers are at different batches, because one skipped"
        f" the first or the last batch of a step, or made more backward passes; {_REMEDY}"
    )


class StepAgreement:
    """Compares this rank's steps with the `StepDropped` messages of its group, whichever comes first."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._committed: deque[tuple[int, int]] = deque(maxlen=_HISTORY_STEPS)
        """The generation and number of the recent gradients that this member stepped with."""
        self._dropped: StepDropped | None = None
        self._sums_after = -1.0
        """The position of the batch after which this member sums gradients, or last did."""
        self._skipped: dict[float, int] = {}
        """The rank that skipped a batch while accumulating, by batch position."""

    def commit(self, generation: int, number: int) -> None:
        """Record a step with the group's gradient ``number``. Raises `DataError` if another member dropped it."""
        self._committed.append((generation, number))
        self._check_dropped()

    def sum_after(self, place: float) -> None:
        """Record a wait for the sum after the batch at ``place``. Raises `DataError` if another member skipped it."""
        self._sums_after = place
        self._skipped = {skipped: rank for skipped, rank in self._skipped.items() if skipped >= place}
        self._check_skipped()

    def on_dropped(self, message: StepDropped) -> None:
        """Record that another member skipped a batch or dropped a gradient. Raises `DataError` if this one did not."""
        if message.position:
            self._skipped[message.position] = message.member
            self._check_skipped()
        else:
            self._dropped = message
            self._check_dropped()

    def _check_skipped(self) -> None:
        if self._sums_after in self._skipped:
            raise DataError(
                f"cannot step at rank {self._rank}: rank {self._skipped[self._sums_after]} skipped the last batch of"
                f" a gradient accumulation; {_REMEDY}",
                rank=self._rank,
            )

    def _check_dropped(self) -> None:
        dropped = self._dropped
        if dropped is not None and (dropped.generation, dropped.number) in self._committed:
            what = "adds another gradient to this one" if dropped.accumulates else "dropped it after backward"
            raise DataError(
                f"cannot make this step at rank {self._rank}: rank {dropped.member} {what}; {_REMEDY}",
                rank=self._rank,
            )
