"""When a server reports its decoding times to the workers."""

from __future__ import annotations

from hpcps.compression.accumulator import Accumulator, DecodeTime
from hpcps.core.codecs import Codec
from hpcps.protocol.control import DecodeCosts
from hpcps.server.decode_report import DecodeReport


def spent(**times: tuple[int, float]) -> list[Accumulator]:
    """One accumulator that spent seconds on elements, by codec."""
    total = Accumulator(1, "float32")
    total.times = {
        Codec[name.upper()]: DecodeTime(num_elems=elems, busy_s=seconds) for name, (elems, seconds) in times.items()
    }
    return [total]


def test_costs_are_told_at_intervals_and_when_they_changed() -> None:
    report = DecodeReport(1, interval_windows=10)
    assert report.poll(9, spent(fp16=(1 << 20, 0.001))) is None
    first = report.poll(10, spent(fp16=(1 << 20, 1 << 20), int8=(1 << 20, 1 << 19)))
    assert first == DecodeCosts(server=1, codecs=[2, 4], elem_s=[1.0, 0.5])
    assert report.poll(19, spent(fp16=(1 << 20, 1 << 30))) is None, "ten windows have not passed"
    assert report.poll(20, spent(fp16=(1 << 20, 1.2 * (1 << 20)))) is None, "a fifth more is no news"
    later = report.poll(30, spent(fp16=(1 << 20, 2 << 20)))
    assert later == DecodeCosts(server=1, codecs=[2, 4], elem_s=[2.0, 0.5]), "what is known of int8 stays"


def test_too_few_elements_say_nothing_and_every_time_counts_once() -> None:
    report = DecodeReport(0, interval_windows=1)
    few = spent(fp16=(100, 1.0))
    assert report.poll(1, few) is None
    assert few[0].times == {}
    two = [*spent(fp16=(1 << 16, 1 << 16)), *spent(fp16=(1 << 16, 3 << 16))]
    assert report.poll(2, two) == DecodeCosts(server=0, codecs=[2], elem_s=[2.0])
