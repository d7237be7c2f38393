"""Without rules, hybrid and async mode compress slow links, and sync mode compresses nothing."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import CompressionConfig, RunConfig, StalenessConfig

pytestmark = pytest.mark.slow
POINTS = 1 + torch.rand(96, 64, generator=torch.Generator().manual_seed(1))
BATCH = 8


def train(job):
    """The loss is linear in the weights, so all gradients add up."""
    model = torch.nn.Linear(64, 512, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
    for _ in job.epochs(2):
        for x in ht.DistributedLoader(POINTS, BATCH, job):
            optimizer.zero_grad()
            model(x).sum(1).mean().backward()
            optimizer.step()
    return model.weight.detach()[0]


@pytest.mark.parametrize(
    ("settings", "gbit", "is_compressed"),
    [
        ({"sync_mode": "async"}, 0.1, True),
        ({"sync_mode": "async", "local_steps": "2"}, 0.1, True),
        ({"sync_mode": "hybrid"}, 0.1, True),
        ({"sync_mode": "async"}, 25, False),
        ({"sync_mode": "async"}, 0, False),
        ({"sync_mode": "async", "compression": CompressionConfig(rules=("none",))}, 0.1, False),
        ({"sync_mode": "async", "compression": CompressionConfig(error_feedback=False)}, 0.1, False),
        ({"sync_mode": "sync"}, 0.1, False),
    ],
    ids=["async", "local steps", "hybrid", "fast", "one host", "off", "no feedback", "sync"],
)
def test_the_default_follows_the_mode_and_the_link(monkeypatch, settings, gbit, is_compressed):
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", gbit * 1e9 / 8)
    monkeypatch.setattr("hpcps.transport.loopback._DEFAULT_BYTES_PER_S", gbit * 1e9 / 8 or 1e9)
    config = RunConfig(staleness=StalenessConfig(decay="none"), **settings)
    outcome = run_ranks(train, num_workers=2, config=config, hosts={0: 0, 1: 1, 2: 2})
    sent, raw = (sum(step[name] for step in outcome.of_event("step")[8:]) for name in ("push_bytes", "raw_bytes"))
    assert raw > 0 and (sent < 0.4 * raw) == is_compressed
    for weights in outcome.results:
        torch.testing.assert_close(weights, -2 * POINTS.sum(0) / BATCH, rtol=2e-3 if is_compressed else 1e-5, atol=0)
