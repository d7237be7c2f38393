"""Simulated time for what workers measure, so that assertions on it hold on a host of any speed.

Deadlines and servers keep the real clock: a test that hangs still ends.
"""

from __future__ import annotations

import sys
import threading
from typing import Protocol

import pytest

import hpcps.torch
from hpcps.core.config import EmulateConfig
from hpcps.core.emulation import EmulatedDevice, EmulatedPacer, worker_device

__all__ = ["Clock", "ThreadClock", "simulate_time"]

TICK_S = 1e-6
"""Added by each reading of a clock, because a batch that took no time counts as one without gradients."""
MEASURING = (
    "hpcps.ddp.balancing.",
    "hpcps.ddp.rows.served",
    "hpcps.engine.",
    "hpcps.torch.",
    "hpcps.worker.",
    "hpcps.worker.encoders",
    "hpcps.embedding.client",
    "hpcps.embedding.lookups",
)
"""Prefixes of the worker-side modules that get the simulated clock in place of the module ``time``."""
WAITING = (
    "hpcps.engine.reduce.nccl",
    "hpcps.worker.client",
    "hpcps.worker.control_client",
    "hpcps.worker.exchange",
    "hpcps.worker.exchange_control",
)
"""Modules of those packages that keep the real clock, for deadlines or to compare with the progress thread."""


class Clock(Protocol):
    """The part of the module ``time`` that workers measure with."""

    def monotonic(self) -> float: ...
    def perf_counter(self) -> float: ...
    def sleep(self, seconds: float) -> None: ...


class ThreadClock(threading.local):
    """A clock for each thread, so for each rank of ``run_ranks``. ``sleep`` advances it and returns at once."""

    now_s = 0.0

    def monotonic(self) -> float:
        self.now_s += TICK_S
        return self.now_s

    perf_counter = monotonic

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


def simulate_time(monkeypatch: pytest.MonkeyPatch, clock: Clock | None = None) -> Clock:
    """Let workers time their steps, and emulated workers take their time, by a clock (default: a ``ThreadClock``)."""
    clock = clock or ThreadClock()
    for name in hpcps.torch.__all__:  # they load on first use, and only loaded modules can be patched
        getattr(hpcps.torch, name)
    for name, module in list(sys.modules.items()):
        if name.startswith(MEASURING) and name not in WAITING and "time" in vars(module):
            monkeypatch.setattr(module, "time", clock)

    def simulated_device(config: EmulateConfig, worker: int) -> EmulatedDevice | None:
        device = worker_device(config, worker)
        if device is not None:
            device._pacer = EmulatedPacer(clock=clock.monotonic, sleep=clock.sleep)
        return device

    monkeypatch.setattr("hpcps.core.emulation.worker_device", simulated_device)
    return clock
