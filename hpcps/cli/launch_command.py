"""Builds the command lines of ``hpcps launch``: that of the job's ranks, and that of one process on one host.

The latter also serves to check the endpoints before any rank starts.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from hpcps.cli.options import Request
from hpcps.cli.run import program_words
from hpcps.core.config import RunConfig
from hpcps.core.endpoints import as_address, host_of, match_name
from hpcps.core.host_memory import free_memory
from hpcps.core.units import MiB, counted, format_bytes
from hpcps.errors import ConfigError, LaunchError
from hpcps.launch import environment, host_identity, mpirun
from hpcps.launch.arguments import protect
from hpcps.launch.environment import output_of
from hpcps.launch.host_identity import HOSTNAMES_VARIABLE, Identity
from hpcps.launch.layout import Layout
from hpcps.launch.mpirun import Command
from hpcps.launch.slurm import Node, components, inherited_requests, job_hosts

__all__ = [
    "ALLOCATIONS",
    "ask_hosts",
    "check_endpoints",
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
    *("TORCH", "PYTORCH_", "TRITON_", "HF_", "TRANSFORMERS_", "TOKENIZERS_", "ACCELERATE_", "WANDB_", "MLFLOW_"),
)
"""How the variables begin that ranks on other hosts need. Over ssh, Open MPI forwards only its own."""

_TIMEOUT_S = 60.0
"""For a login, and Python's start from a cold network file system."""
_MAX_PARALLEL = 32
_RANK_BYTES = 128 * MiB
"""Less than the private memory of a rank that has only imported torch, so no job that fits is refused."""


def job_command(request: Request, environ: Mapping[str, str], *, name: str = "run") -> Command:
    """The command line that runs an hpcps command on each rank."""
    from hpcps.telemetry.console import RELAY_VARIABLE, is_terminal

    _check_outside_rank(environ)
    relayed = {RELAY_VARIABLE: "1"} if is_terminal() and not request.dry_run else {}
    variables = {**relayed, **request.variables}
    parts = components(environ)
    num_ranks = num_ranks_of(request, environ)
    counts = _layout(request, num_ranks).ranks_by_host  # empty if the launcher chooses the hosts
    hosts = [dataclasses.replace(_node(request, name), num_tasks=count) for name, count in counts.items()]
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
    if command.is_local and 0 < (free_bytes := free_memory()) < num_ranks * _RANK_BYTES:
        raise LaunchError(
            f"cannot start {counted(num_ranks, 'rank')} on this host: each needs over {format_bytes(_RANK_BYTES)}, and"
            f" {format_bytes(free_bytes)} of memory are free; lower --worker-num, or use more hosts"
        )
    env = {**command.env, **variables}
    return dataclasses.replace(command, env=env, hidden=hidden, reasons=(*command.reasons, *reasons))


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
        hosts=[Node(name=host)],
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


# Checks the endpoints before any rank starts, and finds the one name by which the launcher knows each host.
#
# In a Slurm job that is the node's name. Elsewhere each host is asked who it is, by the launcher that will start its
# ranks. That proves that it can be reached and has hpcps, and shows which endpoints share a host.


def check_endpoints(request: Request, environ: Mapping[str, str]) -> Request:
    """Return the request with the launcher's name for each host. A dry run resolves and contacts nothing.

    Raises:
        ConfigError: the endpoints do not fit the numbers of ranks, or name a host that the launcher cannot use.
        LaunchError: a host that is to get a rank cannot start a process, or shares its name with another.
    """
    config = request.resolved.config
    used = list(dict.fromkeys(map(host_of, (*config.worker_endpoints, *config.server_endpoints))))
    if not used or request.dry_run:
        return request
    job_command(request, environ)  # mistakes in the counts need no look-up
    hosts = list(dict.fromkeys([*used, *request.hosts]))
    if nodes := job_hosts(environ):
        names, hostnames = _among_nodes(request, environ, hosts, nodes)
    else:
        names, hostnames = _by_asking(request, environ, hosts, used)
    variables = dict(request.variables)
    if others := {host: hostname for host, hostname in hostnames.items() if host != hostname}:
        variables[HOSTNAMES_VARIABLE] = json.dumps(others, separators=(",", ":"))
    request = dataclasses.replace(
        request, launch_names=names, hosts=tuple(dict.fromkeys(names[host] for host in request.hosts))
    )
    workers = expected_layout(request, environ).workers
    if len(set(workers)) > 1 and as_address(workers[0]) and "MASTER_ADDR" not in environ:
        variables.setdefault("MASTER_ADDR", workers[0])  # such hosts may not resolve each other's names
    return dataclasses.replace(request, variables=variables)


def _among_nodes(
    request: Request, environ: Mapping[str, str], hosts: Sequence[str], nodes: Sequence[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Slurm's node of each host, and the hostnames of those for which the nodes had to be asked."""
    known = set(nodes)
    names = {host: node for host in hosts if (node := match_name(host, known))}
    unknown = [host for host in hosts if host not in names]
    outputs = ask_hosts(request, environ, nodes if unknown else (), "-m", host_identity.__name__, *unknown)
    identities = {node: each for node, output in outputs.items() if (each := Identity.find(output))}
    for host in unknown:
        owners = [node for node, each in identities.items() if host in each.claimed]
        if len(owners) > 1:  # loopback means the node of this command
            owners = [node for node in owners if identities[node].hostname == socket.gethostname()]
        if not owners and (silent := [node for node in nodes if node not in identities]):
            raise LaunchError(
                f"cannot find the node of endpoint {host!r}: asking {silent[0]} gave {_excerpt(outputs[silent[0]])};"
                " write Slurm's names of the nodes"
            )
        if not owners:
            raise ConfigError(
                f"cannot use endpoint {host!r}: need a name or an address of one of the Slurm job's nodes"
                f" {environ['SLURM_JOB_NODELIST']}; correct it, or leave out the endpoints: hpcps chooses the servers"
            )
        names[host] = owners[0]
    return names, {host: identities[names[host]].hostname for host in unknown}


def _by_asking(
    request: Request, environ: Mapping[str, str], hosts: Sequence[str], used: Sequence[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """The launcher's name of each host, and the hostnames of those in use. A spare host may be down."""
    own = host_identity.own_identity(hosts)
    # MPICH's other hosts connect to this one by the name in its list.
    reachable = (host for host in own.claimed if (at := as_address(host)) and at.version == 4 and not at.is_loopback)
    own_name = next(reachable, own.hostname)
    names = {host: own_name if host in own.claimed else _without_ipv6(host) for host in hosts}
    others = list(dict.fromkeys(names[host] for host in used if host not in own.claimed))
    outputs = ask_hosts(request, environ, others, "-m", host_identity.__name__)
    identities = {name: each for name, output in outputs.items() if (each := Identity.find(output))}
    if silent := [name for name in outputs if name not in identities]:
        raise _unreachable(silent, outputs[silent[0]])
    if own.claimed:
        identities = {own_name: own, **identities}
    first: dict[str, str] = {}
    for name, each in identities.items():
        other = first.setdefault(each.hostname, name)
        if identities[other].addresses != each.addresses:
            raise LaunchError(
                f"cannot tell the hosts {other} and {name} apart: both call themselves {each.hostname!r}; give each"
                " host its own hostname"
            )
    hostnames = {host: identities[names[host]].hostname for host in used}
    return names | {host: first[hostname] for host, hostname in hostnames.items()}, hostnames


def _without_ipv6(host: str) -> str:
    """In the host list of mpirun, a colon precedes the number of ranks."""
    name = host_identity.name_of(host) if ":" in host else host
    if not name:
        raise ConfigError(
            f"cannot use endpoint {host!r}: mpirun takes no IPv6 address, and this one has no name; add it to"
            " /etc/hosts, or write the host's name or IPv4 address"
        )
    return name


def _unreachable(names: Sequence[str], output: str) -> LaunchError:
    name = names[0]
    cause = "" if host_identity.addresses_of(name) else f"the name {name} does not resolve, and "
    return LaunchError(
        f"cannot start a process on {', '.join(names)}: {cause}the launcher gave {_excerpt(output)}; correct the"
        f" endpoints, or make this work without a password: ssh {name} {sys.executable} -m hpcps --version"
    )


def _excerpt(output: str) -> str:
    """The start of a launcher's output, which has the cause, without its rules of dashes."""
    text = " ".join(word for word in output.split() if word.strip("-="))
    return repr(text[:240]) if text else f"no response within {_TIMEOUT_S:.0f} s"


def ask_hosts(request: Request, environ: Mapping[str, str], hosts: Sequence[str], *words: str) -> dict[str, str]:
    """The output of Python with these arguments on each host, or that of the launcher which failed to start it."""

    def ask(host: str) -> str:
        command = host_command(request, environ, host, [sys.executable, *words])
        return output_of(command.argv, env=command.environment(environ), timeout_s=_TIMEOUT_S)

    with ThreadPoolExecutor(_MAX_PARALLEL) as pool:
        return dict(zip(hosts, pool.map(ask, hosts), strict=True))
