"""The bandwidth that a probe derives from the arrival times of its messages."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace

import pytest

from hpcps.transport import probe

PIECE_BYTES = 1_000_000
SENDERS = [1, 2, 3]


def measure(monkeypatch: pytest.MonkeyPatch, arrivals_s: list[float]) -> float:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(probe, "time", clock)
    reads = deque()
    results = []
    transport = SimpleNamespace(read=lambda rank, stream, buffer, done: reads.append(done), cancel_reads=lambda _: None)
    probe.LinkProbe(transport, SENDERS, piece_bytes=PIECE_BYTES, seconds=probe.PROBE_S, done=results.append)
    for at_s in arrivals_s:
        clock.monotonic = lambda at_s=at_s: at_s
        reads.popleft()(PIECE_BYTES)
    for _ in SENDERS:
        reads.popleft()(0)
    return results[0].bytes_per_s


def bursts(*times_s: float) -> list[float]:
    """Nine messages, all that the senders have in flight, complete within microseconds of each time."""
    return [at_s + number * 1e-5 for at_s in times_s for number in range(9)]


def test_regular_bursts_give_the_rate_of_the_link(monkeypatch: pytest.MonkeyPatch) -> None:
    arrivals_s = bursts(*(0.009 * number for number in range(1, 10)))
    assert measure(monkeypatch, arrivals_s) == pytest.approx(1e9, rel=0.05)


def test_a_stalled_receiver_does_not_take_one_burst_for_the_rate_of_the_link(monkeypatch: pytest.MonkeyPatch) -> None:
    assert measure(monkeypatch, bursts(0.009, 0.08)) == pytest.approx(18 * PIECE_BYTES / 0.08, rel=0.01)
