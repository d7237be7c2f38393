"""Notices a script that reacts to its local batch size in ways that no trace shows, and ends the job with the cause.

Balancing is correct only if the script does the same with a batch of any size. Each guard watches for one symptom of
the contrary: skipped batches, unequal numbers of backward passes, or replicas that drift apart. The guards sample, so
they find a symptom only some steps later. By then steps differ from torchrun's, so a return to equal sizes would hide
a wrong result.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hpcps.ddp.loss.weights import Floats
from hpcps.errors import DataError
from hpcps.worker.collectives import WorkerCollectives

__all__ = ["NUM_SAMPLED", "DriftGuard", "PassGuard", "SkipGuard", "check_lengths"]

NUM_SAMPLED = 8
"""Parameter elements that the workers compare."""
_REMEDY = "pass --heterogeneous off to keep equal batch sizes"
_SKIP_SLACK = 4
"""Uneven batches that a script may skip for reasons of its own before it has trained on one."""
_MAX_LEAD = 3
"""Batches by which one worker may seem ahead: a repeated pass can be mistaken for a prefetched batch."""
_FIRST_CHECKS = 8
_CHECK_INTERVAL = 64
"""The first uneven steps are all checked for drift, and then one in so many."""
_DRIFT_FRAC = 0.01
"""Allowed drift, as a fraction of the parameters' movement; heterogeneous devices round differently by far less."""


def check_lengths(digests: Floats) -> None:
    """Compare all workers' ``Match.digest``.

    Raises:
        DataError: they have split the same global batch by different lengths, so their parts do not fit together.
    """
    distinct = set(map(int, digests))
    if len({each >> 32 for each in distinct}) < len(distinct):
        raise DataError(
            "cannot split the batches by length any longer: the workers have read different lengths for the same global"
            f" batch; give them the same dataset and the same shuffle, or {_REMEDY}"
        )


class SkipGuard:
    """Finds a script that skips every batch that is smaller, or larger, than its own size."""

    def __init__(self) -> None:
        self._has_used = {False: False, True: False}
        """Whether a forward pass has taken a smaller batch, and a larger one."""
        self._num_unused = 0
        self._num_dropped = 0
        self._lookahead = 1

    @property
    def has_used_any(self) -> bool:
        """Whether a forward pass has taken an uneven batch."""
        return any(self._has_used.values())

    def note_draw(self, size_ratio: float) -> None:
        """Count an uneven batch, of ``size_ratio`` times the equal size.

        Raises:
            DataError: more such batches were drawn without a forward pass than the script prefetches.
        """
        self._num_unused += self._is_untried(size_ratio)
        self._check(self._num_unused, limit=2 * self._lookahead + _SKIP_SLACK)

    def note_drop(self, size_ratio: float) -> None:
        """Count an uneven batch that the script has passed over.

        Raises:
            DataError: it has trained only on equal batches between several such batches.
        """
        self._num_dropped += self._is_untried(size_ratio)
        self._check(self._num_dropped, limit=_SKIP_SLACK)

    def note_forward(self, size_ratio: float = 1.0, *, num_prefetched: int = 0) -> None:
        """Record a forward pass, with or without gradients."""
        self._num_unused = 0
        self._lookahead = max(self._lookahead, num_prefetched + 1)
        if size_ratio != 1:
            self._has_used[size_ratio > 1] = True

    def close(self) -> None:
        """Raise `DataError` if the script has ended after it skipped such batches."""
        self._check(self._num_unused, limit=self._lookahead + 1)

    def _is_untried(self, size_ratio: float) -> bool:
        return size_ratio != 1 and not self._has_used[size_ratio > 1]

    def _check(self, num_skipped: int, *, limit: int) -> None:
        if num_skipped > limit:
            self._num_unused = 0
            self._num_dropped = 0
            raise DataError(
                f"cannot balance the batches: the script has drawn {num_skipped} resized batches and trained on none,"
                f" as with `if len(x) != batch_size: continue`; use drop_last=True instead, or {_REMEDY}"
            )


class PassGuard:
    """Finds workers that make different numbers of backward passes per batch."""

    def __init__(self) -> None:
        self._lead: Floats | float = 0.0
        self._num_equal = 0

    def note(self, is_new: Floats) -> None:
        """Record for which workers a backward pass is the first of its batch.

        Raises:
            DataError: one worker has got several batches ahead of another.
        """
        is_equal = bool((is_new == is_new[0]).all())
        self._num_equal = self._num_equal + 1 if is_equal else 0
        if self._num_equal > _CHECK_INTERVAL:
            self._lead = 0.0
        elif not is_equal:
            self._lead = self._lead + is_new
            if np.ptp(self._lead) > _MAX_LEAD:
                raise DataError(
                    f"cannot balance the batches: worker {np.argmin(self._lead)} makes more backward passes per batch"
                    f" than worker {np.argmax(self._lead)}, so their number follows the batch size; {_REMEDY}"
                )


class DriftGuard:
    """Finds replicas that move apart once batches are uneven, by a few elements of their parameters."""

    def __init__(self) -> None:
        self._params: list[torch.Tensor] = []
        self._last: Floats | None = None
        self._num_uneven = 0
        self._were_equal = True
        self._generation = 0

    def watch(self, params: Sequence[torch.Tensor]) -> None:
        """Compare the replicas of another model from now on."""
        plain = [each for each in params if type(each) is torch.nn.Parameter and each.is_floating_point()]
        self._params = [each.detach() for each in (*plain[:1], *plain[-1:])]
        self._last = None
        self._num_uneven = 0

    def sample(self, *, is_uneven: bool) -> list[float]:
        """Return `NUM_SAMPLED` numbers, or none if this step is not checked. Reading them waits for the device."""
        self._num_uneven += is_uneven
        is_due = self._num_uneven <= _FIRST_CHECKS or not self._num_uneven % _CHECK_INTERVAL
        if not (self._were_equal and is_due and (is_uneven or self._last is None)):
            return []
        firsts = [
            each[(0,) * (each.dim() - 1)].reshape(-1)[: NUM_SAMPLED // 2] for each in self._params if each.numel()
        ]
        return [value for each in firsts for value in each.tolist()]

    def check_group(self, values: Floats, client: WorkerCollectives) -> None:
        """Like `check`, for the members of this worker's group: those of other groups differ on purpose."""
        if client.grouping.generation != self._generation:
            self._generation = client.grouping.generation
            self._last = None
        if len(client.grouping.groups) > 1:
            values = values[np.isin(client.roles.workers, client.group.workers)]
        self.check(values)

    def check(self, values: Floats) -> None:
        """Compare all workers' `sample`, shape [workers, NUM_SAMPLED].

        Raises:
            DataError: they were equal on equal batches, and have moved apart.
        """
        if not values.any() or not np.isfinite(values).all():
            return
        last = self._last
        self._last = values.copy()
        rounding = 4 * max(torch.finfo(each.dtype).eps for each in self._params) * np.abs(values).max()
        if last is None:
            self._were_equal = bool(np.ptp(values, axis=0).max() <= rounding)
        elif np.ptp(values - last, axis=0).max() > rounding + _DRIFT_FRAC * np.abs(values - last).max():
            raise DataError(
                "cannot balance the batches: the workers' parameters drift apart since their batch sizes differ, so the"
                " update depends on the local batch size, as with a learning rate that counts len(batch); count the"
                f" loader's batch_size instead, or {_REMEDY}"
            )
