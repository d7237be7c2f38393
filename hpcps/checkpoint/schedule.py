"""When the next checkpoint is due: by batches, by time, for an in-memory checkpoint, or before the time limit."""

from __future__ import annotations

import math

__all__ = ["Schedule"]

_MARGIN_S, _MARGIN_FRAC = 60.0, 0.25
"""A job stops this long before its time limit, or this fraction of the limit if that is shorter. However short the job
is, its ranks need several seconds to exit, and only then can it be requeued.
"""
_RETRY_DIVISOR = 8
"""After a skipped checkpoint, the next one is due after the usual interval divided by this."""
_REPLICA_INTERVAL_S, _REPLICA_BACKOFF = 2.0, 5.0
"""Two in-memory checkpoints are at least this far apart, and at least this multiple of the last one's duration."""
_STOP_POLL_S = 1.0
"""Time between two polls of the stop file."""
_LONG_STEPS = 3
"""Of the steps until a checkpoint, so many may be as long as the longest so far, which may include a validation."""


class Schedule:
    """The timers of `Saver`. Reads no clock.

    Args:
        time_limit_s: time that the job may run from ``now_s``; 0: unlimited.
        replicates: the job keeps in-memory checkpoints.
        now_s: monotonic time.

    Attributes:
        is_outdated: the newest checkpoint says that training has ended within an epoch. If the script goes on, the next
            one is due at once.
    """

    def __init__(self, *, time_limit_s: float, replicates: bool, now_s: float) -> None:
        margin_s = min(_MARGIN_S, _MARGIN_FRAC * time_limit_s)
        self._deadline_s = now_s + time_limit_s - margin_s if time_limit_s else math.inf
        self.is_outdated = False
        self._every_steps = 0
        self._every_s = 0.0
        self._due_batches = 0
        self._due_s = 0.0
        self._replica_due_s = now_s + _REPLICA_INTERVAL_S if replicates else math.inf
        self._replica_batches = 0
        self._longest_save_s = 0.0
        self._last_point_s, self._longest_gap_s = math.inf, 0.0
        """Time of the last safe point, and the longest time between two."""
        self._first_point_s = math.inf
        self._num_points = 0
        self._polled_s = 0.0

    def set_interval(self, *, every_steps: int, every_s: float) -> None:
        """Save every ``every_steps`` global batches or, if that is 0, every ``every_s``."""
        self._every_steps = every_steps
        self._every_s = every_s

    def restart(self, num_batches: int, now_s: float, *, retry: bool = False) -> None:
        """Start the interval to the next checkpoint on disk; for a retry, a shorter one."""
        divisor = _RETRY_DIVISOR if retry else 1
        self._due_batches = num_batches + -(-self._every_steps // divisor)
        self._due_s = now_s + self._every_s / divisor

    def disk_is_due(self, num_batches: int, now_s: float) -> bool:
        """True once the interval has passed."""
        return self.is_outdated or (num_batches >= self._due_batches if self._every_steps else now_s >= self._due_s)

    def limit_batches(self, num_batches: int, length: int) -> int:
        """Return how many of the next ``length`` batches precede a checkpoint that is due by batches; at least 1."""
        return max(1, min(length, self._due_batches - num_batches)) if self._every_steps else length

    def replica_is_due(self, num_batches: int, now_s: float) -> bool:
        """True if it is time for an in-memory checkpoint."""
        return now_s >= self._replica_due_s and num_batches != self._replica_batches

    def note_save(self, duration_s: float) -> None:
        """Record the duration of a checkpoint on disk."""
        self._longest_save_s = max(self._longest_save_s, duration_s)

    def note_replica(self, num_batches: int, began_s: float, now_s: float, *, failed: bool) -> None:
        """Schedule the next in-memory checkpoint; after a failure there are no more."""
        self._replica_batches = num_batches
        pause_s = max(_REPLICA_INTERVAL_S, _REPLICA_BACKOFF * (now_s - began_s))
        self._replica_due_s = math.inf if failed else now_s + pause_s

    def note_safe_point(self, now_s: float) -> None:
        """Record the time of a safe point, to estimate the time to the next ones."""
        self._longest_gap_s = max(self._longest_gap_s, now_s - self._last_point_s)
        self._last_point_s = now_s
        self._first_point_s, self._num_points = min(self._first_point_s, now_s), self._num_points + 1

    def take_stop_check(self, now_s: float) -> bool:
        """True, once per interval, if it is time to check the time limit and the stop file."""
        if is_due := now_s >= self._polled_s + _STOP_POLL_S:
            self._polled_s = now_s
        return is_due

    def take_deadline(self, steps_ahead: int, now_s: float) -> bool:
        """True, once, if the time left barely fits ``steps_ahead`` + 1 steps and two checkpoints."""
        num_long = min(_LONG_STEPS, 1 + steps_ahead)
        num_gaps = self._num_points - 1
        mean_gap_s = (self._last_point_s - self._first_point_s) / num_gaps if num_gaps > 0 else 0.0
        steps_s = num_long * self._longest_gap_s + (1 + steps_ahead - num_long) * mean_gap_s
        if now_s < self._deadline_s - 2 * self._longest_save_s - steps_s:
            return False
        self._deadline_s = math.inf
        return True
