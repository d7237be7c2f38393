"""What Slurm says of the job that this process is in: its components, their tasks, and how it comes back.

Facts are taken from the mapping given and from Slurm's own commands. An ordinary job is one component.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

from hpcps.errors import LaunchError
from hpcps.launch.environment import in_slurm_step, output_of

__all__ = [
    "Component",
    "check_step",
    "component_of",
    "components",
    "is_requeued",
    "job_of",
    "put_back",
    "seconds_left",
    "settings_of",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Component:
    """A part of an allocation with nodes of its own kind.

    Args:
        num_tasks: ranks that it is for; one a node where nothing was said.
        cpus_per_task: as the user asked; 0: nothing was said.
    """

    num_tasks: int
    cpus_per_task: int = 0


def components(environ: Mapping[str, str]) -> tuple[Component, ...]:
    """The parts of this allocation, in Slurm's order; none outside of Slurm."""
    if not environ.get("SLURM_JOB_ID"):
        return ()
    size = _number(environ, "SLURM_HET_SIZE")
    return tuple(
        Component(
            num_tasks=_number(environ, f"SLURM_NTASKS{suffix}") or _number(environ, f"SLURM_JOB_NUM_NODES{suffix}"),
            cpus_per_task=_number(environ, f"SLURM_CPUS_PER_TASK{suffix}"),
        )
        for suffix in ([f"_HET_GROUP_{index}" for index in range(size)] if size > 1 else [""])
    )


def is_requeued(environ: Mapping[str, str]) -> bool:
    """True in a job that Slurm has started before."""
    return environ.get("SLURM_RESTART_COUNT", "0") != "0"


def job_of(environ: Mapping[str, str]) -> str:
    """The job's name for Slurm's commands: by its number alone a task of an array would mean all of them."""
    array = environ.get("SLURM_ARRAY_JOB_ID", "")
    return f"{array}_{environ.get('SLURM_ARRAY_TASK_ID', '')}" if array else environ.get("SLURM_JOB_ID", "")


def settings_of(environ: Mapping[str, str]) -> dict[str, int]:
    """What a heterogeneous job says by its shape: the ranks of its first component serve."""
    parts = components(environ)
    return {"server_num": parts[0].num_tasks} if len(parts) > 1 else {}


def component_of(environ: Mapping[str, str]) -> int:
    """Number of the component that this rank runs in; 0 in a step that does not span all of them."""
    ends = list(accumulate(part.num_tasks for part in components(environ)))
    if len(ends) < 2 or not in_slurm_step(environ) or _number(environ, "SLURM_STEP_NUM_TASKS") != ends[-1]:
        return 0
    rank = _number(environ, "SLURM_PROCID")
    return sum(rank >= end for end in ends)


def check_step(environ: Mapping[str, str]) -> None:
    """See that a rank of a heterogeneous job was started together with those of the other components.

    Raises:
        LaunchError: srun started one component, as it does unless told.
    """
    need = sum(part.num_tasks for part in components(environ))
    got = _number(environ, "SLURM_STEP_NUM_TASKS")
    size = _number(environ, "SLURM_HET_SIZE")
    if in_slurm_step(environ) and size > 1 and got < need:
        groups = ",".join(map(str, range(size)))
        raise LaunchError(
            f"cannot train with {got} of the {need} tasks of Slurm job {environ['SLURM_JOB_ID']}: srun started one of"
            f" its {size} components, need one MPI world of all; write srun --het-group={groups} ..., or hpcps launch",
            op="launch",
        )


def put_back(environ: Mapping[str, str], run: Callable[[Sequence[str]], str] = output_of) -> str:
    """Put this job back into Slurm's queue; returns why it could not be, empty where all went well.

    A job that somebody cancelled stays so.

    Args:
        environ: the environment.
        run: gives the text that a command prints.
    """
    job = job_of(environ)
    if not job:
        return "this is no Slurm job"
    found = re.search(r"\bJobState=(\w+)", run(["scontrol", "show", "job", job]))
    if found is None or found[1] != "RUNNING":
        ended = f"Slurm has ended it ({found[1]}) and starts it again if that was a requeue" if found else ""
        return ended or "scontrol says nothing of it"
    return run(["scontrol", "requeue", job]).strip()


def seconds_left(environ: Mapping[str, str], run: Callable[[Sequence[str]], str] = output_of) -> float:
    """Seconds until Slurm ends the job; 0 where there is none, or it has no end.

    Args:
        environ: the environment.
        run: gives the text that a command prints.
    """
    job = job_of(environ)
    text = run(["squeue", "-h", "-j", job, "-o", "%L"]).strip() if job else ""
    found = re.fullmatch(r"(?:(?:(\d+)-)?(\d+):)?(\d+):(\d+)", text)
    if found is None:
        return 0.0
    days, hours, minutes, seconds = (int(part or 0) for part in found.groups())
    return float(((days * 24 + hours) * 60 + minutes) * 60 + seconds)


def _number(environ: Mapping[str, str], name: str) -> int:
    text = environ.get(name, "")
    return int(text) if text.isascii() and text.isdigit() else 0
