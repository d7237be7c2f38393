"""Settings and training scripts for the tests of local steps."""

from __future__ import annotations

import torch
from faults import Faults
from ranks import seeded
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve

BATCH = 12
SIZES = (4, 4, 2, 2)
AT_ONCE = {"max_delay_frac": 0}
FAULTS = Faults(seed=1, delay_s=0.002, drop_frac=0.2, repeat_frac=0.3)


def settings(**changes):
    """Two groups of two workers from the first batch on, with 8 and 4 samples."""
    known = {
        "sync_mode": "hybrid",
        "sync_group_size": 2,
        "local_steps": 4,
        "capacity": {"prior": list(SIZES), "rebalance": False, "warmup_steps": 1000},
        "comm": {"shard_bytes": 1024},
    }
    given = {name: value for name, value in (known | changes).items() if value is not None}
    return resolve([nested_layer("test", given)]).config


def make_data(num_samples):
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(num_samples, 6, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, torch.randint(3, (num_samples,), generator=generator))


def make_model():
    with seeded(0):
        return nn.Sequential(nn.Linear(6, 40), nn.Tanh(), nn.Linear(40, 3)).double()


def flat(model):
    return parameters_to_vector(model.parameters()).detach().clone()


def sgd(params):
    return torch.optim.SGD(params, lr=0.1)


def adam(params):
    return torch.optim.AdamW(params, lr=0.01)


def step(model, optimizer, x, y, loss=nn.functional.cross_entropy):
    optimizer.zero_grad()
    loss(model(x), y).backward()
    optimizer.step()


def train(job, data, make_optimizer=sgd, *, epochs=2, each_step=lambda job: None, folder="", **options):
    model = make_model()
    optimizer = ht.DistributedOptimizer(make_optimizer(model.parameters()), model, job)
    loader = ht.DistributedLoader(data, BATCH, job, shuffle=False)
    if folder:
        job.checkpoint(str(folder), every=12, keep=100)
    for _ in job.epochs(epochs):
        for x, y in loader:
            step(model, optimizer, x, y, **options)
            each_step(job)
    return flat(model)


def groupings(outcome):
    return [[len(group) for group in event["groups"]] for event in outcome.of_event("grouping")]


def assert_all(outcome, expected, tolerance=1e-12):
    for params in outcome.results:
        assert torch.equal(params, outcome.results[0])
    torch.testing.assert_close(outcome.results[0], expected, rtol=0, atol=tolerance)
