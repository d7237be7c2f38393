"""Traffic counters of one rank's exchange. The progress thread writes them; any thread may read them."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Traffic"]


@dataclass(slots=True)
class Traffic:
    """Counters since the channel opened.

    Args:
        sent_bytes: payloads written to other ranks, on both hops.
        raw_bytes: their uncompressed size.
        received_bytes: payloads read from other ranks.
        summed_bytes: uncompressed size of the parts that this rank summed.
        summing_s: time spent summing them.
    """

    sent_bytes: int = 0
    raw_bytes: int = 0
    received_bytes: int = 0
    summed_bytes: int = 0
    summing_s: float = 0.0

    def note_sent(self, num_bytes: int, *, raw_bytes: int) -> None:
        """Count written payloads."""
        self.sent_bytes += num_bytes
        self.raw_bytes += raw_bytes

    def note_sum(self, num_bytes: int, seconds: float) -> None:
        """Count a summed chunk."""
        self.summed_bytes += num_bytes
        self.summing_s += seconds
