"""Decision events print as sentences, without raw floats or field names."""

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
        "worker groups are now ranks [1, 2], [3]: pace",
    ),
    (GroupingFixedEvent(generation=1, reason="two loaders"), "worker groups are now fixed: two loaders"),
    (
        SharesEvent(step=23, workers=(1, 2), counts=(40, 12), reason="faster"),
        "local batch sizes are now 40 on rank 1, 12 on rank 2: faster",
    ),
    (ChangeEvent(worker=2, ratio=2.0, steps=9, reason="slower"), "rank 2 changed speed: slower"),
    (CostsEvent(weights=(1.0,), error_frac=0.1, reason="first"), "sample costs were updated: first"),
    (route(num_bytes=0, reason="no room"), "no shard can migrate: no room"),
    (route(1, 2, num_bytes=2048, reason="hot"), "migrating 2 shards, 2.0 KiB: hot"),
    (
        MovedEvent(epoch=1, key=2, server=0, num_bytes=8, seconds=0.12345678),
        "moved: epoch 1, key 2, server 0, num_bytes 8, seconds 0.1235",
    ),
]


@pytest.mark.parametrize(("event", "said"), SAID)
def test_events_print_as_sentences(event: Event, said: str) -> None:
    assert str(event) == said


def test_names_in_the_file() -> None:
    assert GroupingFixedEvent(generation=1, reason="").name == "grouping_fixed"
