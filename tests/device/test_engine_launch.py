"""The progress engine carries the chunks of a device, in a job that the real launcher starts."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

SCRIPT = """
import sys
sys.path.insert(0, sys.argv[1])
import kernels, standin, torch
standin.load()
import hpcps.torch as ht
from hpcps.torch.device import encoder, responses

encoder.find_module = kernels.StandinModule
responses.DeviceResponses.accepts = lambda *_: False  # sums on the device would keep the chunks in Python
with ht.init() as job:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(200, 200), torch.nn.Tanh(), torch.nn.Linear(200, 200)).to("standin")
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
    for x in ht.DistributedLoader(torch.randn(48, 200), 8, job, shuffle=False):
        optimizer.zero_grad()
        model(x.to("standin")).square().mean().backward()
        optimizer.step()
    has_engine = job.loop.client.channel.exchange.member.engine is not None
    torch.save((has_engine, [each.detach().cpu() for each in model.parameters()]), f"{job.worker_index}.pt")
"""
FLAGS = "--worker-num 2 --heterogeneous off --comm-mode messages --compression 0.*=int8 --set compression.where=device"


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
def test_encoded_and_plain_chunks_keep_their_bits(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "hpcps", "launch", *FLAGS.split(), "train.py", str(Path(__file__).parent)]
    found = []
    for native in ("off", "auto"):
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"HPCPS_NATIVE": native}, check=True)
        found += [torch.load(tmp_path / f"{worker}.pt") for worker in range(2)]
    assert [has_engine for has_engine, _ in found] == [False, False, True, True]
    for _, params in found[1:]:
        torch.testing.assert_close(params, found[0][1], rtol=0, atol=0)
