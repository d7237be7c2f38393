"""Runs a script of ``ddp_ranks`` with hpcps and without, and demands the same results."""

from __future__ import annotations

import torch
from ddp_ranks import flat, with_hpcps, with_torch
from torch.nn.functional import cross_entropy


def like_torchrun(script, num_workers=2, *, moves=True, atol=1e-11, **settings):
    """``moves``: whether any rows must have moved; None to allow both."""
    run = with_hpcps(script, num_workers, **settings)
    torch.testing.assert_close(run.results, with_torch(script, num_workers), atol=atol, rtol=0)
    if moves is not None:
        assert ("balancing behind forward" in run.notes) == moves, run.notes
    return run


def fit(rank, model, batches, *, set_to_none=True):
    """Train a classifier, and return its parameters."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x, y in batches:
        optimizer.zero_grad(set_to_none)
        rank.backward(cross_entropy(model(x), y))
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return flat(model)


def epochs(loader, count=2):
    """Yield the batches of several epochs."""
    for epoch in range(count):
        loader.sampler.set_epoch(epoch)
        yield from loader
