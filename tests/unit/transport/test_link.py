"""Link usage counters and bandwidth emulation."""

from __future__ import annotations

from hpcps.transport.link import LinkMeter, Throttle


def test_a_throttle_serializes_transfers_and_accumulates_no_credit() -> None:
    throttle = Throttle(100.0)
    assert throttle.reserve(50, now_s=10.0) == 10.5
    assert throttle.reserve(50, now_s=10.1) == 11.0
    assert throttle.reserve(50, now_s=20.0) == 20.5, "an idle link does not carry twice as much later"


def test_bodies_that_overlap_are_busy_together() -> None:
    link = LinkMeter()
    link.add(100, began_s=1.0, now_s=4.0)
    assert link.use == (1, 100, 3.0)
    link.add(50, began_s=2.0, now_s=5.0)
    assert link.use == (2, 150, 4.0)
    link.add(0, began_s=3.0, now_s=5.0)
    link.add(10, began_s=9.0, now_s=9.5)
    assert link.use == (4, 160, 4.5)
