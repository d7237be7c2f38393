"""TorchRec's DLRM, converted from the meta device, through the launcher and back into TorchRec."""

from __future__ import annotations

import runpy

import pytest
import safetensors.torch
import torch
from launching import RunMpi

import hpcps.torch as ht
from hpcps.cli.main import main

SCRIPT = """
import torch, torchrec
from torchrec.models.dlrm import DLRM
import hpcps.torch as ht

SIZES = {f"c{at}": (3, 500, 20_000, 100_000)[at % 4] for at in range(26)}
torch.manual_seed(0)
ids = torch.stack([(size * torch.rand(2048) ** 4).long() for size in SIZES.values()], 1)
data = torch.utils.data.TensorDataset(torch.randn(2048, 13), ids, (ids[:, 2] % 2).float())

def make_model(device):
    tables = [torchrec.EmbeddingBagConfig(size, 16, name) for name, size in SIZES.items()]
    return DLRM(torchrec.EmbeddingBagCollection(tables, device=torch.device(device)), 13, [32, 16], [32, 1])

def train(model, optimizer, loader):
    for dense, ids, clicked in loader:
        lengths = torch.ones(ids.numel(), dtype=torch.int32)
        logits = model(dense, torchrec.KeyedJaggedTensor(list(SIZES), ids.t().flatten(), lengths=lengths))
        torch.nn.functional.binary_cross_entropy_with_logits(logits.squeeze(1), clicked).backward()
        optimizer.step()
        optimizer.zero_grad()

if __name__ == "__main__":
    with ht.init() as job:
        model = ht.convert_embeddings(make_model("meta"))
        assert sum(param.numel() for param in model.parameters()) < 100_000
        optimizer = ht.DistributedOptimizer(ht.RowWiseAdagrad(model.parameters(), eps=1e-5), model, job)
        loader = ht.DistributedLoader(data, 256, job, shuffle=False)
        if job.is_first:
            torch.save(model.state_dict(), "first.pt")
        for _ in job.epochs(1):
            train(model, optimizer, loader)
"""


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of TorchRec's imports
def test_the_export_equals_one_process(run_mpi: RunMpi) -> None:
    pytest.importorskip("torchrec")
    folder = run_mpi.folder
    script = run_mpi.script(SCRIPT)
    job = run_mpi.launch(3, "--checkpoint-dir", "saved", script, timeout_s=100)
    assert job.rc == 0, job.output
    assert main(["ckpt", "export", str(folder / "saved"), str(folder / "model.safetensors")]) == 0
    names = runpy.run_path(script)
    expected = names["make_model"]("cpu")
    expected.load_state_dict(torch.load(folder / "first.pt"))
    loader = torch.utils.data.DataLoader(names["data"], 256)
    names["train"](expected, ht.RowWiseAdagrad(expected.parameters(), eps=1e-5), loader)
    exported = names["make_model"]("cpu")
    exported.load_state_dict(safetensors.torch.load_file(folder / "model.safetensors"))
    torch.testing.assert_close(exported.state_dict(), expected.state_dict())
