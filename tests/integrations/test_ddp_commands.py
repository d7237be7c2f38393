"""``--ddp`` from the command line, and what it says about scripts that do not fit."""

import sys

import pytest
from launching import ROOT, STARTUP

from hpcps.cli.main import main
from hpcps.cli.script_kind import Kind, kind_of

EXAMPLE = str(ROOT / "examples" / "for_torchrun.py")
HEAD = """
import torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
dist.init_process_group("gloo")
torch.manual_seed(0)
data = TensorDataset(torch.randn(2000, 4), torch.randn(2000, 1))
loader = DataLoader(data, 8, sampler=DistributedSampler(data))
layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
"""
LOOP = """
model = nn.parallel.DistributedDataParallel(layers)
for step, (x, y) in enumerate(loader):
    out = model(x)
    {line}
    {loss}.backward()
print("the script has ended")
"""
MSE = "nn.functional.mse_loss(out, y)"
LAUNCH_WITH_COMPILER = ["env", f"PYTHONPATH={STARTUP}", sys.executable, "-m", "hpcps", "launch", "-n3"]


@pytest.mark.slow
def test_a_script_for_torchrun_is_told_about_the_flag(run_mpi):
    job = run_mpi.launch(3, EXAMPLE, timeout_s=120)
    assert job.rc and "never joined the job" in job.output and "add --ddp" in job.output


@pytest.mark.slow
def test_a_script_for_hpcps_is_told_to_leave_the_flag_out(run_mpi):
    job = run_mpi.launch(3, "--ddp", str(ROOT / "examples" / "digits.py"), timeout_s=120)
    assert job.rc and "already runs as a DDP script; pass --ddp off" in job.output, job.output


@pytest.mark.slow
def test_fsdp_without_a_loader_runs_and_is_told_that_nothing_is_balanced(run_mpi):
    text = HEAD + (
        "from torch.distributed.fsdp import fully_shard\n"
        "mesh = dist.device_mesh.init_device_mesh('cpu', (2,))\n"
        "fully_shard(layers, mesh=mesh)(data[:8][0]).mean().backward()\n"
    )
    job = run_mpi.launch(3, "--ddp", run_mpi.script(text), timeout_s=120)
    assert job.rc == 0 and "hpcps does not speed this up: the batches do not come from a DataLoader" in job.output


@pytest.mark.slow
def test_a_gather_into_the_loss_is_refused_by_name(run_mpi):
    line = "parts = [torch.ones_like(y), torch.ones_like(y)]; step > 5 and dist.all_gather(parts, y)"
    line += "; y = torch.cat(parts)[dist.get_rank() * len(y) :][: len(y)]"
    job = run_mpi.launch(
        3, "--ddp", "--capacity-prior=3:1", run_mpi.script(HEAD + LOOP.format(line=line, loss=MSE)), timeout_s=120
    )
    assert job.rc and "cannot run torch.distributed.all_gather" in job.output


@pytest.mark.slow
def test_join_lets_ranks_make_different_numbers_of_steps(run_mpi):
    text = HEAD + (
        "model = nn.parallel.DistributedDataParallel(layers)\n"
        "with model.join():\n"
        "    for _, (x, y) in zip(range(5 + 3 * dist.get_rank()), loader):\n"
        "        model(x).mean().backward()\n"
    )
    job = run_mpi.launch(3, "--ddp", run_mpi.script(text), timeout_s=120)
    assert job.rc == 0 and "hpcps does not speed this up: the script uses Join" in job.output


@pytest.mark.slow
@pytest.mark.parametrize("flags", [["--ddp"], []], ids=["unchanged", "adapter"])
def test_a_compiled_model(run_mpi, flags):
    text = HEAD.replace("dist.init", "from hpcps.integrations.ddp import balance, weighted\ndist.init") + (
        "model = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))\n"
        "compiled, plain = torch.compile(model, backend='aot_eager'), nn.Linear(4, 1)\n"
        "plain.load_state_dict(model.module.state_dict())\n"
        "for x, y in balance(loader, compiled):\n"
        "    weighted(nn.functional.mse_loss(compiled(x), y)).backward()\n"
        "(125 * nn.functional.mse_loss(plain(data[:][0]), data[:][1])).backward()\n"
        "torch.testing.assert_close(model.module.weight.grad, plain.weight.grad, rtol=1e-4, atol=1e-4)\n"
    )
    command = [*LAUNCH_WITH_COMPILER, "--set=comm.reduce=servers"]
    job = run_mpi.finish(
        *run_mpi.start([*command, "--capacity-prior=3:1", *flags, run_mpi.script(text)]), timeout_s=240
    )
    assert job.rc == 0 and "balancing the loader" in job.output, job.output


@pytest.mark.parametrize("flags", [["--sync-mode=async"], ["--sync-mode=hybrid", "--local-steps=off"]])
def test_pushing_gradients_is_refused_before_a_launch(capsys, flags):
    assert main(["launch", "--ddp", *flags, "-n3", EXAMPLE]) == 2
    assert "ht.DistributedOptimizer(optimizer, model, job)" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["--ddp", EXAMPLE], [str(ROOT / "examples" / "with_trainer.py")]])
def test_a_slurm_job_leaves_checkpoints_to_the_script(words, monkeypatch, capsys):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert main(["launch", "--requeue", "--show-config", *words]) == 0
    assert "hpcps-checkpoints" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "kind"), [("for_torchrun", Kind.TORCHRUN), ("with_lightning", Kind.ADAPTED), ("digits", Kind.NATIVE)]
)
def test_the_kind_of_a_script(name, kind):
    assert kind_of([str(ROOT / "examples" / f"{name}.py")]) is kind


@pytest.mark.parametrize(("names", "kind"), [("", Kind.TORCHRUN), (", weighted", Kind.ADAPTED)])
def test_micro_batches_alone_leaves_a_script_to_the_patches(tmp_path, names, kind):
    script = tmp_path / "train.py"
    script.write_text(f"from hpcps.integrations.ddp import micro_batches{names}\nDistributedDataParallel(model)\n")
    assert kind_of([str(script)]) is kind


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("import os, torch, hpcps, hpcps.torch as ht", Kind.NATIVE),
        ("import os; import hpcps", Kind.NATIVE),
        ("def main():\n    from hpcps import torch as ht", Kind.NATIVE),
        ("import os, hpcps.integrations.ddp as adapter", Kind.ADAPTED),
        ("from hpcps import (\n    init,\n    integrations,\n)", Kind.ADAPTED),
        ("from hpcps.integrations.ddp import (\n    micro_batches as parts,\n)\ninit_process_group()", Kind.TORCHRUN),
        ('"""\nimport hpcps\n"""\nimport hpcps_tools\ninit_process_group()', Kind.TORCHRUN),
        ("#!/bin/sh\nexec python train.py $1", Kind.UNKNOWN),
    ],
)
def test_any_form_of_import_shows_the_kind_of_a_script(tmp_path, source, kind):
    script = tmp_path / "train.py"
    script.write_text(source)
    assert kind_of([str(script)]) is kind


GRAPHS = """
graphs = []
layer = torch.compile(nn.Linear(4, 1), backend=lambda graph, _: graphs.append(graph) or graph.forward, dynamic=False)
data = torch.utils.data.TensorDataset(torch.randn(4000, 4), torch.randn(4000, 1))
{setup}
for x, y in loader:
    optimizer.zero_grad()
    nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
assert 3 <= len(graphs) <= 4, len(graphs)
"""
COMPILED = {
    "--ddp": HEAD
    + GRAPHS.format(
        setup="model = nn.parallel.DistributedDataParallel(layer)\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.01)\n"
        "loader = DataLoader(data, 16, sampler=DistributedSampler(data))"
    ),
    "--heterogeneous": "import torch, hpcps.torch as ht\nfrom torch import nn\njob = ht.init()\ntorch.manual_seed(0)"
    + GRAPHS.format(
        setup="model, loader = layer, ht.DistributedLoader(data, 32, job)\n"
        "optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)"
    )
    + "job.close()\n",
}


@pytest.mark.slow
@pytest.mark.parametrize("flag", COMPILED)
def test_few_graphs_while_speeds_change(run_mpi, flag):
    command = [*LAUNCH_WITH_COMPILER, flag]
    speeds = ["--emulate-speeds=3:1", "--emulate-sample-s=0.03", "--emulate-script=50:1=9,90:0=45"]
    job = run_mpi.finish(*run_mpi.start([*command, *speeds, run_mpi.script(COMPILED[flag])]), timeout_s=240)
    assert job.rc == 0, job.output


HYBRID = """
import sys
if sys.argv[1] == "trainer":
    import transformers
    class Model(nn.Linear):
        def forward(self, x, labels):
            return {"loss": nn.functional.mse_loss(super().forward(x), labels)}
    model = Model(4, 1)
    options = dict(max_steps=24, per_device_train_batch_size=1, gradient_accumulation_steps=4, learning_rate=0.01)
    args = transformers.TrainingArguments("out", use_cpu=True, report_to=[], save_strategy="no", **options)
    transformers.Trainer(model, args, train_dataset=[{"x": x, "labels": y} for x, y in data]).train()
else:
    model = nn.Linear(4, 1)
    wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for step, (x, y) in enumerate(loader):
        optimizer.zero_grad()
        nn.functional.mse_loss(wrapped(x), y).backward()
        optimizer.step()
        if step == 41:
            break
if dist.get_rank() == 0:
    torch.save(model.state_dict(), "model.pt")
dist.barrier()
print("is the saved model:", torch.equal(model.weight, torch.load("model.pt")["weight"]))
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["plain", pytest.param("trainer", marks=pytest.mark.slow)])
def test_the_first_rank_of_a_script_in_hybrid_mode_saves_the_merged_model(run_mpi, loop):
    flags = ["--ddp", "--sync-mode=hybrid", "--sync-group-size=1", "--capacity-prior=3:1"]
    job = run_mpi.launch(3, *flags, run_mpi.script(HEAD + HYBRID), loop, timeout_s=200)
    assert job.rc == 0 and "8 local steps" in job.output, job.output
    assert job.output.count("is the saved model: True") == 2, job.output
    assert "the groups merge in every step" not in job.output, job.output
