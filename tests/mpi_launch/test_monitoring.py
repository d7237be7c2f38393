"""Monitoring of real jobs: the live line, top, traces with clock offsets, and the probe."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from launching import ROOT, RunMpi
from terminal import terminal

from hpcps.cli.main import main
from hpcps.telemetry.profile import read_profile
from hpcps.telemetry.reader import read_run

HPCPS = [sys.executable, "-m", "hpcps"]
OFFSET_CLOCKS = """
import os, time

rising, rank = time.monotonic, int(os.environ.get("PMIX_RANK", os.environ.get("PMI_RANK", 0)))
time.monotonic = lambda: rising() + 1000.0 * rank  # as on hosts that were started at other times
"""
SCRIPT = """
import os, sys
import torch, hpcps, hpcps.torch as ht

torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(1200, 8))
with hpcps.init(log={"progress_s": 0.2}) as job:
    if job.is_first:
        print(os.getpid(), file=open(os.path.join(job.loop.config.log.dir or "hpcps-run", "pid"), "w"), flush=True)
    model = torch.nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    job.checkpoint(os.environ.get("SAVES_TO", ""), every=5)
    loader = ht.DistributedLoader(data, 120, job)
    for epoch in job.epochs(int(sys.argv[1])):
        for (inputs,) in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        if job.is_first:
            sys.stderr.write(f"the script's line {epoch}\\n")
        if job.any(os.path.exists("enough")):
            break
    job.log(last=7)
    open("model.pt", "w").close()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        ("launch", "-n3", "--emulate-speeds=12:3"),
        ("run", "--emulate-speeds=6"),
        ("launch", "-n1", "--emulate-speeds=6"),
        ("launch", "-n3", "--emulate-speeds=12:3", "--optimizer-on=servers"),
    ],
)
def test_a_job_in_a_terminal_is_monitored_and_traced(
    start: tuple[str, ...], run_mpi: RunMpi, capsys: pytest.CaptureFixture[str]
) -> None:
    folder, num_ranks = run_mpi.folder / "hpcps-run", 3 if "-n3" in start else 1
    run_mpi.script((ROOT / "tests/quick/sitecustomize.py").read_text() + OFFSET_CLOCKS, "sitecustomize.py")
    words = ["env", f"PYTHONPATH={run_mpi.folder}", *HPCPS, *start, "--trace-at=5", run_mpi.script(SCRIPT), "10000"]
    with terminal(words, run_mpi.folder) as job:
        job.wait(lambda: re.match(r"░+ 0% .*ETA .*; (\d+% lost|balanced|the opt)", job.rows[-1]))
        assert "samples/s" not in "".join(job.rows[:-1]), "there is one line"
        assert main(["top", str(folder)]) == 0
        assert capsys.readouterr().out.startswith("hpcps-run: running for ")
        tracing = ThreadPoolExecutor().submit(main, ["trace", str(folder)])
        job.wait(tracing.done)
        assert tracing.result() == 0
        said = re.match(
            rf"request-1: .* on {num_ranks} of {num_ranks} ranks, .* within (.*) ms", capsys.readouterr().out
        )
        assert said is not None
        check_order(folder / "trace.json", error_us=2e3 * (float(said[1]) + 0.1))
        os.kill(int((folder / "pid").read_text()), signal.SIGUSR2)
        job.wait(lambda: "request-2" in {part.trace for part in read_run(folder).traces})
        (run_mpi.folder / "enough").touch()
        assert job.finish() == 0
    own = [int(row.split()[-1]) for row in job.rows if re.fullmatch(r"the script's line \d+", row)]
    assert own == list(range(own[0], own[-1] + 1)), "none is lost or written over"
    assert "░" not in job.text and job.text.count("hpcps: epoch ") == 1, job.text
    assert job.screen.margins in (None, (0, 23)), "all rows scroll again"
    run = read_run(folder)
    assert run.is_finished and {part.trace for part in run.traces} == {"step-5", "request-1", "request-2"}
    assert run.progress[-1].num_samples == 1200 * (own[-1] + 1) and run.progress[-1].logged == {"last": 7}


def check_order(path: Path, *, error_us: float) -> None:
    """In each step of each worker the optimizer steps after the compute, and before the end."""
    slices = [each for each in json.loads(path.read_text())["traceEvents"] if each["ph"] == "X"]
    steps, computes, applies = (
        [each for each in slices if each["cat"] == kind] for kind in ("step", "compute", "apply")
    )
    assert len(steps) in (12, 24)
    for step, compute in zip(steps, computes, strict=True):
        since_us, until_us = compute["ts"] + compute["dur"] - error_us, step["ts"] + step["dur"] + error_us
        assert any(since_us <= each["ts"] <= until_us for each in applies)


@pytest.mark.slow
def test_a_probe_measures_saves_nothing_else_and_gives_a_prior(
    run_mpi: RunMpi, capsys: pytest.CaptureFixture[str]
) -> None:
    script = run_mpi.script(SCRIPT)
    flags = ["-n3", "--emulate-speeds=3:1", "--sync-mode=async", "--log-dir=real", "--set=partition.caps=110:0"]
    job = run_mpi.finish(*run_mpi.start([*HPCPS, "probe", *flags, script, "10000"], {"SAVES_TO": "saved"}))
    assert job.rc == 0 and job.output.count("times the throughput of equal batch sizes (S*)") == 1, job.output
    assert {path.name for path in run_mpi.folder.iterdir()} == {"script.py", "output.txt", "hpcps-probe"}
    path = run_mpi.folder / "hpcps-probe" / "profile.json"
    profile = read_profile(path)
    server, fast, slow = (each.speed for each in profile.ranks)
    assert server is None and fast is not None and slow is not None
    assert fast.share + slow.share == 120 and fast.share > slow.share and fast.error_frac > 0
    assert (fast.max_samples, profile.model_bytes) == (110, 36) and 60 <= fast.held_samples <= 110
    assert all(each.peak_bytes > 50e6 and each.free_bytes for each in profile.ranks)
    assert main(["launch", "-n3", "--dry-run", f"--capacity-prior={path}", script]) == 0
    assert f" --capacity-prior={fast.samples_per_s / slow.samples_per_s:.3g}:1 " in capsys.readouterr().out
    for source in (path, path.parent):
        assert main(["plan", str(source), "--json"]) == 0
        forecast = json.loads(capsys.readouterr().out)
        assert (forecast["global_batch"], forecast["model_bytes"]) == (120, 36)
        assert 110 >= forecast["batch_sizes"][0] > forecast["batch_sizes"][1]
    path.write_text("{}")
    assert main(["run", f"--capacity-prior={path}", script]) == 2
    assert "need one that hpcps probe saved" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "epochs", "said"),
    [
        (SCRIPT, 2, "speeds were not known after 20 steps, need 42 batches"),
        (
            SCRIPT.replace("ht.DistributedLoader(data, 120, job)", "[data[:9]]"),
            10000,
            "steps without a DistributedLoader",
        ),
        ("", 0, "it started no job"),
    ],
    ids=["short", "no loader", "no job"],
)
def test_a_script_that_cannot_be_probed_is_reported(script: str, epochs: int, said: str, run_mpi: RunMpi) -> None:
    job = run_mpi.finish(*run_mpi.start([*HPCPS, "probe", run_mpi.script(script), str(epochs)]))
    assert job.rc == 1 and said in job.output and "Traceback" not in job.output, job.output
