"""Lists the nodes of the enclosing Slurm job, each with its tasks and GPUs.

Slurm's variables give the GPUs of one node only, so those of all nodes come from ``scontrol``.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hpcps.core.hostlist import expand_hosts
from hpcps.launch.environment import output_of
from hpcps.launch.slurm import components

__all__ = ["Node", "job_nodes", "order_warning"]

_NODE_LINE = re.compile(r"^\s+Nodes=(\S+) CPU_IDs=.* GRES=(\S*)", re.MULTILINE)
_GPUS = re.compile(r"(?:^|,)gpu(?::[^:,(]+)??(?::|\(CNT:)(\d+)(?=[(),]|$)")
"""Matches ``gpu:2(IDX:0-1)``, ``gpu:a100:4(IDX:0-3)`` and ``gpu:a100(CNT:4)``."""
_PER_TASK = re.compile(r"\bTresPerTask=\S*gpu\S*?[:=](\d+)(?=[,\s]|$)")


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


def order_warning(nodes: Sequence[Node]) -> str:
    """Warn of components whose nodes are not in the order of their names; empty if they are."""

    def key(node: Node) -> str:
        return re.sub(r"\d+", lambda digits: digits[0].zfill(20), node.name)

    for first, second in itertools.pairwise(nodes):
        if first.component != second.component and key(first) > key(second):
            return (
                f"{first.name} is in an earlier component than {second.name}, which the PMIx plugin of Slurm 22.05 may"
                " confuse; if it cannot establish a connection, order the components by the names of their nodes"
            )
    return ""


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
