"""Link events: reported when the links are first known, and when a bandwidth changes."""

from __future__ import annotations

from ranks import as_read

from hpcps.coordinator.balancing import Links


def test_links_are_reported_when_they_change() -> None:
    events: list[tuple[str, dict[str, object]]] = []
    links = Links(report=lambda event: events.append(as_read(event)))
    links.record(3, [])
    links.record(3, [0.0, 0.0])
    assert events == [], "nothing is known"
    links.record(3, [1e9, 1e8])
    assert [(name, fields["pull_bytes_per_s"]) for name, fields in events] == [("links", [1e9, 1e8])]
    links.record(3, [0.8e9, 1.3e8])
    links.record(3, [0.0, 0.0])
    assert len(events) == 1, "no rate is half as large again, or unknown"
    links.record(3, [])
    links.record(3, [0.6e9, 1e8])
    links.record(4, [1e9])
    assert [fields["worker"] for _, fields in events] == [3, 3, 4]
