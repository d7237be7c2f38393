"""What one rank's part in the exchange has cost so far. The progress thread counts, any thread reads."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Traffic"]


@dataclass(slots=True)
class Traffic:
    """Counters since the channel opened.

    Args:
        sent_bytes: payloads written to other ranks, on both hops.
        raw_bytes: what those would have been without a codec.
        received_bytes: payloads read from other ranks.
        summed_bytes: parts that were added up here, as they are without a codec.
        summing_s: what that took.
    """

    sent_bytes: int = 0
    raw_bytes: int = 0
    received_bytes: int = 0
    summed_bytes: int = 0
    summing_s: float = 0.0

    def note_sent(self, num_bytes: int, *, raw_bytes: int) -> None:
        """Payloads were written."""
        self.sent_bytes += num_bytes
        self.raw_bytes += raw_bytes

    def note_sum(self, num_bytes: int, seconds: float) -> None:
        """A chunk was summed."""
        self.summed_bytes += num_bytes
        self.summing_s += seconds
