"""Recommenders through the real launcher: a converted script on real data, local steps, and evaluation on all ranks."""

from __future__ import annotations

import difflib
import json
import os
import re
import sys
from pathlib import Path

import pytest
from launching import ROOT

DATA = Path(os.environ.get("HPCPS_DATA", ROOT.parent / "shared" / "data"))
PLAIN, CONVERTED, RANK = (
    Path(__file__).with_name("clicks") / f"clicks_{name}.py" for name in ("plain", "converted", "rank")
)

SCRIPT = """
import torch
from torchmetrics.classification import BinaryAUROC

metric = BinaryAUROC()  # older than the job
import hpcps.torch as ht

job = ht.init(staleness={"decay": "none"})
torch.manual_seed(0)
ids = torch.randint(100_000, (20 * 1024, 10))
table = ht.ServerEmbedding(100_000, 1, std=0.0)
model = torch.nn.ModuleList([table, torch.nn.ParameterList([torch.zeros(3)])])
optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
loader = ht.DistributedLoader(ids, 1024, job, rows=lambda batch: {table: batch})
for _ in job.epochs(2):
    for batch in loader:
        optimizer.zero_grad()
        (table(batch).sum((1, 2)) + model[1][0].sum()).mean().backward()
        optimizer.step()
expected = -2 * ids.flatten().bincount(minlength=100_000)[:, None] / 1024
torch.testing.assert_close(table.rows(torch.arange(100_000)), expected)
torch.testing.assert_close(model[1][0].data, torch.full((3,), -40.0))

for batch in ht.DistributedLoader(ids, 4096, job, train=False, num_workers=1):
    metric.update(batch[:, 0] % 100 / 100, batch[:, 0] % 2)
assert abs(metric.compute() - ht.roc_auc(ids[:, 0] % 100, ids[:, 0] % 2)) < 1e-6

many = 2**62 + torch.arange(5_000_000)
parts = [many] if job.num_workers == 1 else [[], many[:7], list(many[7:].split(4096))]
assert torch.equal(job.gather(parts[job.worker_index]), many)
print(f"right with {len(job.loop.client.grouping.groups)} groups")
"""


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [3, 1])
def test_tables_with_local_steps_and_evaluation(run_mpi, num_workers):
    pytest.importorskip("torchmetrics")
    flags = "--sync-mode hybrid --local-steps 4 --sync-group-size 1 --checkpoint-dir saved --checkpoint-every 7"
    flags += " --set capacity.prior=2:1:1 --set capacity.rebalance=false --set capacity.warmup_steps=1000"
    script = run_mpi.script(SCRIPT)
    if num_workers == 1:
        job = run_mpi.finish(*run_mpi.start([sys.executable, script]))
    else:
        job = run_mpi.launch(1 + num_workers, *flags.split(), script, timeout_s=120)
    assert job.rc == 0, job.output
    assert job.output.count(f"right with {num_workers} groups") == num_workers


@pytest.mark.slow
@pytest.mark.skipif(not (DATA / "ctr").exists(), reason=f"no public data sets in {DATA}; HPCPS_DATA names their folder")
def test_five_changed_lines_give_the_auc_of_one_process(run_mpi):
    old, new = ([line for line in each.read_text().splitlines() if line.strip()] for each in (PLAIN, CONVERTED))
    blocks = difflib.SequenceMatcher(None, old, new, autojunk=False).get_opcodes()
    assert sum(max(end - begin, stop - start) for kind, begin, end, start, stop in blocks if kind != "equal") == 5

    data = ["env", f"HPCPS_DATA={DATA}", sys.executable]
    alone = run_mpi.finish(*run_mpi.start([*data, str(PLAIN), "din", "1"]), timeout_s=120)
    assert alone.rc == 0, alone.output
    plain = float(re.findall(r"test AUC (\S+)", alone.output)[0])
    assert plain > 0.75

    flags = "-m hpcps launch -n 3 --ddp=off --heterogeneous --server-num=1"
    flags += " --set capacity.prior=3:1 --set capacity.rebalance=false --set capacity.warmup_steps=1000"
    job = run_mpi.finish(*run_mpi.start([*data, *flags.split(), str(RANK), str(CONVERTED), "din", "1"]), timeout_s=120)
    assert job.rc == 0, job.output
    facts = json.loads(re.findall(r"facts (\{.*\})", job.output)[0])
    assert facts == facts | {"rows": "fp32", "dense_codecs": ["none"], "num_groups": 1, "period": 0}
    assert max(facts["samples"]) > 2 * min(facts["samples"])
    assert facts["aucs"] == [pytest.approx(plain, abs=1e-4)] * 2
    assert len(set(facts["aucs"])) == 1
