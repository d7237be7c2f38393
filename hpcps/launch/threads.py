"""Chooses the thread count of a rank from its CPU affinity. It sets nothing.

A rank that is bound to its own cores uses all of them; ranks with overlapping affinity divide the cores.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hpcps.core.units import counted

__all__ = ["ThreadCount", "binding_warning", "choose_threads", "given_threads"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadCount:
    """The ``number`` of threads of one rank, at least 1, and the ``reason`` for it."""

    number: int
    reason: str


def given_threads(environ: Mapping[str, str]) -> int:
    """The value of OMP_NUM_THREADS; 0 if unset or invalid."""
    first = environ.get("OMP_NUM_THREADS", "").split(",")[0].strip()
    return int(first) if first.isascii() and first.isdigit() else 0


def choose_threads(
    environ: Mapping[str, str], *, num_cores: int, cpus: Sequence[int], others: Sequence[Sequence[int]]
) -> ThreadCount:
    """The threads of a rank: OMP_NUM_THREADS if set, else its cores divided by the ranks that may run on them.

    Args:
        environ: the environment.
        num_cores: cores (not hardware threads) that this rank may run on.
        cpus: its CPU affinity.
        others: the CPU affinity of each other rank on the host.
    """
    given = given_threads(environ)
    if given:
        return ThreadCount(number=given, reason=f"OMP_NUM_THREADS={environ['OMP_NUM_THREADS']}")
    mine = set(cpus)
    num_ranks = 1 + sum(not mine.isdisjoint(each) for each in others)
    sharing = "not shared" if num_ranks == 1 else f"shared by {num_ranks} ranks"
    return ThreadCount(number=max(1, num_cores // num_ranks), reason=f"{counted(num_cores, 'core')}, {sharing}")


def binding_warning(environ: Mapping[str, str], *, ranks: Sequence[Sequence[int]], num_cpus: int) -> str:
    """A warning, with its remedy, if CPU binding confines the ranks of a host to too few CPUs; else empty.

    Args:
        environ: the environment.
        ranks: the CPU affinity of each rank on the host.
        num_cpus: number of CPUs of the host.
    """
    cpus = {cpu for own in ranks for cpu in own}
    if len(cpus) < min(len(ranks), num_cpus):
        return (
            f"{len(ranks)} ranks may run on {len(cpus)} of {num_cpus} CPUs: start them with mpirun --bind-to none,"
            " or srun --cpu-bind=none"
        )
    is_bare = "SLURM_STEP_ID" in environ and "SLURM_CPUS_PER_TASK" not in environ
    if is_bare and len(cpus) < num_cpus and (max(map(len, ranks)) == 1 or len(cpus) <= len(ranks)):
        return f"each rank has one of {num_cpus} CPUs, which is srun's default: add --cpus-per-task"
    return ""
