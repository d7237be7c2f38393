"""The host's side of the mock device's simulated time."""

from __future__ import annotations

import time

import torch
from clocks import TICK_S


class HostClock:
    """The simulated time of the rank that uses the current device; it advances when the rank waits for the device."""

    def monotonic(self) -> float:
        return torch.ops.standin.host_time(TICK_S)

    perf_counter = monotonic

    def sleep(self, seconds: float) -> None:
        torch.ops.standin.host_time(seconds)

    def catch_up(self) -> None:
        """Advance to the real clock, for a job that has already read that."""
        self.sleep(time.monotonic() - self.monotonic())
