"""Run a script that changes its weights, with local steps, as a native script or a DDP script."""

from __future__ import annotations

import copy
from functools import partial

import torch
from ddp_ranks import flat, make_dataset, make_model, with_hpcps
from ranks import run_ranks
from torch import nn
from torch.nn.functional import cross_entropy

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve

NUM_STEPS = 24
DILOCO = {"outer_lr": 0.7, "outer_momentum": 0.9}
SETTINGS = {
    "sync_mode": "hybrid",
    "sync_group_size": 2,
    "local_steps": 4,
    "merge": DILOCO,
    "capacity": {"prior": [3, 3, 1, 1], "rebalance": False, "warmup_steps": 1000},
    "comm": {"shard_bytes": 1024, "reduce": "servers"},
}
EVEN = {"heterogeneous": False, "capacity": {}}


class Script:
    """What ``after_step(script, number)`` works on. It returns True to leave the loop."""

    def __init__(self, index, dtype, make_optimizer=None):
        self.index = index
        self.dtype = dtype
        self.model = make_model(nn.Identity()).to(dtype)
        self.model.frozen = nn.Parameter(torch.zeros(4, 12, dtype=dtype), requires_grad=False)
        self.params = [param for param in self.model.parameters() if param.requires_grad]
        self.initial = copy.deepcopy(self.model.state_dict())
        self.optimizer = (make_optimizer or partial(torch.optim.SGD, lr=0.1))(self.params)
        self.history = []
        self.skips = False

    def values(self):
        return torch.cat([param.detach().flatten() for param in self.params])

    def train(self, model, batches, after_step, backward=torch.Tensor.backward):
        for number, (x, y) in enumerate(batches, 1):
            self.optimizer.zero_grad()
            backward(cross_entropy(model(x.to(self.dtype)), y))
            self.history.append(self.values())
            if not self.skips:
                self.optimizer.step()
            if after_step(self, number):
                break


def native(after_step, *, dtype=torch.float64, folder=None, faults=None, num_workers=4, kind=Script, **changes):
    def worker(job):
        script = kind(job.worker_index, dtype)
        script.job = job
        script.optimizer = ht.DistributedOptimizer(script.optimizer, script.model, job)
        loader = ht.DistributedLoader(make_dataset(32 * NUM_STEPS), 32, job, shuffle=False)
        if folder:
            job.checkpoint(str(folder), every=11, keep=100)
        for _ in job.epochs(1):
            script.train(script.model, loader, after_step)
        return script

    config = resolve([nested_layer("test", SETTINGS | changes)]).config
    num_servers = 2 if faults else 1
    return run_ranks(worker, num_workers=num_workers, num_servers=num_servers, config=config, faults=faults).results


def ddp_script(rank, after_step, dtype=torch.float64, make_optimizer=None, kind=Script):
    script = kind(rank.index, dtype, make_optimizer and partial(make_optimizer, rank=rank))
    script.rank = rank
    script.train(rank.wrap(script.model), rank.loader(make_dataset(32 * NUM_STEPS)), after_step, rank.backward)
    rank.group.barrier().wait()
    return script


def ddp(after_step, *, dtype=torch.float64, make_optimizer=None, num_workers=4, kind=Script, **changes):
    script = partial(ddp_script, after_step=after_step, dtype=dtype, make_optimizer=make_optimizer, kind=kind)
    return with_hpcps(script, num_workers, **SETTINGS | changes).results


def final(scripts):
    assert all(torch.equal(flat(each.model), flat(scripts[0].model)) for each in scripts)
    return scripts[0].values()
