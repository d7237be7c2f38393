"""Random losses on two workers of speeds 3:1: every gradient is torchrun's, whether the batches are cut or not.

The one exception is announced: a mean over a count gives the gradient of one process. Each case has its own loader, so
one job tries many. ``pytest -s`` prints the fraction that was balanced.
"""

import random
import types
from typing import NamedTuple

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import BATCH, NUM_CLASSES, make_dataset, make_model, with_hpcps
from soak import SOAK

CASES_PER_JOB = 50
NUM_STEPS = 6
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
}
COUPLED_VALUES = {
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
}
COUNTED_REDUCTIONS = {
    "clamped count": lambda values, mask, peers: (values * mask).sum() / mask.sum().clamp(min=1),
    "where": lambda values, mask, peers: torch.where(mask, values, 0).sum() / mask.sum().clamp(min=1),
    "weights": lambda values, mask, peers: (values * (mask + 0.5)).sum() / (mask + 0.5).sum(),
}
COUPLED_REDUCTIONS = {
    "maximum": lambda values, mask, peers: values.max(),
    "squared mean": lambda values, mask, peers: values.mean().square(),
    "norm": lambda values, mask, peers: values.norm(),
    "self-normalized": lambda values, mask, peers: values.mean() / values.detach().abs().mean(),
    "first": lambda values, mask, peers: values[:1].sum(),
}


class Term(NamedTuple):
    value: str
    reduction: str
    threshold: int
    scale: float

    def __call__(self, out, y, peers):
        values = (VALUES | COUPLED_VALUES)[self.value](out, y, peers)
        reduce = (REDUCTIONS | COUNTED_REDUCTIONS | COUPLED_REDUCTIONS)[self.reduction]
        return self.scale * reduce(values, y >= self.threshold, peers)

    @property
    def is_separable(self):
        return self.value in VALUES and self.reduction not in COUPLED_REDUCTIONS


def draw_loss(seed):
    rng = random.Random(seed)
    return [
        Term(
            rng.choice(list(COUPLED_VALUES if rng.random() < 0.15 else VALUES)),
            rng.choice(list(COUPLED_REDUCTIONS if rng.random() < 0.1 else REDUCTIONS | COUNTED_REDUCTIONS)),
            rng.randrange(NUM_CLASSES),
            rng.choice([1.0, 0.3, 2.0]),
        )
        for _ in range(rng.randint(1, 3))
    ]


def expected_gradients(terms, batches):
    """Those of torchrun, and those with every mean over a count taken on the pooled batch."""
    model = make_model()
    x, y = (torch.cat(each) for each in zip(*batches, strict=True))
    of_torchrun, pooled = 0, 0
    for term in terms:
        count = (y >= term.threshold).sum()
        peers = [
            types.SimpleNamespace(index=index, gather=lambda _: y.double(), total=lambda _, count=count: count)
            for index in range(2)
        ]
        average = sum(term(model(own[0]), own[1], peer) for own, peer in zip(batches, peers, strict=True)) / 2
        of_torchrun += average
        # Only the count is pooled. Inside a term, len(y) remains torchrun's local batch size.
        out = model(x) * (len(y) / BATCH if term.value == "over the size" else 1)
        pooled += term(out, y, peers[0]) if term.reduction in COUNTED_REDUCTIONS else average
    return [torch.autograd.grad(loss, model[0].weight, retain_graph=True)[0] for loss in (of_torchrun, pooled)]


@pytest.mark.slow
@pytest.mark.parametrize("job", range(100 if SOAK else 10))
def test_no_gradient_differs_silently(job):
    seeds = range(job * CASES_PER_JOB, (job + 1) * CASES_PER_JOB)

    def dataset(seed):
        return make_dataset(2 * BATCH * NUM_STEPS, seed)

    def script(rank):
        model = rank.wrap(make_model())
        steps = {seed: [] for seed in seeds}
        for seed in seeds:
            for x, y in rank.loader(dataset(seed)):
                model.zero_grad()
                out = model(x)
                rank.backward(sum(term(out, y, rank) for term in draw_loss(seed)))
                steps[seed].append((len(y), model.module[0].weight.grad.clone()))
        return steps

    run = with_hpcps(script)
    balanced = set()
    for seed in seeds:
        terms, data = draw_loss(seed), dataset(seed)
        orders = [list(torch.utils.data.DistributedSampler(data, 2, index)) for index in range(2)]
        for step, (size, gradient) in enumerate(run.results[0][seed]):
            wanted = expected_gradients(terms, [data[order[step * BATCH :][:BATCH]] for order in orders])
            is_right = [torch.allclose(gradient, each, rtol=1e-6, atol=1e-9) for each in wanted]
            assert is_right[0] or (is_right[1] and "weighted by that count" in run.warnings), (seed, step, terms)
            if size != BATCH:
                balanced.add(seed)
    separable = {seed for seed in seeds if all(term.is_separable for term in draw_loss(seed))}
    print(f"\nlosses {len(seeds)} separable {len(separable)} balanced {len(balanced)}")
    assert separable <= balanced, ([draw_loss(seed) for seed in separable - balanced], run.warnings)
