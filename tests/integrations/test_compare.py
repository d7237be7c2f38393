"""``hpcps compare`` from the command line."""

import re
import sys

import pytest
from launching import ROOT

from hpcps.cli.main import main

SPEEDS = ("--emulate-speeds=3:1", "--emulate-sample-s=0.003")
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


def compare(run_mpi, *words):
    command = [sys.executable, "-m", "hpcps", "compare", "--worker-num=2", *SPEEDS, *words]
    job = run_mpi.finish(*run_mpi.start(command), timeout_s=240)
    assert job.rc == 0, job.output
    return job.output


@pytest.mark.slow
def test_compare_reports_both_runs_and_stops_the_script(run_mpi, capsys):
    output = compare(
        run_mpi, "--capacity-prior=3:1", "--batches=12", run_mpi.script(HEAD + LOOP.format(line="", loss=MSE))
    )
    assert re.search(r"^torch DDP +[\d.,]+  8:8\nhpcps +[\d.,]+  12:4$", output, re.MULTILINE), output
    assert "gain: " in output and "limit: " in output and "gradient: agrees" in output
    assert "replicas: equal" in output and output.endswith("\nverdict: agrees\n"), output
    assert "the script has ended" not in output
    assert main(["report", str(run_mpi.folder / "hpcps-compare" / "hpcps")]) == 0
    text = capsys.readouterr().out
    assert "it is the script's own" in text
    assert re.search(r"step times: \d.*\nservers' queue length: .*\ngain over equal batches: \d", text), text


@pytest.mark.slow
def test_compare_stops_an_accumulating_script_after_the_same_batches_and_explains_a_token_mean(run_mpi):
    text = HEAD + (
        "import contextlib\n"
        "model = nn.parallel.DistributedDataParallel(nn.Linear(4, 3))\n"
        "for step, (x, y) in enumerate(loader, 1):\n"
        "    assert step < 40\n"
        "    with model.no_sync() if step % 4 else contextlib.nullcontext():\n"
        "        nn.functional.cross_entropy(model(x), x.argmax(1), ignore_index=3).backward()\n"
    )
    # the warm-up would balance unequal workers within these steps
    output = compare(run_mpi, "--emulate-speeds=1:1", "--batches=16", run_mpi.script(text))
    assert "gradient: agrees" in output and "the reference is the mean over all tokens" in output, output
    assert "raise --batches" in output


TOKEN_MEAN = """
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 3))
for x, y in loader:
    nn.functional.cross_entropy(model({inputs}), x.argmax(1), ignore_index=3).backward()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("inputs", "verdict"), [("x", "agrees"), ("x + torch.randn_like(x)", "DIFFERS")])
def test_a_token_mean_is_checked_against_the_pooled_gradient(run_mpi, inputs, verdict):
    output = compare(run_mpi, "--batches=16", run_mpi.script(HEAD + TOKEN_MEAN.format(inputs=inputs)))
    assert "running equal batches, weighted by their counts" in output, output
    assert f"gradient: {verdict}" in output and "4 with unequal batch sizes" in output, output


@pytest.mark.slow
def test_compare_says_that_a_statistic_of_the_batch_keeps_the_batches_even(run_mpi):
    output = compare(run_mpi, "--batches=16", run_mpi.script(HEAD + TOKEN_MEAN.format(inputs="x - x.mean(0)")))
    assert "uses a statistic of the local batch" in output and "gradient: not checked" in output, output
    assert "agrees" not in output, output
    assert output.endswith("\nverdict: NOT confirmed: hpcps kept equal batch sizes; see the warning\n"), output


@pytest.mark.slow
def test_compare_finds_a_wrong_weight(run_mpi):
    script = run_mpi.script(HEAD + LOOP.format(line="", loss="(out - y).square().sum()"))
    output = compare(run_mpi, "--loss=mean", "--batches=12", script)
    assert "gradient: DIFFERS" in output and "--loss is NOT confirmed: the gradients differ" in output, output


OPAQUE_MEAN = f"torch.utils.checkpoint.checkpoint(lambda out: {MSE}, out, use_reentrant=True)"


@pytest.mark.slow
def test_compare_prints_the_launch_command_of_a_right_loss_setting(run_mpi):
    script = run_mpi.script(HEAD + "import torch.utils.checkpoint" + LOOP.format(line="", loss=OPAQUE_MEAN))
    output = compare(run_mpi, "--loss=mean", "--batches=12", script)
    assert re.search(rf"is confirmed; run:\n  hpcps launch .*--loss=mean .*--ddp=on {re.escape(script)}$", output, re.M)


@pytest.mark.slow
def test_compare_prints_none_for_a_center_that_is_divided_by_the_local_size(run_mpi):
    line = "total = out.detach().sum(0); dist.all_reduce(total); out = out - center"
    line += "; center = 0.999 * center + 0.001 * total / (len(out) * dist.get_world_size())"
    script = run_mpi.script(HEAD + "center = torch.zeros(1)" + LOOP.format(line=line, loss=MSE))
    output = compare(run_mpi, "--loss=mean", "--batches=16", script)
    assert "follows the local batch size" in output and "--loss is NOT confirmed" in output, output


@pytest.mark.slow
@pytest.mark.parametrize(("name", "baseline"), [("digits", "equal batches, MPI allreduce"), ("with_ddp", "torch DDP")])
def test_compare_takes_scripts_for_hpcps(run_mpi, name, baseline):
    output = compare(run_mpi, "--batches=12", str(ROOT / "examples" / f"{name}.py"))
    assert f"\n{baseline}  " in output and "gradient: agrees" in output, output
    assert "replicas: equal" in output and output.endswith("\nverdict: agrees\n"), output


STEP = """
import copy
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
loader = DataLoader(data, 8, sampler=loader.sampler, num_workers=1)
for x, y in loader:
    optimizer.zero_grad()
    {line}
    with torch.autocast("cpu", enabled={casts}):
        loss = nn.functional.mse_loss(model(x).float(), y)
    loss.backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("casts", "verdict"), [(False, "agrees ("), (True, "agrees within the rounding of 16-bit")])
def test_rounding_does_not_grow_over_the_compared_steps(run_mpi, casts, verdict):
    output = compare(run_mpi, run_mpi.script(HEAD + STEP.format(line="copy.deepcopy(layers)", casts=casts)))
    assert f"gradient: {verdict}" in output and "4 with unequal batch sizes" in output, output
    assert "replicas: equal on the 2 workers" in output


@pytest.mark.slow
def test_compare_finds_replicas_that_differ(run_mpi):
    line = "layers[1].weight.data.add_(0.01 * len(x))"  # an ordinary run samples only the first and the last parameter
    output = compare(run_mpi, "--batches=16", run_mpi.script(HEAD + STEP.format(line=line, casts=False)))
    assert "replicas: DIFFER" in output and output.endswith("NOT confirmed: the replicas differ\n"), output


@pytest.mark.slow
def test_compare_ends_like_an_ordinary_run_if_the_learning_rate_follows_the_batch_size(run_mpi):
    line = "optimizer.param_groups[0]['lr'] = 0.01 * len(x)"
    script = run_mpi.script(HEAD + STEP.format(line=line, casts=False))
    command = [sys.executable, "-m", "hpcps", "compare", "--worker-num=2", *SPEEDS, "--batches=16", script]
    job = run_mpi.finish(*run_mpi.start(command), timeout_s=240)
    assert job.rc != 0 and "the workers' parameters drift apart" in job.output, job.output


@pytest.mark.slow
def test_compare_says_if_no_step_was_uneven(run_mpi):
    script = run_mpi.script(HEAD + "loader = [data[:8]] * 99" + LOOP.format(line="", loss=MSE))
    output = compare(run_mpi, "--batches=12", script)
    assert "because no work moved" in output and "agrees" not in output, output
