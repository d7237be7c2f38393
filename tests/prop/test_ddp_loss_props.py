"""Random losses on two workers of speeds 3:1: rows move, and every gradient is torchrun's."""

import random

import pytest
import torch
import torch.nn.functional as F
from ddp_oracle import like_torchrun
from ddp_ranks import BATCH, NUM_CLASSES, make_dataset, make_model
from soak import SOAK

CASES_PER_JOB = 50
NUM_STEPS = 2
CLASS_WEIGHTS = torch.tensor([0.1, 1.0, 3.0, 0.5], dtype=torch.float64)


def hot(y):
    return F.one_hot(y, NUM_CLASSES).double()


VALUES = {
    "cross entropy": lambda out, y, peers: F.cross_entropy(out, y, reduction="none"),
    "squares": lambda out, y, peers: (out - hot(y)).square().sum(1),
    "focal": lambda out, y, peers: -((1 - out.softmax(1)) ** 2 * out.log_softmax(1)).gather(1, y[:, None])[:, 0],
    "picked": lambda out, y, peers: -out.log_softmax(1)[torch.arange(len(y)), y] * CLASS_WEIGHTS[y],
    "time-major": lambda out, y, peers: (out.T.contiguous() - hot(y).T).abs().mean(0),
    "logged gather": lambda out, y, peers: (peers.gather(out.detach()).mean().item(), out.square().mean(1))[1],
    "pairs": lambda out, y, peers: (out @ out.T).logsumexp(1),
    "pairs with targets": lambda out, y, peers: (out[:, None] - hot(y)[None]).square().sum(2).amin(1),
    "centered": lambda out, y, peers: (out - out.mean(0)).square().sum(1),
    "advantage": lambda out, y, peers: out[:, 0] * (y - y.double().mean()),
    "neighbor": lambda out, y, peers: (out * hot(y).flip(0)).sum(1),
    "running sum": lambda out, y, peers: out[:, 1].cumsum(0),
    "over the size": lambda out, y, peers: (out / len(y)).tanh().sum(1),
    "own slice": lambda out, y, peers: out[:, 0] * peers.gather(y.double())[peers.index * len(y) :][: len(y)],
}
REDUCTIONS = {
    "mean": lambda values, mask, peers: values.mean(),
    "sum": lambda values, mask, peers: values.sum(),
    "over len": lambda values, mask, peers: values.sum() / len(values),
    "divided first": lambda values, mask, peers: (values / len(values)).sum(),
    "times the inverse": lambda values, mask, peers: values.sum() * (1 / len(values)),
    "over a constant": lambda values, mask, peers: values.sum() / BATCH,
    "masked mean": lambda values, mask, peers: (values * mask).mean(),
    "global count": lambda values, mask, peers: values[mask].sum() / peers.total(mask.sum()).clamp(min=1),
    "scaled vector": lambda values, mask, peers: (values[:, None].expand(-1, 4).mean(0) * CLASS_WEIGHTS).sum(),
    "summed vector": lambda values, mask, peers: (values[:, None].expand(-1, 4).sum(0) * CLASS_WEIGHTS).mean(),
    "clamped count": lambda values, mask, peers: (values * mask).sum() / mask.sum().clamp(min=1),
    "where": lambda values, mask, peers: torch.where(mask, values, 0).sum() / mask.sum().clamp(min=1),
    "weights": lambda values, mask, peers: (values * (mask + 0.5)).sum() / (mask + 0.5).sum(),
    "maximum": lambda values, mask, peers: values.max(),
    "squared mean": lambda values, mask, peers: values.mean().square(),
    "norm": lambda values, mask, peers: values.norm(),
    "self-normalized": lambda values, mask, peers: values.mean() / values.detach().abs().mean(),
    "first": lambda values, mask, peers: values[:1].sum(),
}


def draw_loss(seed):
    rng = random.Random(seed)
    terms = [
        (rng.choice(list(VALUES.values())), rng.choice(list(REDUCTIONS.values())), rng.randrange(NUM_CLASSES))
        for _ in range(rng.randint(1, 3))
    ]
    return lambda out, y, rank: sum(reduce(values(out, y, rank), y >= least, rank) for values, reduce, least in terms)


@pytest.mark.slow
@pytest.mark.parametrize("job", range(100 if SOAK else 4))
def test_every_gradient_is_that_of_torchrun(job):
    def script(rank):
        model = rank.wrap(make_model())
        gradients = []
        for seed in range(job * CASES_PER_JOB, (job + 1) * CASES_PER_JOB):
            for x, y in rank.loader(make_dataset(2 * BATCH * NUM_STEPS, seed)):
                model.zero_grad()
                rank.backward(draw_loss(seed)(model(x), y, rank))
                gradients.append(model.module[0].weight.grad.clone())
        return gradients

    run = like_torchrun(script, atol=1e-9)
    assert set(run.ranks[0].sizes[6:]) == {12} and not run.warnings
