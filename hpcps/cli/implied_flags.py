"""The flags that a command line of ``hpcps launch`` implies: ``--ddp``, the number of workers, and their hosts."""

from __future__ import annotations

import argparse
import dataclasses
import os
from collections import Counter
from collections.abc import Mapping, Sequence

from hpcps.cli.launch_command import ALLOCATIONS, ask_hosts
from hpcps.cli.options import Request, read_request
from hpcps.cli.run import with_defaults
from hpcps.cli.script_kind import Kind, kind_of
from hpcps.cli.torchrun_flags import TorchrunFlags, take_torchrun_flags
from hpcps.core.endpoints import host_of
from hpcps.core.settings import DEFAULT_SOURCE, SLURM
from hpcps.errors import ConfigError
from hpcps.launch import gpus
from hpcps.launch.layout import PER_GPU_VARIABLE, gpu_layout
from hpcps.launch.programs import is_console_script
from hpcps.launch.slurm import Node, components, job_hosts, job_nodes

__all__ = ["is_ddp_implied", "read_launch_request"]


def read_launch_request(
    parser: argparse.ArgumentParser, arguments: Sequence[str], environ: Mapping[str, str]
) -> tuple[Request, list[str]]:
    """Parse the words after ``launch``. Returns the request, and notes on what was implied or ignored.

    Raises:
        ConfigError: a flag is invalid, or the flags contradict each other.
    """
    torchrun, flags, program = take_torchrun_flags(parser, arguments)
    request = read_request(parser, [*flags, "--", *program], environ)
    nodes = job_nodes(environ)
    request = dataclasses.replace(request, nodes=nodes)
    named = map(host_of, (*request.resolved.config.worker_endpoints, *request.resolved.config.server_endpoints))
    notes = list(torchrun.notes)
    implies_ddp = is_ddp_implied(request, torchrun)
    if implies_ddp:
        flags.append("--ddp=on")
        notes.append(f"--ddp: implied by {'the flags of torchrun' if torchrun.is_used else 'a console script'}")
    layout = _layout(request, torchrun, environ, is_ddp=implies_ddp or request.resolved.config.ddp)
    if layout and not (torchrun.per_host.isdecimal() or request.resolved.config.worker_num or request.num_ranks):
        notes.append(f"{layout[0]}: by the number of devices")
    if implies_ddp or layout:
        request = read_request(parser, [*flags, *layout, "--", *program], environ)
    request = dataclasses.replace(
        request,
        restarts=torchrun.max_restarts or request.restarts,
        restarts_always=torchrun.max_restarts is not None,
        variables=torchrun.variables,
        may_overcommit=bool(layout),
        nodes=nodes,
        hosts=tuple(dict.fromkeys([*named, *(node.name for node in nodes)])),
        min_hosts=torchrun.num_hosts[0] if torchrun.num_hosts else 0,
    )
    request = _on_gpus(request, environ)
    if request.layout is not None:
        counts = ", ".join(f"{count} on {host}" for host, count in Counter(request.layout.workers).items())
        notes.append(f"one worker per GPU: {counts}; the servers take no GPU")
    return request, notes


def _on_gpus(request: Request, environ: Mapping[str, str]) -> Request:
    """Give each GPU of a Slurm job a worker, unless the command line has placed or counted the ranks otherwise."""
    nodes = request.nodes
    num_tasks = sum(node.num_tasks for node in nodes)
    config = request.resolved.config
    if request.resolved.sources["server_num"] == SLURM and nodes:
        # A first component with GPUs trains, unless the user has counted the workers without it.
        trains = nodes[0].num_gpus and config.expected_workers + config.server_num != num_tasks
        # The ranks cannot derive this default from a step with other tasks than the job's.
        request = with_defaults(request, {"server_num": str(1 if trains else config.server_num)}, environ)
        config = request.resolved.config
    if config.worker_endpoints or config.server_endpoints or request.num_ranks == 1:
        return request
    num_workers = max(0, request.num_ranks - config.server_num) or config.expected_workers
    layout = gpu_layout(nodes, num_servers=config.server_num, num_workers=num_workers)
    if layout is None or layout.ranks_by_host == {node.name: node.num_tasks for node in nodes}:
        return request
    if num_tasks == 1 and not num_workers and (layout.num_workers == 1 or "SLURM_NTASKS" in environ):
        return request  # one process
    variables = {**request.variables, PER_GPU_VARIABLE: "1"}
    return dataclasses.replace(request, layout=layout, may_overcommit=True, variables=variables)


def is_ddp_implied(request: Request, torchrun: TorchrunFlags) -> bool:
    """Whether ``hpcps launch`` adds ``--ddp`` by itself."""
    if request.resolved.sources["ddp"] != DEFAULT_SOURCE or not request.program:
        return False
    is_for_torchrun = torchrun.is_used or is_console_script(request.program[0])
    return is_for_torchrun and kind_of(request.program) not in (Kind.NATIVE, Kind.ADAPTED)


def _layout(request: Request, torchrun: TorchrunFlags, environ: Mapping[str, str], *, is_ddp: bool) -> list[str]:
    """The flags that count and place the workers, ``--worker-num`` first; none if the others already do."""
    config = request.resolved.config
    num_tasks = sum(part.num_tasks for part in components(environ))
    num_given = config.worker_num or max(request.num_ranks - config.server_num, 0)
    if not (torchrun.per_host or torchrun.num_hosts):
        if request.num_ranks or num_given or config.worker_endpoints or num_tasks > 1:
            return []
        if any(name in environ for name in ALLOCATIONS):  # a job of one task runs as one process, unless GPUs idle
            num_gpus = gpus.count_gpus(environ) if is_ddp and num_tasks else 0
            return [f"--worker-num={num_gpus}"] if num_gpus > 1 else []
        num_workers = gpus.count_gpus(environ) or int(torchrun.is_used)
        return [f"--worker-num={num_workers}"] if num_workers else []
    if len(components(environ)) > 1 and _takes_all_nodes(torchrun, request.nodes):
        return []
    hosts = _hosts(request, torchrun, environ)
    if torchrun.per_host or not num_given:
        counts = _per_host(torchrun.per_host, request, environ, hosts)
        num_workers = sum(counts)
    else:
        counts = [1] * len(hosts)
        num_workers = num_given
    if num_given not in (0, num_workers):
        raise ConfigError(
            f"cannot launch {num_workers} workers, as --nproc-per-node and --nnodes say: worker_num or -n says"
            f" {num_given}; leave out one of them"
        )
    flags = [f"--worker-num={num_workers}"]
    if len(set(counts)) > 1:
        repeated = [host for host, count in zip(hosts, counts, strict=True) for _ in range(count)]
        flags.append(f"--worker-endpoints={','.join(repeated)}")
    elif hosts:
        flags.append(f"--worker-endpoints={','.join(hosts)}")
    if hosts and not config.server_endpoints:
        flags.append(f"--server-endpoints={','.join(hosts[: config.server_num])}")
    return flags


def _takes_all_nodes(torchrun: TorchrunFlags, nodes: Sequence[Node]) -> bool:
    """Whether the flags only say how far the job may shrink."""
    num_training = sum(node.num_gpus > 0 for node in nodes) or sum(node.component > 0 for node in nodes)
    least, most = torchrun.num_hosts or (0, 0)
    return torchrun.per_host in ("", "gpu", "auto") and 0 < least <= num_training <= most


def _hosts(request: Request, torchrun: TorchrunFlags, environ: Mapping[str, str]) -> list[str]:
    """The hosts of the workers; none if the launcher has no choice."""
    if len(components(environ)) > 1:
        raise ConfigError(
            "cannot place workers by --nproc-per-node, --nnodes or --standalone: the Slurm job has several components,"
            " whose tasks are placed already; replace these flags by --ddp, or give --nnodes MIN:MAX a MAX that"
            " covers all nodes with workers"
        )
    named = list(dict.fromkeys(map(host_of, request.resolved.config.worker_endpoints)))
    available = named or job_hosts(environ)
    least, most = torchrun.num_hosts or (1, len(named) or 1)
    if least > max(len(available), 1):
        source = "--worker-endpoints names" if named else "the Slurm job has" if available else "without Slurm there is"
        raise ConfigError(
            f"cannot run on {least} hosts: {source} {len(available) or 1}; start hpcps launch once, in a Slurm job of"
            f" {least} nodes or with --worker-endpoints and {least} hosts that ssh reaches, such as node1,node2"
        )
    return available[:most] if named or len(available) > 1 else []


def _per_host(text: str, request: Request, environ: Mapping[str, str], hosts: Sequence[str]) -> list[int]:
    """The workers that a value of ``--nproc-per-node`` stands for on each host; without hosts, on this one."""
    num_hosts = max(len(hosts), 1)
    if text.isdecimal():
        return [int(text)] * num_hosts
    counts = [0] * num_hosts if text == "cpu" else _gpus_of(hosts, request, environ)
    if not all(counts) and text in ("gpu", "xpu"):
        raise ConfigError(
            f"cannot start one worker per GPU: {hosts[counts.index(0)] if hosts else 'this host'} has none that torch"
            f" sees; replace --nproc-per-node={text} by a number, or check CUDA_VISIBLE_DEVICES"
        )
    return [count or (len(os.sched_getaffinity(0)) if text and not any(counts) else 1) for count in counts]


def _gpus_of(hosts: Sequence[str], request: Request, environ: Mapping[str, str]) -> list[int]:
    known = {node.name: node.num_gpus for node in request.nodes}
    if any(known.get(host) for host in hosts):
        return [known.get(host, 0) for host in hosts]
    if not hosts or components(environ):
        return [gpus.count_gpus(environ)] * max(len(hosts), 1)
    return gpus.count_remote_gpus(ask_hosts(request, environ, hosts, "-c", gpus.ASK_HOST))
