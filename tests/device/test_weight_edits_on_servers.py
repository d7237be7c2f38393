"""Every edit of what the servers hold is found, however small and late, and on whichever device."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.engine.device.devices import accelerator
from hpcps.errors import DataError

DEVICE = "cuda" if torch.cuda.is_available() else "standin"


@pytest.mark.slow
@pytest.mark.parametrize("devices", [("cpu", "cpu"), (DEVICE, DEVICE), ("cpu", DEVICE)], ids="-".join)
@pytest.mark.parametrize("num_workers", [1, 2])
def test_a_late_edit_of_one_element_through_data_takes_effect(devices, num_workers, caplog):
    def train(job):
        # Ranks are threads here. On one device they would share its autograd thread, and block each other.
        index = job.worker_index % accelerator().device_count() if job else 0
        model = nn.ParameterList(torch.zeros(5000, device=torch.device(kind, index)) for kind in devices)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        if job:
            optimizer = ht.DistributedOptimizer(optimizer, model, job)
        for step in range(24):
            optimizer.zero_grad()
            sum(param.sum().cpu() for param in model).backward()
            optimizer.step()
            if step == 20:
                model[1].data[7:8].fill_(100)
        return [param.detach().cpu() for param in model]

    results = run_ranks(train, num_workers=num_workers, config=RunConfig(optimizer_on="servers")).results
    torch.testing.assert_close(results, [train(None)] * num_workers)
    assert "differently on each" not in caplog.text


def test_the_state_of_the_servers_may_move_to_the_device_but_not_change():
    with ht.init(optimizer_on="servers") as job:
        model = torch.nn.Linear(3, 2, bias=False).to(DEVICE)
        optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters()), model, job)
        model.weight.sum().backward()
        optimizer.step()
        entry = optimizer.state[model.weight]
        entry["exp_avg"] = entry["exp_avg"].to(DEVICE)
        with pytest.raises(DataError, match="read-only copy"):
            entry["exp_avg"] = entry["exp_avg"].to(DEVICE) * 2
