"""Decisions in words: no raw floats, no names of fields."""

from __future__ import annotations

import pytest

from hpcps.core.events import (
    ChangeEvent,
    CostsEvent,
    Event,
    GroupingEvent,
    GroupingFixedEvent,
    MovedEvent,
    RouteEvent,
    SharesEvent,
)


def route(*keys: int, num_bytes: int, reason: str) -> RouteEvent:
    return RouteEvent(look=1, keys=keys, sources=keys, servers=keys, num_bytes=num_bytes, stuck=(), reason=reason)


SAID = [
    (
        GroupingEvent(generation=1, groups=((1, 2), (3,)), before_samples_per_s=0.0, samples_per_s=0.1, reason="pace"),
        "groups of workers are now 1, 2; 3: pace",
    ),
    (GroupingFixedEvent(generation=1, reason="two loaders"), "groups stay as they are: two loaders"),
    (
        SharesEvent(step=23, workers=(1, 2), counts=(40, 12), reason="faster"),
        "samples of a batch are now rank 1 40, rank 2 12: faster",
    ),
    (ChangeEvent(worker=2, ratio=2.0, steps=9, reason="slower"), "rank 2 has another speed: slower"),
    (CostsEvent(weights=(1.0,), error_frac=0.1, reason="first"), "what samples cost is learned anew: first"),
    (route(num_bytes=0, reason="no room"), "no shard can move: no room"),
    (route(1, 2, num_bytes=2048, reason="hot"), "2 shards move, 2.0 KiB: hot"),
    (
        MovedEvent(epoch=1, key=2, server=0, num_bytes=8, seconds=0.12345678),
        "moved: epoch 1, key 2, server 0, num_bytes 8, seconds 0.1235",
    ),
]


@pytest.mark.parametrize(("event", "said"), SAID)
def test_sentences(event: Event, said: str) -> None:
    assert str(event) == said


def test_names_in_the_file() -> None:
    assert GroupingFixedEvent(generation=1, reason="").name == "grouping_fixed"
