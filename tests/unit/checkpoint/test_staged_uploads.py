"""Workers that run the optimizer train on while their state is on its way into a checkpoint."""

from functools import partial

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn

import hpcps.torch as ht
from hpcps.checkpoint.staging import ShardStage
from hpcps.core.config import CheckpointConfig, CommConfig, RunConfig

DATA = torch.utils.data.TensorDataset(torch.randn(80, 30, generator=torch.Generator().manual_seed(0)))


def train(job, after_step=lambda job: None):
    with seeded(0):
        model = nn.Sequential(nn.Linear(30, 41), nn.Tanh(), nn.Linear(41, 3))
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(DATA, 8, job)
    job.checkpoint()
    states = {}
    for _ in job.epochs(1):
        for (x,) in loader:
            states[job.num_steps] = [each.detach().clone() for each in model.parameters()]
            states[job.num_steps] += [each["exp_avg"].clone() for each in optimizer.state.values()]
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            after_step(job)
    return states


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "num_servers"), [(1, 1), (2, 2)])
def test_a_late_upload_holds_the_state_of_the_pause(tmp_path, monkeypatch, num_workers, num_servers):
    send, held = ShardStage.send, {}

    def hold(stage):
        if stage.location.count("00000004"):
            held[stage._client.rank] = stage
        else:
            send(stage)

    def after_step(job):
        if job.num_steps == 7:
            send(held[job.rank])

    checkpoint = CheckpointConfig(dir=str(tmp_path), every="4", keep=100)
    config = RunConfig(checkpoint=checkpoint, comm=CommConfig(shard_bytes=1024))
    run = partial(run_ranks, num_workers=num_workers, num_servers=num_servers, config=config)
    with monkeypatch.context() as patches:
        patches.setattr(ShardStage, "send", hold)
        whole = run(partial(train, after_step=after_step)).results[0]
    for later in sorted(tmp_path.glob("step-*"))[1:]:
        later.rename(tmp_path / f"later-{later.name}")
    resumed = run(train).results[0]
    assert min(resumed) == 4
    torch.testing.assert_close(resumed[4], whole[4], rtol=0, atol=0)
