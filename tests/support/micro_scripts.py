"""A hand-written loop over micro-batches for ``ddp_ranks``, and its comparison with plain DDP."""

from __future__ import annotations

import itertools

import torch
from ddp_ranks import NUM_CLASSES, NUM_FEATURES, Rank, flat, make_model, with_hpcps, with_torch
from torch.nn.functional import cross_entropy

from hpcps.ddp.micro.steps import run_step

NUM_ACCUMULATED = 4
NUM_STEPS = 7


def stream(rank: Rank, sizes=(1, 2, 3)):
    generator = torch.Generator().manual_seed(rank.index)
    while True:
        size = sizes[torch.randint(len(sizes), (), generator=generator)]
        inputs = torch.randn(size, NUM_FEATURES, generator=generator, dtype=torch.float64)
        yield {"x": inputs, "y": torch.randint(NUM_CLASSES, (size,), generator=generator)}


def plain(rank, model, batch, state):
    return cross_entropy(model(batch["x"]), batch["y"]) / NUM_ACCUMULATED


def training(loss_of=plain, *, source=stream, after=None, before_step=None, middle=(), num_steps=NUM_STEPS, **options):
    def script(rank: Rank):
        model = rank.wrap(make_model(*(make() for make in middle)), **options)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        batches = source(rank)
        state = {"model": model, "optimizer": optimizer, "count": 0, "log": []}
        for state["step"] in range(num_steps):
            drawn = list(itertools.islice(batches, NUM_ACCUMULATED))
            if before_step is not None:
                before_step(rank, drawn, state)
            for batch in run_step(drawn, model, session=rank.session):
                loss = loss_of(rank, model, batch, state)
                rank.backward(loss)
                state["count"] += 1
                if after is not None:
                    after(rank, loss.detach(), state)
            optimizer.step()
            optimizer.zero_grad()
        return flat(model), state["count"], state["log"]

    return script


def compare(script, num_workers=2, *, num_steps=NUM_STEPS, **settings):
    run = with_hpcps(script, num_workers, **settings)
    for ours, theirs in zip(run.results, with_torch(script, num_workers), strict=True):
        torch.testing.assert_close(ours[0], theirs[0], atol=1e-6, rtol=0)
    counts = [each[1] for each in run.results]
    assert sum(counts) == num_workers * NUM_ACCUMULATED * num_steps
    return run, counts
