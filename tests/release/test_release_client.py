"""The deprecated members of ``job.loop.client``."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from pipeline_cases import HABITS, run, train

from hpcps.worker.client import WorkerClient


def test_a_push_waits_for_each_own_shard_and_a_sum_covers_the_group(monkeypatch):
    original = WorkerClient.push
    sums = []

    def push(client, *args, **options):
        values = np.ones(3, np.float32)
        client.control.wait("a sum", handles=[client.sum(0, values, all_members=True)])
        sums.extend(values)
        keys = []
        handles = original(client, *args, wait=keys.append, **options)
        assert keys == [shard.key for shard in reversed(client.route.shards) if client.owns(shard.key)]
        return handles

    monkeypatch.setattr(WorkerClient, "push", push)
    with pytest.warns(DeprecationWarning, match="WorkerClient.sum"), pytest.warns(DeprecationWarning, match="wait="):
        (seen, _), _ = run(HABITS["nothing"])
    assert set(sums) == {2}
    torch.testing.assert_close(seen, train(None, HABITS["nothing"])[0])
