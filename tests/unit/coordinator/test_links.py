"""Link events: reported when the links are first known, and when a bandwidth changes."""

from __future__ import annotations

import pytest
from ranks import as_read

from hpcps.coordinator.balancing import Links
from hpcps.errors import ProtocolError


def test_links_are_reported_when_they_change() -> None:
    events: list[tuple[str, dict[str, object]]] = []
    links = Links(report=lambda event: events.append(as_read(event)))
    links.record(3, [])
    links.record(3, [0.0, 0.0, 0.0, 0.0])
    assert events == [], "nothing is known"
    links.record(3, [0.001, 1e9, 0.0, 0.0, 0.002, 1e8, 0.003, 2e8])
    assert events == [
        (
            "links",
            {
                "worker": 3,
                "push_latency_s": [0.001, 0.002],
                "push_bytes_per_s": [1e9, 1e8],
                "pull_latency_s": [0.0, 0.003],
                "pull_bytes_per_s": [0.0, 2e8],
            },
        )
    ]
    links.record(3, [0.005, 0.8e9, 0.0, 0.0, 0.002, 1.3e8, 0.003, 2e8])
    links.record(3, [0.001, 0.0, 0.0, 0.0, 0.002, 0.0, 0.003, 0.0])
    assert len(events) == 1, "no rate is half as large again, or unknown"
    links.record(3, [])
    links.record(3, [0.001, 0.6e9, 0.0, 0.0, 0.002, 1e8, 0.003, 2e8])
    links.record(4, [0.001, 1e9, 0.0, 0.0])
    assert [fields["worker"] for _, fields in events] == [3, 3, 4]


def test_a_link_report_has_four_numbers_per_server() -> None:
    with pytest.raises(ProtocolError, match="link measurements of rank 3: got 5 values, need 4 per server"):
        Links(report=lambda event: None).record(3, [0.0] * 5)
