"""The stopwatch on a modelled stream."""

from __future__ import annotations

import pytest

from hpcps.worker import stopwatch
from hpcps.worker.stopwatch import Stopwatch


class Stream:
    """A host's clock and its device's. An event is the time at which the device reaches it."""

    host_s = 0.0
    end_s = 0.0

    def monotonic(self):
        return self.host_s

    def queue(self, seconds):
        self.end_s = self.mark() + seconds

    def mark(self):
        return max(self.host_s, self.end_s)

    def has_reached(self, event):
        return event <= self.host_s

    def seconds(self, since, until):
        self.host_s = max(self.host_s, until)
        return until - since


@pytest.fixture
def timer(monkeypatch):
    stream = Stream()
    monkeypatch.setattr(stopwatch, "time", stream)
    made = Stopwatch()
    made.use(stream)
    return made


@pytest.mark.parametrize(("host_wait_s", "stream_wait_s", "idle_s"), [(0, 5, 5), (1, 0, 0), (7, 0, 4)])
def test_a_wait_is_the_time_that_the_device_lost(timer, host_wait_s, stream_wait_s, idle_s):
    stream = timer.clock
    stream.queue(3)
    timer.pause()
    stream.host_s += host_wait_s
    stream.queue(stream_wait_s)
    timer.resume()
    stream.queue(2)
    work = timer.finish()
    assert stream.host_s == host_wait_s, "nothing has waited for the device"
    assert timer.sync() == 5 + idle_s - host_wait_s
    assert (work.seconds(), timer.take_waits().seconds()) == (5, idle_s)


@pytest.mark.parametrize(("fetch_s", "cost_s"), [(2, 0), (4, 1)])
def test_a_fetch_counts_only_where_the_device_is_idle(timer, fetch_s, cost_s):
    timer.clock.queue(3)
    timer.finish()
    timer.clock.host_s += fetch_s
    timer.resume(fetch_s)
    assert timer.finish().seconds() == cost_s


def test_a_long_evaluation_releases_its_events(timer):
    for _ in range(5000):
        timer.clock.host_s += 1
        timer.pause()
        timer.resume()
    work = timer.take()
    assert work.known_s > 3000
    assert work.seconds() == 5000
