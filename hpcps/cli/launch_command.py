"""Builds the command lines of ``hpcps launch``: that of the job's ranks, and that of one process on one host."""

from __future__ import annotations

import dataclasses
import itertools
import os
import sys
from collections.abc import Mapping, Sequence

from hpcps.cli.options import Request
from hpcps.cli.run import program_words
from hpcps.core.config import RunConfig
from hpcps.core.endpoints import host_of
from hpcps.core.units import counted
from hpcps.errors import ConfigError, LaunchError
from hpcps.launch import environment, mpirun
from hpcps.launch.allocation import Node, order_warning
from hpcps.launch.arguments import protect
from hpcps.launch.layout import Layout
from hpcps.launch.mpirun import Command, HostSlots
from hpcps.launch.slurm import components, inherited_requests

__all__ = [
    "ALLOCATIONS",
    "expected_layout",
    "host_command",
    "job_command",
    "num_ranks_of",
]

ALLOCATIONS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "PE_HOSTFILE")
"""Variables of the schedulers from which a launcher takes its hosts."""

_FORWARD = (
    *("PYTHON", "LD_LIBRARY_PATH", "MPI4PY_", "HPCPS_", "MASTER_ADDR", "OMP_", "MKL_", "OPENBLAS_"),
    *("NCCL_", "GLOO_", "UCX_", "FI_", "RDMAV_", "CUBLAS_", "CUDNN_", "CUDA_LAUNCH_", "CUDA_DEVICE_", "CUPY_"),
    *("TORCH", "PYTORCH_", "TRITON_", "HF_", "TRANSFORMERS_", "TOKENIZERS_", "ACCELERATE_", "WANDB_"),
)
"""How the variables begin that ranks on other hosts need. Over ssh, Open MPI forwards only its own."""


def job_command(request: Request, environ: Mapping[str, str], *, name: str = "run", explains: bool = True) -> Command:
    """The command line that runs an hpcps command on each rank; prints the reasons for its flags if it ``explains``."""
    from hpcps.telemetry.console import RELAY_VARIABLE, is_terminal

    _check_outside_rank(environ)
    relayed = {RELAY_VARIABLE: "1"} if is_terminal() and not request.dry_run else {}
    variables = {**relayed, **request.variables}
    parts = components(environ)
    num_ranks = num_ranks_of(request, environ)
    hosts = _hosts(request, num_ranks)
    launcher = mpirun.find_launcher(environ, kind=request.launcher)
    words, reasons = protect([*request.flags, *program_words(request.program)], launcher_kind=launcher.kind)
    takes_nodes = bool(hosts and request.may_overcommit) and launcher.kind == "srun"
    hidden = inherited_requests(environ) if takes_nodes else ()
    restored = ["env", *(f"{each}={environ[each]}" for each in hidden)] if hidden else []  # scripts may read them
    command = mpirun.build_command(
        launcher,
        num_ranks=num_ranks,
        argv=[*restored, sys.executable, "-m", "hpcps", name, *words],
        as_root=os.geteuid() == 0,
        num_cores=environment.usable_cores(),
        hosts=hosts,
        forward=list(dict.fromkeys([*_forwarded(environ), *variables])),
        parts=parts,
        saves=request.resolved.config.checkpoint.is_on,
        may_overcommit=request.may_overcommit,
        may_span_hosts=not parts and any(each in environ for each in ALLOCATIONS),
        follows_loss=request.follows_loss,
    )
    for reason in (*command.reasons, *reasons) if explains else ():
        print(f"hpcps launch: {reason}", file=sys.stderr)
    if explains and launcher.mpi_type.startswith("pmix") and (warning := order_warning(request.nodes)):
        print(f"hpcps launch: {warning}", file=sys.stderr)
    return dataclasses.replace(command, env={**command.env, **variables}, hidden=hidden)


def host_command(request: Request, environ: Mapping[str, str], host: str, argv: Sequence[str]) -> Command:
    """The command line that runs one process on a host, beside the job and without its resources."""
    parts = components(environ)
    if parts:
        node = _node(request, host)
        group = [f"--het-group={node.component}"] if len(parts) > 1 else []
        flags = ["--mpi=none", "--nodes=1", "--ntasks=1", f"--nodelist={host}", "--overlap", "--gres=none"]
        argv = ("srun", *group, *flags, "--cpu-bind=none", "--job-name=hpcps-check", *argv)
        return Command(argv=argv, hidden=inherited_requests(environ))
    return mpirun.build_command(
        mpirun.find_launcher(environ, kind=request.launcher),
        num_ranks=1,
        argv=argv,
        as_root=os.geteuid() == 0,
        num_cores=1,
        hosts=[HostSlots(name=host, slots=1)],
        forward=_forwarded(environ),
    )


def expected_layout(request: Request, environ: Mapping[str, str]) -> Layout:
    """Where the ranks will run if the first ones serve. The job itself may choose other servers."""
    tasks = [node.name for node in request.nodes for _ in range(node.num_tasks)]
    return _layout(request, num_ranks_of(request, environ), tasks)


def _forwarded(environ: Mapping[str, str]) -> list[str]:
    return sorted(name for name in environ if name.startswith(_FORWARD))


def _check_outside_rank(environ: Mapping[str, str]) -> None:
    hint = environment.launcher_hint(environ)
    if hint is not None and hint.size != 1:
        raise LaunchError(
            f"cannot launch inside a rank: {hint.launcher} started this process"
            f" ({hint.variable}={environ[hint.variable]}), need a process outside a launcher; use hpcps run here,"
            " or leave out the launcher: one hpcps launch starts the ranks of all hosts"
        )
    conflict = environment.installed_wheels_conflict()
    if conflict is not None:
        raise conflict


def _layout(request: Request, num_ranks: int, tasks: Sequence[str] = ()) -> Layout:
    """The request's own layout, else that of its endpoints, else one that cycles through the hosts of ``tasks``."""
    if request.layout is not None:
        return request.layout
    config = request.resolved.config
    names = [request.launch_names.get(host, host) for host in map(host_of, _endpoints(config, num_ranks))]
    names = names or list(itertools.islice(itertools.cycle(tasks), num_ranks))
    return Layout(workers=tuple(names[config.server_num :]), servers=tuple(names[: config.server_num]))


def _hosts(request: Request, num_ranks: int) -> list[HostSlots]:
    """The hosts of the ranks, unless the launcher chooses them."""
    hosts = []
    for name, slots in _layout(request, num_ranks).ranks_by_host.items():
        node = _node(request, name)
        hosts.append(HostSlots(name=name, slots=slots, component=node.component, num_gpus=node.num_gpus))
    return hosts


def _node(request: Request, host: str) -> Node:
    return next((node for node in request.nodes if node.name == host), Node(name=host))


def num_ranks_of(request: Request, environ: Mapping[str, str]) -> int:
    """The ranks that `job_command` starts: by the layout, ``-n``, the worker and server counts, or Slurm's tasks.

    Raises:
        ConfigError: none of them is given, or they disagree.
    """
    if request.layout is not None:
        return sum(request.layout.ranks_by_host.values())
    config = request.resolved.config
    num_tasks = sum(part.num_tasks for part in components(environ))
    num_workers = config.worker_num or len(config.worker_endpoints)
    total = num_workers + config.server_num
    if not request.num_ranks:
        if num_workers:
            return total
        if num_tasks == 1 or num_tasks > config.server_num:
            return num_tasks
        raise ConfigError(
            "cannot launch: the number of ranks is not known; pass --worker-num, or -n for all ranks"
            if not num_tasks
            else f"cannot launch: the Slurm job has {counted(num_tasks, 'task')} for"
            f" {counted(config.server_num, 'server')}, need at least one more for a worker; raise Slurm's --ntasks,"
            " or pass -n"
        )
    if request.num_ranks == 1:
        return 1
    if num_workers and request.num_ranks != total:
        raise ConfigError(
            f"cannot launch {counted(request.num_ranks, 'rank')}: worker_num {num_workers} and"
            f" server_num {config.server_num} make {total}; leave out -n, or correct one of them"
        )
    if request.num_ranks <= config.server_num:
        raise ConfigError(
            f"cannot launch {counted(request.num_ranks, 'rank')}: server_num is {config.server_num}, need at least"
            " one rank more for a worker; raise -n or lower --server-num"
        )
    return request.num_ranks


def _endpoints(config: RunConfig, num_ranks: int) -> tuple[str, ...]:
    """One endpoint per rank, servers first; a role with fewer endpoints than ranks cycles through them.

    Raises:
        ConfigError: only one role has endpoints, or a role has more endpoints than ranks.
    """
    servers = config.server_endpoints
    workers = config.worker_endpoints
    if not servers and not workers:
        return ()
    num_servers = min(config.server_num, num_ranks)
    num_workers = num_ranks - num_servers
    for role, given, count in (("server", servers, num_servers), ("worker", workers, num_workers)):
        if not given:
            raise ConfigError(f"cannot place the {role}s: workers and servers both need hosts; add --{role}-endpoints")
        if len(given) > count:
            raise ConfigError(
                f"cannot place the {role}s: got {len(given)} endpoints, need at most one per {role} ({count});"
                f" shorten --{role}-endpoints or raise --{role}-num"
            )
    return (
        *itertools.islice(itertools.cycle(servers), num_servers),
        *itertools.islice(itertools.cycle(workers), num_workers),
    )
