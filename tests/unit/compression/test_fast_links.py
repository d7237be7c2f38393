"""A job that forces a codec on links that are too fast for it is warned."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import CompressionConfig, RunConfig


@pytest.mark.parametrize("place", ["workers", "servers"])
@pytest.mark.parametrize(("rule", "gbit", "num_warnings"), [("int8", 25, 1), ("int8", 1, 0), ("auto", 25, 0)])
def test_a_forced_codec_on_fast_links_gets_one_warning(monkeypatch, caplog, place, rule, gbit, num_warnings):
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", gbit * 1e9 / 8, raising=False)

    def worker(job):
        model = torch.nn.Linear(4, 4)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, job)

    config = RunConfig(optimizer_on=place, compression=CompressionConfig(rules=(rule,)))
    run_ranks(worker, num_workers=2, config=config)
    assert caplog.text.count("compression probably slows this job") == num_warnings
