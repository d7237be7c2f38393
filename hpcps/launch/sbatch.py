"""Generates the batch script of a job that checkpoints, requeues and resumes. Writes no file.

``hpcps launch`` reads the allocation from the environment, so the script does not repeat it.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["JobSpec", "script_of", "has_task_count"]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
    """What a batch job runs, and where.

    Args:
        name: the Slurm job name.
        components: the sbatch flags of each kind of node; with several, the first one runs the servers.
        command: the command that starts hpcps.
        flags: flags for ``hpcps launch``, one word each.
        program: the script or ``-m module``, and its arguments.
    """

    name: str
    components: tuple[tuple[str, ...], ...]
    command: tuple[str, ...]
    flags: tuple[str, ...]
    program: tuple[str, ...]


def script_of(job: JobSpec) -> str:
    """The text of the batch script."""
    lines = ["#!/usr/bin/env bash", f"#SBATCH {shlex.quote(f'--job-name={job.name}')}"]
    for index, component in enumerate(job.components):
        lines += ["#SBATCH hetjob"] if index else []
        lines += [f"#SBATCH {shlex.quote(flag)}" for flag in component]
        lines += [] if index else ["#SBATCH --requeue --open-mode=append"]
    words = shlex.join([*job.command, "launch", "--requeue", *job.flags, *job.program])
    return "\n".join([*lines, f"exec {words}", ""])


def has_task_count(component: Sequence[str]) -> bool:
    """True if the flags give the number of tasks."""
    return any(flag.startswith("--ntasks") for flag in component)
