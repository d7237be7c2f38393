"""The environment variables that torchrun would give a worker. Servers have no rank in them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import groupby

__all__ = ["connection_variables", "torchrun_environment"]

_CONNECTION = re.compile(r"PMIX_(?!MCA_|INSTALL_)|PMI_(FD|PORT|ID)$|OMPI_MCA_(ess|orte)")


def connection_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the variables by which MPI finds its launcher.

    A child process of the script that initializes MPI would pose as its parent, and hang. Without them it is a world of
    one, as under torchrun.
    """
    return list(filter(_CONNECTION.match, environ))


def torchrun_environment(
    environ: Mapping[str, str],
    *,
    hosts: Sequence[str],
    worker: int,
    port: int,
    gpus: tuple[int, int] | None = None,
    address: str = "",
) -> dict[str, str]:
    """Return the variables to set, including those of the launcher that would count the servers.

    Args:
        environ: the current environment, with what ``hpcps launch`` knows of restarts and torchrun's flags.
        hosts: the host of each worker.
        worker: the index of this one.
        port: a free port on the first worker's host.
        gpus: the index of this worker's GPU, and how many it sees; None without one.
        address: the user's address of the first worker's host; empty: its name.
    """
    nodes = list(dict.fromkeys(hosts))
    host = hosts[worker]
    local_rank = hosts[:worker].count(host)
    if gpus is not None and gpus[1] < hosts.count(host):  # scripts use LOCAL_RANK as the index of their GPU
        local_rank = gpus[0]
    restarts = [environ.get(name, "") for name in ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT")]
    values = {
        "RANK": worker,
        "WORLD_SIZE": len(hosts),
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": hosts.count(host),
        "GROUP_RANK": nodes.index(host),
        "GROUP_WORLD_SIZE": len(nodes),
        "ROLE_RANK": worker,
        "ROLE_WORLD_SIZE": len(hosts),
        "ROLE_NAME": environ.get("ROLE_NAME", "default"),
        "MASTER_ADDR": address or (hosts[0] if len(nodes) > 1 else "127.0.0.1"),
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": environ.get("TORCHELASTIC_RUN_ID") or environ.get("SLURM_JOB_ID", "none"),
        "TORCHELASTIC_RESTART_COUNT": sum(int(count) for count in restarts if count.isdecimal()),
        "TORCHELASTIC_MAX_RESTARTS": environ.get("TORCHELASTIC_MAX_RESTARTS", 0),
    }
    runs = [(count, len(list(equal))) for count, equal in groupby(map(hosts.count, nodes))]
    others = {  # by pattern, the variables that scripts for mpirun and srun read
        "(OMPI|MV2)_COMM_WORLD_RANK|PMI_RANK|SLURM_PROCID": worker,
        "(OMPI|MV2)_COMM_WORLD_SIZE|PMI_SIZE|SLURM_(NTASKS|NPROCS|STEP_NUM_TASKS)": len(hosts),
        "(OMPI|MV2)_COMM_WORLD_LOCAL_RANK|MPI_LOCALRANKID|SLURM_LOCALID": local_rank,
        "(OMPI|MV2)_COMM_WORLD_LOCAL_SIZE|MPI_LOCALNRANKS|SLURM_NTASKS_PER_NODE": hosts.count(host),
        "SLURM_NODEID": nodes.index(host),
        "SLURM_(NNODES|(JOB|STEP)_NUM_NODES)": len(nodes),
        "SLURM_(JOB_|STEP_)?NODELIST": ",".join(nodes),  # scripts take the first for the host of rank 0
        "SLURM_(STEP_)?TASKS_PER_NODE": ",".join(f"{count}(x{n})" if n > 1 else str(count) for count, n in runs),
        "SLURM_GTIDS": ",".join(str(index) for index, each in enumerate(hosts) if each == host),
    }
    values |= {name: value for pattern, value in others.items() for name in environ if re.fullmatch(pattern, name)}
    return {name: str(value) for name, value in values.items()}
