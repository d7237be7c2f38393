"""Start a program with a time limit and read what it found; say whether a figure reaches its bar. Measures nothing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
DATA = Path(os.environ.get("HPCPS_DATA", ROOT.parent / "shared" / "data"))
"""Folder of public data sets that the project does not carry: beside the project, or where HPCPS_DATA says."""
DDP_LAUNCHERS = {
    "torchrun": "torch.distributed.run --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 --local-addr=127.0.0.1"
    " --nproc-per-node=2",
    "hpcps": "hpcps launch --ddp --worker-num=2 --log-dir={out}",
}
"""The arguments of ``python -m`` that start a DDP script on two workers."""
TAIL_LINES = 40
_RESULT = "result "
THREADS = "CPU ms per step and thread:"
Batch = TypeVar("Batch")


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """A measured number with its bar; ``at_most``: smaller is better."""

    name: str
    value: float
    bar: float
    at_most: bool = False

    @property
    def state(self) -> str:
        reached = self.value <= self.bar if self.at_most else self.value >= self.bar
        return "ok" if reached else "SHORT"

    def line(self) -> str:
        """``figure NAME VALUE BAR ok|SHORT``."""
        value = f"{self.value:.0f}" if self.value >= 100 else f"{self.value:.4f}"
        return f"figure {self.name} {value} {self.bar:g} {self.state}"


def launch_words(num_ranks: int, flags: Sequence[str], script: Path, arguments: Sequence[str]) -> list[str]:
    """The command that starts a script on several ranks."""
    words = [sys.executable, "-m", "hpcps", "launch", "-n", str(num_ranks), *flags]
    return [*words, str(script), *arguments]


def run_program(words: Sequence[str], *, name: str, limit_s: float, log: Path | None = None) -> str:
    """Run a program to its end, one thread a process; leave the whole program if it fails.

    Args:
        words: the command.
        name: of the run, for the error.
        limit_s: longest time.
        log: file for what it prints, its last lines are shown if it fails; None: it prints on the terminal.

    Returns: what it printed to ``log``.
    """
    environment = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", **os.environ}
    if log is None:
        problem = _wait(words, environment, limit_s, None)
    else:
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("wb") as sink:
            problem = _wait(words, environment, limit_s, sink)
    text = "" if log is None else log.read_text(errors="replace")
    if problem:
        print("\n".join(text.splitlines()[-TAIL_LINES:]), file=sys.stderr)
        where = f"; all it printed is in {log}" if log is not None else ""
        raise SystemExit(f"cannot finish run {name}: {problem}{where}")
    return text


def write_result(**values: float | list[float]) -> None:
    """Print what a run found, as one line that `read_results` finds again."""
    sys.stdout.write(_RESULT + json.dumps(values) + "\n")
    sys.stdout.flush()


def with_thread_times(batches: Iterable[Batch], *, skipped: int) -> Iterator[Batch]:
    """Yield the batches, then print the CPU time of each busy thread, the main one's first, after the first steps."""

    def used_s() -> dict[int, float]:
        tasks = Path("/proc/self/task").iterdir()
        return {int(task.name): int((task / "schedstat").read_text().split()[0]) / 1e9 for task in tasks}

    began_s: dict[int, float] = {}
    num_steps = 0
    for num_steps, batch in enumerate(batches, 1):
        if num_steps == skipped + 1:
            began_s = used_s()
        yield batch
    if num_steps > skipped:
        times_s = ((now_s - began_s.get(task, 0.0)) / (num_steps - skipped) for task, now_s in sorted(used_s().items()))
        sys.stdout.write(f"{THREADS} {' '.join(f'{1e3 * each:.0f}' for each in times_s if each >= 1e-3)}\n")
        sys.stdout.flush()


def read_results(text: str) -> list[dict[str, Any]]:
    """Every result line in what a program printed, in order."""
    return [json.loads(line[len(_RESULT) :]) for line in text.splitlines() if line.startswith(_RESULT)]


def _wait(words: Sequence[str], environment: dict[str, str], limit_s: float, sink: IO[bytes] | None) -> str:
    """Run to the end; returns what went wrong."""
    errors = None if sink is None else subprocess.STDOUT
    process = subprocess.Popen(words, cwd=ROOT, env=environment, start_new_session=True, stdout=sink, stderr=errors)
    try:
        code = process.wait(timeout=limit_s)
    except BaseException as error:
        _stop(process)
        if not isinstance(error, subprocess.TimeoutExpired):
            raise
        return f"it still ran after {limit_s:.0f} s"
    return "" if code == 0 else f"exit code {code}, need 0"


def _stop(process: subprocess.Popen[bytes]) -> None:
    """End a launcher and what it started; it gets ten seconds to do so itself."""
    os.killpg(process.pid, signal.SIGTERM)
    try:
        process.wait(timeout=10)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
