"""Batches of files are pinned, and their sequences move to the device."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from test_training import KIND

import hpcps.torch as ht


@pytest.mark.slow
def test_sequences_reach_the_device(tmp_path):
    (tmp_path / "log.csv").write_text("click,seen\n" + "1,4|5\n0,6\n" * 4)

    def worker(job):
        dataset = ht.FileDataset(tmp_path, {"seen": ht.Column("seen", "int", split="|")})
        (batch,) = ht.DistributedLoader(dataset, 8, job, train=False, shuffle=False, pin_memory=True, num_workers=1)
        assert batch["seen"].values.is_pinned()
        ids, _ = batch["seen"].to(torch.device(KIND, 0)).padded()
        assert ids.device.type == KIND
        return ids.cpu().tolist()

    assert run_ranks(worker, num_workers=2).results == [[[4, 5], [6, 0]] * 2] * 2
