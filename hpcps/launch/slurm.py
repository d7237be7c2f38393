"""Queries the enclosing Slurm job (components, nodes, tasks, remaining time), and requeues it.

The facts come from the given environment and from Slurm's commands. An ordinary job has one component.
A ``run`` argument runs a command and returns its output.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

from hpcps.core.endpoints import expand_hosts
from hpcps.errors import LaunchError
from hpcps.launch.environment import in_slurm_step, integer_in, output_of

__all__ = [
    "Component",
    "Node",
    "check_step",
    "component_of",
    "components",
    "gpu_flag",
    "has_cpus_per_gpu",
    "inherited_requests",
    "is_requeued",
    "job_hosts",
    "job_id",
    "job_nodes",
    "requeue",
    "seconds_left",
    "settings_of",
]

_REQUESTS = re.compile(
    r"SLURM_(GPUS|GPUS_PER_(TASK|NODE|SOCKET)|(CPUS|MEM)_PER_GPU|NTASKS_PER_(NODE|GPU|SOCKET|CORE)|(GPU|TRES)_BIND"
    r"|TRES_PER_TASK|NO_KILL)(_(HET|PACK)_GROUP_\d+)?"
)

_NODE_LINE = re.compile(r"^\s+Nodes=(\S+) CPU_IDs=.* GRES=(\S*)", re.MULTILINE)
_GPUS = re.compile(r"(?:^|,)gpu(?::[^:,(]+)??(?::|\(CNT:)(\d+)(?=[(),]|$)")
"""Matches ``gpu:2(IDX:0-1)``, ``gpu:a100:4(IDX:0-3)`` and ``gpu:a100(CNT:4)``."""
_PER_TASK = re.compile(r"\bTresPerTask=\S*gpu\S*?[:=](\d+)(?=[,\s]|$)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Component:
    """One component of a Slurm allocation.

    Args:
        num_tasks: its number of ranks; one per node if the user gave none.
        cpus_per_task: CPUs per task, as the user requested; 0 if not given.
    """

    num_tasks: int
    cpus_per_task: int = 0


def components(environ: Mapping[str, str]) -> tuple[Component, ...]:
    """The components of this allocation, in Slurm's order; empty outside Slurm."""
    if not environ.get("SLURM_JOB_ID"):
        return ()
    size = _number(environ, "SLURM_HET_SIZE")
    suffixes = [f"_HET_GROUP_{index}" for index in range(size)] if size > 1 else [""]
    return tuple(
        Component(
            num_tasks=_number(environ, f"SLURM_NTASKS{suffix}") or _number(environ, f"SLURM_JOB_NUM_NODES{suffix}"),
            cpus_per_task=_number(environ, f"SLURM_CPUS_PER_TASK{suffix}"),
        )
        for suffix in suffixes
    )


def is_requeued(environ: Mapping[str, str]) -> bool:
    """True in a job that Slurm has started before."""
    return environ.get("SLURM_RESTART_COUNT", "0") != "0"


def job_id(environ: Mapping[str, str]) -> str:
    """The job id for Slurm's commands. An array task needs its index, because the bare id means the whole array."""
    array = environ.get("SLURM_ARRAY_JOB_ID", "")
    return f"{array}_{environ.get('SLURM_ARRAY_TASK_ID', '')}" if array else environ.get("SLURM_JOB_ID", "")


def job_hosts(environ: Mapping[str, str]) -> list[str]:
    """The nodes of this allocation; none outside Slurm."""
    nodes = environ.get("SLURM_JOB_NODELIST", "") if environ.get("SLURM_JOB_ID") else ""
    return list(expand_hosts([nodes])) if nodes else []


def settings_of(environ: Mapping[str, str]) -> dict[str, int]:
    """The settings that a heterogeneous job implies: the ranks of its first component are the servers.

    That does not hold if they have GPUs, which only ``scontrol`` or the ranks themselves know.
    """
    parts = components(environ)
    return {"server_num": parts[0].num_tasks} if len(parts) > 1 else {}


def component_of(environ: Mapping[str, str]) -> int:
    """Index of this rank's component; 0 in a step that does not span all components."""
    ends = list(accumulate(part.num_tasks for part in components(environ)))
    if len(ends) < 2 or not in_slurm_step(environ) or _number(environ, "SLURM_STEP_NUM_TASKS") != ends[-1]:
        return 0
    rank = _number(environ, "SLURM_PROCID")
    return sum(rank >= end for end in ends)


def check_step(environ: Mapping[str, str]) -> None:
    """Check that srun started all components of a heterogeneous job together.

    Raises:
        LaunchError: srun started only one component, which is its default.
    """
    need = sum(part.num_tasks for part in components(environ))
    got = _number(environ, "SLURM_STEP_NUM_TASKS")
    size = _number(environ, "SLURM_HET_SIZE")
    if in_slurm_step(environ) and size > 1 and got < need:
        groups = ",".join(map(str, range(size)))
        raise LaunchError(
            f"cannot train with {got} of the {need} tasks of Slurm job {environ['SLURM_JOB_ID']}: srun started one of"
            f" its {size} components, need one MPI world of all; write srun --het-group={groups} ..., or hpcps launch"
        )


def inherited_requests(environ: Mapping[str, str]) -> tuple[str, ...]:
    """The variables of a job that srun would take as requests of its step.

    A step inherits the job's requests per task, so a server beside one worker per GPU would ask for a GPU too many.
    """
    return tuple(sorted(filter(_REQUESTS.fullmatch, environ)))


def gpu_flag(gpus: Sequence[int]) -> str:
    """The flag of srun that asks for so many GPUs on each node, whatever the step's number of tasks."""
    return f"--gpus-per-node={gpus[0]}" if len(set(gpus)) == 1 else f"--gpus={sum(gpus)}"


def requeue(environ: Mapping[str, str], run: Callable[[Sequence[str]], str] = output_of) -> str:
    """Requeue this job unless it was cancelled. Returns the reason for a failure, or an empty string."""
    job = job_id(environ)
    if not job:
        return "this is not a Slurm job"
    found = re.search(r"\bJobState=(\w+)", run(["scontrol", "show", "job", job]))
    if found is None or found[1] != "RUNNING":
        ended = f"Slurm has ended it ({found[1]}), and restarts it only if that was a requeue" if found else ""
        return ended or "scontrol does not know the job"
    return run(["scontrol", "requeue", job]).strip()


def seconds_left(environ: Mapping[str, str], run: Callable[[Sequence[str]], str] = output_of) -> float:
    """Seconds until Slurm's time limit; 0 outside Slurm or without a limit.

    squeue prints one line for each component of a heterogeneous job, and the earliest limit counts.
    """
    job = job_id(environ)
    text = run(["squeue", "-h", "-j", job, "-o", "%L"]) if job else ""
    found = re.findall(r"^ *(?:(?:(\d+)-)?(\d+):)?(\d+):(\d+) *$", text, re.MULTILINE)
    times = ([int(part or 0) for part in parts] for parts in found)
    limits_s = [((days * 24 + hours) * 60 + minutes) * 60 + seconds for days, hours, minutes, seconds in times]
    return float(min(limits_s, default=0))


def has_cpus_per_gpu(run: Callable[[Sequence[str]], str] = output_of) -> bool:
    """True if the site, or one of its partitions, has a default number of CPUs per GPU."""
    return any("DefCpuPerGPU=" in run(["scontrol", "show", what]) for what in ("config", "partition"))


def _number(environ: Mapping[str, str], name: str) -> int:
    return integer_in(environ, name) or 0


# Lists the nodes of the enclosing Slurm job, each with its tasks and GPUs.
#
# Slurm's variables give the GPUs of one node only, so those of all nodes come from ``scontrol``.


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """One node of a Slurm job.

    Args:
        name: Slurm's name for it.
        component: its component in a heterogeneous job.
        num_tasks: the job's tasks on it; 1 if the user gave no count.
        num_gpus: the job's GPUs on it.
        gpus_per_task: GPUs per task, as the user requested; 0 if not given.
    """

    name: str
    component: int = 0
    num_tasks: int = 1
    num_gpus: int = 0
    gpus_per_task: int = 0


def job_nodes(environ: Mapping[str, str], run: Callable[[Sequence[str]], str] = output_of) -> tuple[Node, ...]:
    """The nodes of this job in the order of their tasks; none outside Slurm. ``run`` returns a command's output."""
    num_parts = len(components(environ))
    if not num_parts or "SLURM_JOB_CPUS_PER_NODE" not in environ:
        return ()
    records = re.split(
        r"^(?=JobId=)", run(["scontrol", "--details", "show", "job", environ["SLURM_JOB_ID"]]), flags=re.M
    )
    nodes = []
    for index in range(num_parts):
        suffix = f"_HET_GROUP_{index}" if num_parts > 1 else ""
        # The id of a job array's last task also lists the other tasks.
        record = next(
            (each for each in records if each.startswith(f"JobId={environ.get(f'SLURM_JOB_ID{suffix}')} ")), ""
        )
        gpus = _gpus_by_node(record)
        per_task = _PER_TASK.search(record)
        names = expand_hosts([environ.get(f"SLURM_JOB_NODELIST{suffix}", "")])
        nodes += [
            Node(
                name=name,
                component=index,
                num_tasks=num_tasks,
                num_gpus=gpus.get(name, 0),
                gpus_per_task=int(per_task[1]) if per_task else 0,
            )
            for name, num_tasks in zip(names, _tasks_per_node(environ, suffix, len(names)), strict=True)
        ]
    return tuple(nodes)


def _gpus_by_node(record: str) -> dict[str, int]:
    return {
        name: sum(map(int, _GPUS.findall(resources)))
        for names, resources in _NODE_LINE.findall(record)
        for name in expand_hosts([names])
    }


def _tasks_per_node(environ: Mapping[str, str], suffix: str, num_nodes: int) -> list[int]:
    """Read a list such as ``4(x2),1``. If the user gave no count of tasks, Slurm lists the CPUs there."""
    found = re.findall(r"(\d+)(?:\(x(\d+)\))?", environ.get(f"SLURM_TASKS_PER_NODE{suffix}", ""))
    counts = [int(count) for count, times in found for _ in range(int(times or 1))]
    is_given = f"SLURM_NTASKS{suffix}" in environ or f"SLURM_NTASKS_PER_NODE{suffix}" in environ
    return counts if is_given and len(counts) == num_nodes else [1] * num_nodes
