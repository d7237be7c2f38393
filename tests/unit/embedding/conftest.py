"""Jobs in one process take the path of a cluster."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def prefetches(monkeypatch):
    """Without a network, ``rows=`` would not prefetch."""
    monkeypatch.setattr("hpcps.embedding.client.RowClient.gains_by_prefetch", True)
