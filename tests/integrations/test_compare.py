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
layers = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Dropout(), nn.Linear(8, 1))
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
    assert re.search(r"step times: \d.*\n.* servers' queue length: .*\n.* gain over equal batches: \d", text), text


@pytest.mark.slow
def test_compare_stops_an_accumulating_script_after_the_same_batches(run_mpi):
    text = HEAD + (
        "import contextlib\n"
        "model = nn.parallel.DistributedDataParallel(nn.Linear(4, 3))\n"
        "for step, (x, y) in enumerate(loader, 1):\n"
        "    assert step < 56\n"
        "    with model.no_sync() if step % 4 else contextlib.nullcontext():\n"
        "        nn.functional.cross_entropy(model(x), x.argmax(1), ignore_index=3).backward()\n"
    )
    # the warm-up would balance unequal workers within these steps
    output = compare(run_mpi, "--emulate-speeds=1:1", "--batches=32", run_mpi.script(text))
    assert "2 with unequal work" in output and output.endswith("\nverdict: agrees\n"), output


TOKEN_MEAN = """
import time
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 3))
for x, y in loader:
    nn.functional.cross_entropy(model({inputs}), x.argmax(1), ignore_index=3).backward()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("inputs", "verdict"), [("x", "agrees"), ("x + time.time_ns() % 997 / 997", "DIFFERS")])
def test_a_token_mean_is_checked_against_ddp(run_mpi, inputs, verdict):
    output = compare(run_mpi, "--batches=16", run_mpi.script(HEAD + TOKEN_MEAN.format(inputs=inputs)))
    assert f"gradient: {verdict}" in output and "4 with unequal work" in output, output


@pytest.mark.slow
def test_compare_does_not_agree_for_a_model_that_mixes_its_rows(run_mpi):
    model = "class Centered(nn.Linear):\n    def forward(self, x):\n        return super().forward(x - x.mean(0))\n"
    script = run_mpi.script(HEAD + model + "layers = Centered(4, 1)" + LOOP.format(line="", loss=MSE))
    output = compare(run_mpi, "--batches=16", script)
    assert "hpcps does not speed this up" in output and "gradient: not checked" in output, output
    assert "agrees" not in output, output
    assert output.endswith("\nverdict: NOT confirmed: no work moved in the compared steps\n"), output


@pytest.mark.slow
def test_the_loss_setting_has_no_effect_on_a_ddp_script(run_mpi):
    script = run_mpi.script(HEAD + LOOP.format(line="", loss="(out - y).square().sum()"))
    output = compare(run_mpi, "--loss=mean", "--batches=12", script)
    assert output.endswith("\nverdict: agrees\n"), output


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
    assert f"gradient: {verdict}" in output and "4 with unequal work" in output, output
    assert "replicas: equal on the 2 workers" in output


@pytest.mark.slow
def test_compare_finds_replicas_that_differ(run_mpi):
    """They begin to differ after the compared steps, because the test of the module would keep the rows in place."""
    line = "layers[1].weight.data.add_(0.01 * dist.get_rank() * (next(steps) > 10))"
    output = compare(
        run_mpi, "--batches=16", run_mpi.script(HEAD + "steps = iter(range(999))" + STEP.format(line=line, casts=False))
    )
    assert "replicas: DIFFER" in output and output.endswith("NOT confirmed: the replicas differ\n"), output


@pytest.mark.slow
def test_compare_says_if_no_work_moved(run_mpi):
    script = run_mpi.script(HEAD + "loader = [data[:1]] * 99" + LOOP.format(line="", loss=MSE))
    output = compare(run_mpi, "--batches=12", script)
    assert "because no work moved" in output and "agrees" not in output, output


@pytest.mark.slow
@pytest.mark.parametrize("size", [8, 32])
def test_batch_norm_keeps_16_rows_in_the_timed_steps(run_mpi, size):
    head = HEAD.replace("LayerNorm", "BatchNorm1d").replace("data, 8,", f"data, {size},")
    head = head.replace("2000", "4000")  # the timed steps must end before the short last batch
    check = f"""
def check(layer, args):
    trains = layer.training and torch.is_grad_enabled()  # the workers also compare a few rows, which leaves no trace
    assert not trains or len(args[0]) >= min(16, {size}), len(args[0])
layers[1].register_forward_hook(lambda layer, args, _: check(layer, args))
"""
    script = run_mpi.script(head + check + LOOP.format(line="model.train()", loss=MSE))
    output = compare(run_mpi, "--capacity-prior=3:1", "--batches=36", script)
    assert output.endswith("\nverdict: agrees\n"), output
    assert size < 16 or re.search(r"^hpcps +[\d.,]+  48:16$", output, re.MULTILINE), output


PADDED = """
def collate(samples):
    return nn.utils.rnn.pad_sequence(samples, batch_first=True)
texts = [torch.randint(1, 30, (int(length),)) for length in torch.randint(3, 40, (560,))]
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Embedding(30, 8), nn.Linear(8, 1)))
for tokens in DataLoader(texts, {size}, sampler=DistributedSampler(texts), collate_fn=collate):
    nn.functional.cross_entropy(model(tokens).squeeze(-1), tokens.argmax(1)).backward()
"""


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 4])
def test_rows_of_small_padded_batches_move_in_the_compared_steps(run_mpi, size):
    output = compare(run_mpi, "--batches=24", run_mpi.script(HEAD + PADDED.format(size=size)))
    assert output.endswith("\nverdict: agrees\n"), output
