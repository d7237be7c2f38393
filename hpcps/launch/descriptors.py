"""Counts the file descriptors that a rank needs, and raises its limit. The usual 1,024 end near 500 ranks."""

from __future__ import annotations

import contextlib
import resource

__all__ = ["descriptors_needed", "limit_problem", "raise_limit"]

BASE = 128
"""Libraries, devices, logs, event loops and the script's own files."""
PER_LOCAL_RANK = 8
"""The pipe and the first shared segments of another rank on the host."""
SPARE = 1 << 16
"""Asked for beyond the count, for what depends on the model and the data: two per buffer above 16 MiB."""


def descriptors_needed(*, world_size: int, num_local: int, is_first_server: bool, uses_sockets: bool) -> int:
    """Return the descriptors that a rank needs at least.

    Args:
        world_size: ranks of the job.
        num_local: ranks on this rank's host.
        is_first_server: the rank may run the supervisor, with a connection to every rank.
        uses_sockets: MPI runs over TCP, and may connect this rank to any on another host.
    """
    sockets = (world_size if is_first_server else 0) + (world_size - num_local if uses_sockets else 0)
    return BASE + PER_LOCAL_RANK * num_local + sockets


def raise_limit(needed: int) -> int:
    """Raise this process's soft limit to ``needed`` and `SPARE` more, as far as the hard one allows; return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = needed + SPARE if hard == resource.RLIM_INFINITY else min(hard, needed + SPARE)
    if soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # a sandbox may forbid it
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def limit_problem(needed: int, limit: int, *, rank: int, host: str) -> str:
    """Return why the job cannot start with this limit; empty if it can."""
    if limit >= needed:
        return ""
    return (
        f"cannot start: rank {rank} on {host} may open {limit} files, need {needed} for its connections; raise the hard"
        f" limit to {needed} or more: ulimit -n, and under Slurm also PropagateResourceLimits or slurmd's LimitNOFILE"
    )
