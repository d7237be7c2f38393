"""Runs a generated script under ``hpcps launch --ddp`` and under torchrun, as a user does, and reads what they leave.

With ``HPCPS_TEST_ORACLES=FOLDER``, torchrun's results are kept there by the script's text, and are used again.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from launching import REFERENCE_RUN, ROOT, STARTUP, RunMpi, clean_environment
from preloaded_torchrun import torchrun
from script_choices import Choices
from script_source import source

__all__ = ["SCRIPT", "Result", "Run", "run_both"]

Result = dict[str, Any]

SCRIPT = "train.py"
_TIMEOUT_S = 280
"""For a job that shares two cores with its oracle and another test."""
_MOCK_PLUGIN = str(ROOT / "tests" / "device" / "plugin")
_VARIABLES = {"GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}


@dataclass(frozen=True, slots=True)
class Run:
    """A job of hpcps: the result of each rank of the script, and the output of all ranks."""

    results: list[Result]
    output: str


def run_both(choices: Choices, folder: Path) -> tuple[Run, list[Result]]:
    """Return the job of hpcps, and torchrun's result on each rank. A crash or a hang is an `AssertionError`."""
    with _oracle(choices, folder / "torchrun") as oracle:
        return _under_hpcps(choices, folder / "hpcps"), oracle()


def _under_hpcps(choices: Choices, folder: Path) -> Run:
    words = ["hpcps", "launch", "--ddp", f"--worker-num={choices.num_workers}"]
    # The given speeds hold for the whole run, so that the load of the host decides nothing.
    words += [f"--capacity-prior={':'.join(map(str, choices.speeds))}"]
    words += ["--set=capacity.rebalance=off", "--set=capacity.warmup_steps=1000"]
    with _started(words, choices, source(choices), folder) as finish:
        return Run(finish(), (folder / "output.txt").read_text())


@contextlib.contextmanager
def _oracle(choices: Choices, folder: Path) -> Iterator[Callable[[], list[Result]]]:
    text = source(choices)
    key = hashlib.sha256(f"{torch.__version__} {choices.num_workers} {text}".encode()).hexdigest()[:16]
    kept = Path(cache, key) if (cache := os.environ.get("HPCPS_TEST_ORACLES")) else None
    if kept is not None and kept.exists():
        yield lambda: _results(choices, kept)
        return
    flags = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={choices.num_workers}"]
    if choices.device == "mock":  # torch loads its plugin when it is imported
        started = _started(["torch.distributed.run", *flags, REFERENCE_RUN], choices, text, folder)
    else:
        started = _forked(flags, choices, text, folder)
    with started as finish:
        yield finish
    if kept is not None:
        shutil.copytree(folder, kept)


@contextlib.contextmanager
def _started(launcher: list[str], choices: Choices, text: str, folder: Path) -> Iterator[Callable[[], list[Result]]]:
    """Start a script, and yield a function that waits for its results."""
    folder.mkdir(parents=True)
    runner = RunMpi(folder)
    runner.script(text, SCRIPT)
    search = [STARTUP, _MOCK_PLUGIN if choices.device == "mock" else "", os.environ.get("PYTHONPATH", "")]
    variables = {**_VARIABLES, "PYTHONPATH": os.pathsep.join(filter(None, search)), "STANDIN_DELAY_US": "0"}
    started = runner.start([sys.executable, "-m", *launcher, SCRIPT], variables)

    def finish() -> list[Result]:
        job = runner.finish(*started, timeout_s=_TIMEOUT_S)
        assert job.rc == 0, f"{launcher[0]} ended with code {job.rc} in {folder}:\n{job.output[-6000:]}"
        return _results(choices, folder)

    try:
        yield finish
    finally:
        runner.end()
        started[0].wait()


@contextlib.contextmanager
def _forked(flags: list[str], choices: Choices, text: str, folder: Path) -> Iterator[Callable[[], list[Result]]]:
    """Like `_started`, for torchrun with preloaded libraries."""
    folder.mkdir(parents=True)
    runner = RunMpi(folder)
    with torchrun([*flags, runner.script(text, SCRIPT)], folder, clean_environment(**_VARIABLES)) as wait:

        def finish() -> list[Result]:
            code = wait(_TIMEOUT_S)
            assert code == 0, f"torchrun ended with code {code} in {folder}:\n{runner.output()[-6000:]}"
            return _results(choices, folder)

        yield finish


def _results(choices: Choices, folder: Path) -> list[Result]:
    return [torch.load(folder / f"result-{rank}.pt", weights_only=True) for rank in range(choices.num_workers)]
