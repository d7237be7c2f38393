"""A server's throughput benchmark at startup and its load reports."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from pushes import push_header

from hpcps import kernels
from hpcps.core.events import LoadEvent
from hpcps.protocol.control import ServerLoad
from hpcps.protocol.control_wire import decode_control, encode_control
from hpcps.server.stats import LoadMeter, ServerStats, measure_throughput


@dataclass
class Clock:
    now_s: float = 100.0

    def __call__(self) -> float:
        return self.now_s


def make_meter(clock: Clock, *, memory: int = 0) -> LoadMeter:
    meter = LoadMeter(3, ServerStats(), memory=lambda: memory, clock=clock, cpu_clock=lambda: clock() / 4)
    assert meter.report(0, (1, 2), interval_steps=10) is None
    assert meter.sample(0, interval_s=1.0) is None
    return meter


def turn(meter: LoadMeter, clock: Clock, seconds: float, *, worked: bool = True, left_out_s: float = 0.0) -> None:
    clock.now_s += seconds
    meter.stats.working_s += seconds * worked
    meter.stats.moving_s += left_out_s


def arrive(meter: LoadMeter, key: int, raw_bytes: int, *, times: int = 1) -> None:
    meter.stats.count_push(push_header(key=key), raw_bytes=raw_bytes, times=times)


def test_a_report_holds_what_was_counted() -> None:
    clock = Clock()
    meter = make_meter(clock, memory=77)
    turn(meter, clock, 2.0)
    turn(meter, clock, 5.0, worked=False)  # woke up for nothing
    turn(meter, clock, 3.0, left_out_s=1.0)
    meter.queue = 9
    for key in (2, 1, 2, 5):  # shard 5 has left since
        arrive(meter, key, 1000)
    meter.stats.count_applied(push_header(), weight=1.0, staleness=0, late=False)
    meter.stats.count_applied(push_header(), weight=1.0, staleness=3, late=True)
    meter.stats.count_applied(push_header(), weight=1.0, staleness=0, late=False)
    load = meter.report(10, {2: "b", 1: "a"}, interval_steps=10)
    common = {"server": 3, "version": 10, "seconds": 10.0, "busy_s": 4.0, "raw_bytes": 4000, "staleness": 1.0}
    assert load == ServerLoad(keys=[1, 2], pushes=[1, 2], memory_bytes=77, **common)
    assert meter.sample(10, interval_s=1.0) == LoadEvent(cpu_s=2.5, queue=9, num_pushes=3, num_late=1, **common)
    idle = meter.sample(10, interval_s=0.0)
    assert idle is not None and (idle.queue, idle.num_pushes, idle.num_late) == (0, 0, 0)
    assert decode_control(encode_control(load)) == load


def test_a_report_is_due_once_per_interval_and_resets() -> None:
    clock = Clock()
    meter = make_meter(clock)
    turn(meter, clock, 2.0)
    arrive(meter, 1, 8)
    assert meter.report(9, (1,), interval_steps=10) is None
    assert meter.report(13, (1,), interval_steps=10) is not None
    assert meter.report(22, (1,), interval_steps=10) is None
    clock.now_s += 1
    load = meter.report(23, (1,), interval_steps=10)
    assert load is not None
    assert (load.seconds, load.busy_s, load.raw_bytes, load.pushes, load.staleness) == (1.0, 0.0, 0, [0], 0.0)


def test_samples_by_time_need_no_new_version() -> None:
    clock = Clock()
    meter = LoadMeter(0, ServerStats(), memory=lambda: 0, clock=clock, cpu_clock=clock)
    loads = []
    for _ in range(5):
        loads.append(meter.sample(-1, interval_s=2.0))
        clock.now_s += 1
    assert [load and load.seconds for load in loads] == [None, None, 2.0, None, 2.0]


def test_an_interval_begins_with_the_first_shard() -> None:
    clock = Clock()
    meter = LoadMeter(0, ServerStats(), memory=lambda: 0, clock=clock, cpu_clock=clock)
    turn(meter, clock, 5.0)
    assert meter.report(-1, (), interval_steps=10) is None
    assert meter.report(507, (4,), interval_steps=10) is None  # it arrived at this version
    clock.now_s += 2
    assert meter.report(516, (4,), interval_steps=10) is None
    load = meter.report(517, (4,), interval_steps=10)
    assert load is not None and (load.seconds, load.busy_s) == (2.0, 0.0)
    assert meter.report(-1, (), interval_steps=10) is None  # it has gone again
    clock.now_s += 50
    assert meter.report(700, (5,), interval_steps=10) is None
    clock.now_s += 1
    load = meter.report(710, (5,), interval_steps=10)
    assert load is not None and load.seconds == 1.0


def test_if_the_newest_shard_has_left_an_interval_begins_with_the_remaining_ones() -> None:
    meter = make_meter(Clock())
    assert meter.report(5012, (1, 2), interval_steps=10) is not None
    assert meter.report(3008, (1,), interval_steps=10) is None
    assert meter.report(3017, (1,), interval_steps=10) is None
    assert meter.report(3018, (1,), interval_steps=10) is not None


def test_a_forwarded_push_counts_at_its_new_server() -> None:
    clock = Clock()
    meter = make_meter(clock)
    arrive(meter, 0, 100)
    arrive(meter, 1, 100)
    arrive(meter, 1, 100, times=-1)
    load = meter.report(1, (0, 1), interval_steps=1)
    assert load is not None and (load.raw_bytes, load.pushes) == (100, [1, 0])
    arrive(meter, 0, 100, times=-1)  # it arrived in the interval before
    load = meter.report(2, (0, 1), interval_steps=1)
    assert load is not None and (load.raw_bytes, load.pushes) == (0, [0, 0])


def test_a_negative_busy_time_is_refused() -> None:
    clock = Clock()
    meter = make_meter(clock)
    turn(meter, clock, 1.0, left_out_s=1.5)
    load = meter.report(1, (1,), interval_steps=1)
    assert load is not None and load.busy_s == 0.0


def test_the_rate_is_that_of_the_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    assert 1e6 < measure_throughput() < 1e12
    clock = Clock()
    took_s = iter([9.0, 0.0, 0.4, 0.1, 0.125, 4.0, *[1.0] * 100])  # two a pass; the first pass touches the memory

    def slow(*args: object, **kwargs: object) -> None:
        clock.now_s += next(took_s) * 0.01

    monkeypatch.setattr("time.perf_counter", clock)
    monkeypatch.setattr(kernels, "decode_accumulate", slow)
    assert measure_throughput() == pytest.approx(4 * 1024 * 1024 / 0.005)  # two passes suffice once the time is over


def test_an_emulated_rate_is_reported_as_given() -> None:
    assert measure_throughput(25e6) == 25e6
