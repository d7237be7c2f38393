"""Estimates the latency and bandwidth of one direction of a worker-server link from its traffic."""

from __future__ import annotations

from hpcps.policy.link_estimate import LinkEstimate
from hpcps.transport.link import NO_USE, LinkUse

__all__ = ["LinkMonitor"]


class LinkMonitor:
    """Polls a link's counters, and adds the mean frame since the last poll to ``estimate``."""

    def __init__(self) -> None:
        self.estimate = LinkEstimate()
        self._seen = NO_USE

    def poll(self, use: LinkUse, *, number: int, counts: bool = True) -> None:
        """Update the estimate.

        Args:
            use: the link's current counters.
            number: an increasing poll number, by which the estimate ages its samples.
            counts: False to ignore the traffic since the last poll.
        """
        frames = use.num_frames - self._seen.num_frames
        busy_s = use.busy_s - self._seen.busy_s
        if frames > 0 and busy_s > 0 and counts:
            num_bytes = use.num_bytes - self._seen.num_bytes
            self.estimate.add(max(1, num_bytes // frames), busy_s / frames, step=number)
        self._seen = use

    def latency_and_bandwidth(self) -> tuple[float, float]:
        """Return the latency in seconds and the bandwidth in bytes per second; zeros if unknown."""
        facts = self.estimate.facts(0)
        return (facts.latency_s, facts.bytes_per_s) if facts.num_transfers else (0.0, 0.0)
