"""Three days of training through the launcher, with a killed worker on the second and a new feature on the third."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from daily_jobs import ckpt
from launching import RunMpi
from safetensors.torch import load_file

pytestmark = pytest.mark.slow

NUM_SAMPLES = 6000
SCRIPT = """
import os, shutil, signal, sys, time
from pathlib import Path
import torch
from torch import nn
import hpcps.torch as ht

day, *features = sys.argv[1:]
with ht.init() as job:
    tables = {name: ht.ServerEmbedding(None, 8, std=0.01, admit_after=2, expire_after=10) for name in features}
    model = nn.ModuleDict({**tables, "top": nn.Linear(8 * len(tables), 1), "uses": ht.ServerEmbedding(None, 1, std=0)})
    *params, uses = model.parameters()
    plain = torch.optim.Adagrad(params, lr=0.1), torch.optim.SGD([uses], lr=200)  # each use adds 1 to a sample's row
    optimizers = [ht.DistributedOptimizer(each, model, job) for each in plain]
    clicks = ht.FileDataset(f"clicks/{day}", {"click": "label", "sample": "int"} | dict.fromkeys(features, "hash"))
    loader = ht.DistributedLoader(clicks, 200, job, rows=lambda batch: {tables[name]: batch[name] for name in tables})
    job.checkpoint(f"runs/{day}", every=10, keep=1)
    for _ in job.epochs(1):
        for batch in loader:
            if (day, job.worker_index, loader.batch_index) == ("1", 1, 15) and Path("runs/0").exists():
                while not Path("runs/1/step-00000010").exists():  # the servers write it in the background
                    time.sleep(0.01)
                shutil.rmtree("runs/0")
                os.kill(os.getpid(), signal.SIGKILL)
            logits = model.top(torch.cat([tables[name](batch[name]) for name in tables], 1)).squeeze(1)
            loss = nn.functional.binary_cross_entropy_with_logits(logits, batch["click"])
            (loss - model.uses(batch["sample"]).mean()).backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
"""
DAYS = [
    (2, "script.py 0 user item"),
    (3, "--start-from runs/0 --restarts 1 script.py 1 user item"),
    (3, "--start-from runs/1 --server-num 2 script.py 2 shop item user"),
]


def write_clicks(day: int) -> None:
    Path(f"clicks/{day}").mkdir(parents=True)
    samples = range(day * NUM_SAMPLES, (day + 1) * NUM_SAMPLES)
    lines = [f"{each % 2},{each},u{500 * day + each * 7 % 997},i{each % 50},s{each % 9}\n" for each in samples]
    for part, some in enumerate((lines[:700], lines[700:4100], lines[4100:])):
        Path(f"clicks/{day}/{part}.csv").write_text("".join(["click,sample,user,item,shop\n", *some]))


def test_three_days(run_mpi: RunMpi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(run_mpi.folder)
    run_mpi.script(SCRIPT)
    chain: list[str] = []
    said = []
    for day, (num_ranks, words) in enumerate(DAYS):
        write_clicks(day)
        job = run_mpi.launch(num_ranks, *words.split(), timeout_s=120)
        assert job.rc == 0, job.output
        said.append(job.output)
        assert ckpt("export", f"runs/{day}", f"{day}.safetensors", *(["--since", *chain] if chain else [])) == 0
        chain.append(f"{day}.safetensors")
    assert said[1].count("starting from") == said[1].count("after 10 global batches") == 1, said[1]
    assert "new: table 'shop' of width 8, top.weight [1, 24]" in said[2]

    assert ckpt("export", "runs/2", "full.safetensors") == 0
    assert ckpt("apply", *chain, "--out", "applied.safetensors") == 0
    assert Path("applied.safetensors").read_bytes() == Path("full.safetensors").read_bytes()
    torch.testing.assert_close(load_file("full.safetensors")["uses.rows"], torch.ones(3 * NUM_SAMPLES, 1))
    last = load_file(chain[-1])
    assert last["uses.changed_ids"].tolist() == list(range(2 * NUM_SAMPLES, 3 * NUM_SAMPLES))
    assert len(last["user.evicted_ids"]) and len(last["shop.ids"]) == 9


def test_a_new_stream_in_a_finished_directory_fails_the_launch(run_mpi: RunMpi) -> None:
    script = """
import torch
import hpcps.torch as ht

with ht.init() as job:
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, job)
    loader = ht.DistributedLoader(set(range({0}, {0} + 20)), 10, job)
    for _ in job.epochs(1):
        for batch in loader:
            model(batch[:, None].float()).mean().backward()
            optimizer.step()
"""
    first, second = (run_mpi.launch(3, "--checkpoint-dir", "run", run_mpi.script(script.format(day))) for day in (0, 1))
    assert first.rc == 0, first.output
    assert second.rc != 0 and "--start-from" in second.output, second.output
