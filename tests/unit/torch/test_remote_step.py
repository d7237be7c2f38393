"""With the optimizer on a server of another host, a script sees the values that it would in one process."""

from __future__ import annotations

import copy

import pytest
import torch
from parameter_habits import CPU_HABITS, HABITS, MODEL, POINTS, run, train
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CommConfig, RunConfig


@pytest.mark.parametrize("name", [*HABITS, *CPU_HABITS])
def test_the_script_sees_the_new_values_and_its_writes_count(name):
    habit = (HABITS | CPU_HABITS)[name]
    torch.testing.assert_close(run(habit), [train(None, habit)] * 2)


def set_rate(model, optimizer, step):
    optimizer.param_groups[0]["lr"] = 0.2 / (1 + step)


def halve_gradients(model, optimizer, step):
    for param in model.parameters() if step >= 3 else ():
        param.grad.data.mul_(0.5)


@pytest.mark.parametrize(
    ("before_step", "gradients"), [(set_rate, "replicated"), (set_rate, "sharded"), (halve_gradients, "replicated")]
)
def test_changes_between_backward_and_step_count(before_step, gradients):
    hosts = {0: 0, 1: 1, 2: 1, 3: 2}
    found = run(HABITS["nothing"], before_step=before_step, gradients=gradients, num_workers=3, hosts=hosts)
    torch.testing.assert_close(found, [train(None, HABITS["nothing"], before_step=before_step)] * 3)


def run_script(script, num_workers=2, **settings):
    config = RunConfig(optimizer_on="servers", comm=CommConfig(shard_bytes=1024), **settings)
    if not num_workers:
        with ht.init(optimizer_on="servers") as job:
            return [script(job)]
    return run_ranks(script, num_workers=num_workers, config=config).results


@pytest.mark.parametrize("num_workers", [0, 2])
def test_parameters_keep_their_memory_and_format(num_workers):
    first = nn.Conv2d(4, 30, 2).to(memory_format=torch.channels_last), nn.Conv2d(30, 2, 1)

    def script(job):
        model = copy.deepcopy(nn.Sequential(*first))
        places = [(param.data_ptr(), param.stride()) for param in model.parameters()]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
        for _ in range(3):
            optimizer.zero_grad()
            model(POINTS.view(-1, 4, 2, 2)).square().mean().backward()
            optimizer.step()
            model[0].weight.data.clamp_(-0.2, 0.2)
        assert [(param.data_ptr(), param.stride()) for param in model.parameters()] == places
        return model.state_dict()

    torch.testing.assert_close(run_script(script, num_workers)[-1], script(None))


@pytest.mark.parametrize("num_workers", [0, 2])
def test_an_edit_of_a_narrow_parameter_keeps_the_exact_values_of_the_others(num_workers):
    def script(job):
        model = nn.ParameterList([torch.ones(4), torch.ones(4)]).bfloat16()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=2**-11), model, job)
        for step in range(16):  # each update alone is lost in rounding
            optimizer.zero_grad()
            (model[0].sum() + model[1].sum()).backward()
            optimizer.step()
            model[0].data.fill_(step)
        return model[0].tolist(), model[1].tolist()

    assert run_script(script, num_workers)[-1] == ([15] * 4, [1 - 2**-7] * 4)


@pytest.mark.parametrize(("mode", "step"), [("sync", -1), ("sync", 4), ("async", -1)])
@pytest.mark.parametrize("loader", [0, 1])
def test_the_weights_of_the_first_worker_win(mode, step, loader):
    zeros = {name: torch.zeros_like(each) for name, each in MODEL.state_dict().items()}

    def script(job):
        model = copy.deepcopy(MODEL)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0), model, job)
        if step < 0 and job.worker_index == loader:
            model.load_state_dict(zeros)
        for number, x in enumerate(ht.DistributedLoader(POINTS, 6, job)):
            if number == step and job.worker_index == loader:
                model.load_state_dict(zeros)
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        job.finish()
        return model.state_dict()

    torch.testing.assert_close(run_script(script, sync_mode=mode), [MODEL.state_dict() if loader else zeros] * 2)
