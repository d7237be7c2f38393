"""Gives a Slurm step all CPUs and GPUs of its nodes, whatever its number of tasks.

A step inherits the job's requests per task, so a server beside one worker per GPU would ask for a GPU too many.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

__all__ = ["gpu_flag", "inherited_requests"]

_REQUESTS = re.compile(
    r"SLURM_(GPUS|GPUS_PER_(TASK|NODE|SOCKET)|(CPUS|MEM)_PER_GPU|NTASKS_PER_(NODE|GPU|SOCKET|CORE)|(GPU|TRES)_BIND"
    r"|TRES_PER_TASK|NO_KILL)(_(HET|PACK)_GROUP_\d+)?"
)


def inherited_requests(environ: Mapping[str, str]) -> tuple[str, ...]:
    """The variables of a job that srun would take as requests of its step."""
    return tuple(sorted(filter(_REQUESTS.fullmatch, environ)))


def gpu_flag(gpus: Sequence[int]) -> str:
    """The flag of srun that asks for so many GPUs on each node."""
    return f"--gpus-per-node={gpus[0]}" if len(set(gpus)) == 1 else f"--gpus={sum(gpus)}"
