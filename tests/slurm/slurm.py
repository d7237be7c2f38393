"""Slurm as its users see it, inside the lab of lab.sh: submit a job, ask for its state."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from launching import ROOT, RunMpi, processes

__all__ = ["Slurm", "start_node"]

_ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "PREEMPTED"}


@dataclass
class Slurm:
    """Runs commands on the login node; ``run`` knows what they started."""

    run: RunMpi
    marks: dict[str, str] = field(default_factory=dict)
    """By number of a batch job."""

    def call(self, *words: str, timeout_s: float = 60.0) -> tuple[int, str]:
        """Run a command to its end; returns its code and what it printed."""
        job = self.run.finish(*self.run.start(words, _environment()), timeout_s=timeout_s)
        return job.rc, job.output

    def submit(self, *words: str) -> str:
        """Submit a batch job; returns its number."""
        child, mark = self.run.start(["sbatch", "--parsable", *words], _environment())
        assert child.wait(20) == 0, self.run.output()
        number = self.run.output().strip()
        self.marks[number] = mark
        return number

    def facts(self, job: str) -> Mapping[str, str]:
        """What Slurm says of a job, of the first component where it has several."""
        text = subprocess.run(["scontrol", "-o", "show", "job", job], capture_output=True, text=True, check=True).stdout
        return dict(re.findall(r"(\w+)=(\S*)", text.splitlines()[0]))

    def wait(self, job: str, *, limit_s: float = 90.0) -> str:
        """Wait until a job has ended; returns its last state."""
        return self._until(job, lambda facts: facts["JobState"] in _ENDED, limit_s)

    def wait_for_start(self, job: str, *, number: int, limit_s: float = 90.0) -> None:
        """Wait until a job has been started for so many times."""
        self._until(job, lambda facts: int(facts["Restarts"]) >= number - 1, limit_s)

    def _until(self, job: str, is_true: Callable[[Mapping[str, str]], bool], limit_s: float) -> str:
        end_s = time.monotonic() + limit_s
        while not is_true(facts := self.facts(job)):
            assert time.monotonic() < end_s, f"job {job} is {facts['JobState']} after {limit_s} s:\n{self.output(job)}"
            time.sleep(0.2)
        return facts["JobState"]

    def output(self, job: str) -> str:
        """What the job printed."""
        path = self.run.folder / f"slurm-{job}.out"
        return path.read_text() if path.exists() else ""

    def end(self) -> None:
        """Cancel what is left of the jobs."""
        if self.marks:
            subprocess.run(["scancel", *self.marks], check=False)
        self.run.end()

    def leaves_nothing(self, job: str) -> bool:
        """True once no process of the job is there any more, on any node."""
        end_s = time.monotonic() + 10
        while (left := processes(self.marks[job])) and time.monotonic() < end_s:
            time.sleep(0.1)
        assert not left
        return True


def _environment() -> dict[str, str]:
    """Jobs start in their own folder, and find Slurm."""
    return {name: os.environ[name] for name in ("SLURM_CONF",)}


def start_node(node: str) -> None:
    """Start Slurm's daemon on a node that was lost."""
    subprocess.run([ROOT / "tests" / "net" / "agent.sh", node, "slurmd", "-N", node], check=True)
