"""Estimates the latency and bandwidth of a link from transfers that the caller timed.

Model: a transfer of n bytes takes ``latency_s + n / bytes_per_s`` seconds. The fit uses only medians. Small transfers
say little about large ones, so an estimate that extrapolates too far is marked as not trusted.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["LinkEstimate", "LinkFacts"]

WINDOW_STEPS = 32
"""Transfers older than this many steps are dropped."""

MAX_TRANSFERS = 128
"""Maximum number of transfers kept."""

SPREAD = 3.5
"""Size ratio needed to separate latency from bandwidth; int8 frames are 3.98 times smaller than uncompressed ones."""

SAME_SIZE = 1.25
"""Sizes within this factor count as equal. It is below 1 + CHANGE_FRAC, so size alone never looks like a change."""

TRUSTED_FACTOR = 2.0
"""An estimate is trusted for transfers up to this factor above the largest one measured."""

MIN_TRANSFERS = 3
"""Minimum number of transfers for a median."""

MAX_LATENCY_FRAC = 0.5
"""An earlier latency estimate is used only up to this fraction of the transfer time, so noise at most doubles."""

CHANGE_TRANSFERS = 5
"""Number of recent transfers whose median is tested for a change."""

CHANGE_FRAC = 0.3
"""Relative deviation of that median that counts as a change of the link."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFacts:
    """The estimate for one link.

    Args:
        latency_s: size-independent time of a transfer, 0 or more.
        bytes_per_s: bandwidth, above 0; may be infinite.
        num_transfers: number of transfers in the estimate.
        trusted: False if the estimate should not be used for transfers of the requested size.
        num_changes: number of link changes detected so far.
    """

    latency_s: float
    bytes_per_s: float
    num_transfers: int = 0
    trusted: bool = True
    num_changes: int = 0

    def seconds(self, num_bytes: float) -> float:
        """Predicted time of a transfer."""
        return self.latency_s + num_bytes / self.bytes_per_s


@dataclass(frozen=True, slots=True, kw_only=True)
class _Transfer:
    step: int
    num_bytes: int
    seconds: float


class LinkEstimate:
    """Fits a robust line through the recent transfers of one link.

    If sizes differ enough, the line passes through the medians of the smallest and of the largest transfers. Otherwise
    it passes through the overall median and, if large transfers remain, the previously estimated latency. Without such
    an estimate it passes through 0, and the bandwidth absorbs the latency.
    """

    def __init__(self) -> None:
        self._transfers: deque[_Transfer] = deque(maxlen=MAX_TRANSFERS)
        self._num_changes = 0
        self._latency_s = 0.0
        self._latency_bytes = 0  # largest transfer in the fit that gave the latency

    def add(self, num_bytes: int, seconds: float, *, step: int) -> None:
        """Record a completed transfer. The first transfer of a step also triggers change detection.

        Args:
            num_bytes: bytes transferred, at least 1.
            seconds: duration, above 0.
            step: the step of the transfer, non-decreasing.
        """
        begins_step = bool(self._transfers) and step > self._transfers[-1].step
        self._transfers.append(_Transfer(step=step, num_bytes=num_bytes, seconds=seconds))
        while self._transfers[0].step <= step - WINDOW_STEPS:
            self._transfers.popleft()
        if begins_step:
            self._detect_change()

    def _detect_change(self) -> None:
        """Test for a change of the link, and update the latency if the sizes allow it."""
        transfers = list(self._transfers)
        shifted = _shifted(transfers)
        if shifted:
            self._transfers = deque(shifted, maxlen=MAX_TRANSFERS)
            self._num_changes += 1
            self._latency_s = 0.0
            self._latency_bytes = 0
            return
        sizes = [each.num_bytes for each in transfers]
        if max(sizes) >= SPREAD * min(sizes):
            self._latency_s, _ = _line(transfers)
            self._latency_bytes = max(sizes)

    def facts(self, num_bytes: int) -> LinkFacts:
        """Return the estimate. Without any transfer, the link is infinitely fast and not trusted.

        Args:
            num_bytes: the largest transfer that the estimate will be used for.
        """
        if not self._transfers:
            return LinkFacts(latency_s=0.0, bytes_per_s=math.inf, trusted=False)
        largest = max(each.num_bytes for each in self._transfers)
        known_s = self._latency_s if largest * SAME_SIZE >= self._latency_bytes else 0.0
        latency_s, bytes_per_s = _line(list(self._transfers), known_s)
        count = len(self._transfers)
        return LinkFacts(
            latency_s=latency_s,
            bytes_per_s=bytes_per_s,
            num_transfers=count,
            trusted=count >= MIN_TRANSFERS and num_bytes <= TRUSTED_FACTOR * largest,
            num_changes=self._num_changes,
        )


def _line(transfers: Sequence[_Transfer], known_s: float = 0.0) -> tuple[float, float]:
    """Return latency and bandwidth; ``known_s`` is the latency to use if the sizes are too similar to fit one."""
    sizes = [each.num_bytes for each in transfers]
    smallest = min(sizes)
    largest = max(sizes)
    if largest < SPREAD * smallest:
        middle_s = statistics.median(each.seconds for each in transfers)
        latency_s = known_s if known_s <= MAX_LATENCY_FRAC * middle_s else 0.0
        return latency_s, statistics.median(sizes) / (middle_s - latency_s)
    small_bytes, small_s = _medians([each for each in transfers if each.num_bytes <= SAME_SIZE * smallest])
    large_bytes, large_s = _medians([each for each in transfers if each.num_bytes * SAME_SIZE >= largest])
    per_byte_s = (large_s - small_s) / (large_bytes - small_bytes)
    latency_s = small_s - per_byte_s * small_bytes
    if per_byte_s <= 0 or latency_s <= 0:  # noise, or a line through 0: large transfers give the better bandwidth
        return 0.0, large_bytes / large_s
    return latency_s, 1.0 / per_byte_s


def _medians(transfers: Sequence[_Transfer]) -> tuple[float, float]:
    return (
        statistics.median(each.num_bytes for each in transfers),
        statistics.median(each.seconds for each in transfers),
    )


def _shifted(transfers: Sequence[_Transfer]) -> list[_Transfer]:
    """Return the recent transfers that indicate a change of the link, if any.

    Transfers are compared with earlier ones of the same size. Against the fitted line, the first frames of a new codec
    would look like a change, because the line was never validated at their size.
    """
    before = transfers[:-CHANGE_TRANSFERS]
    last = transfers[-CHANGE_TRANSFERS:]
    ratios: list[float] = []
    for each in last:
        low = each.num_bytes / SAME_SIZE
        high = each.num_bytes * SAME_SIZE
        costs_s = [other.seconds / other.num_bytes for other in before if low <= other.num_bytes <= high]
        if len(costs_s) < MIN_TRANSFERS:
            return []
        ratios.append(each.seconds / each.num_bytes / statistics.median(costs_s))
    middle = statistics.median(ratios)
    if abs(middle - 1.0) <= CHANGE_FRAC:
        return []
    slower = middle > 1.0
    return [
        each
        for each, ratio in zip(last, ratios, strict=True)
        if abs(ratio - 1.0) > CHANGE_FRAC and (ratio > 1.0) == slower
    ]
