"""The turns in which hosts measure their own links."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from hpcps.comm.link_probes import LinkProbes
from hpcps.transport.probe import Bandwidth


@pytest.mark.parametrize("num_hosts", [2, 8, 9, 10, 251])
def test_every_host_is_probed_once_and_few_take_turns(num_hosts: int, monkeypatch: pytest.MonkeyPatch) -> None:
    turns = []

    def probe(_, probes):
        turns.append(probes)
        return dict.fromkeys(probes, Bandwidth(1.0))

    monkeypatch.setattr(LinkProbes, "_probe", probe)
    LinkProbes(SimpleNamespace())._own_links(range(num_hosts), 1024)
    assert sorted(receiver for turn in turns for receiver in turn) == list(range(num_hosts))
    assert len(turns) <= 9
    for turn in turns:
        roles = Counter(rank for receiver, each in turn.items() for rank in (receiver, *each.senders))
        assert set(roles.values()) == {1}
