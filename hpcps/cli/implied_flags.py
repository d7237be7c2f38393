"""The flags that a command line of ``hpcps launch`` implies: ``--ddp``, the number of workers, and their hosts."""

from __future__ import annotations

import argparse
import dataclasses
import os
from collections.abc import Mapping, Sequence

from hpcps.cli.options import Request, read_request
from hpcps.cli.script_kind import Kind, kind_of
from hpcps.cli.torchrun_flags import TorchrunFlags, take_torchrun_flags
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.errors import ConfigError

__all__ = ["ALLOCATIONS", "read_launch_request"]

ALLOCATIONS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "PE_HOSTFILE")
"""Variables of the schedulers from which a launcher takes its hosts."""


def read_launch_request(
    parser: argparse.ArgumentParser, arguments: Sequence[str], environ: Mapping[str, str]
) -> tuple[Request, list[str]]:
    """Parse the words after ``launch``. Returns the request, and notes on what was implied or ignored.

    Raises:
        ConfigError: a flag is invalid, or the flags contradict each other.
    """
    torchrun, flags, program = take_torchrun_flags(parser, arguments)
    request = read_request(parser, [*flags, "--", *program], environ)
    notes = list(torchrun.notes)
    implies_ddp = _implies_ddp(request, torchrun)
    if implies_ddp:
        flags.append("--ddp=on")
        notes.append(f"--ddp: implied by {'the flags of torchrun' if torchrun.is_used else 'a console script'}")
    layout = _layout(request, torchrun, environ, is_ddp=implies_ddp or request.resolved.config.ddp)
    if layout and not (torchrun.per_host.isdecimal() or request.resolved.config.worker_num or request.num_ranks):
        notes.append(f"{layout[0]}: by the devices of this host")
    if implies_ddp or layout:
        request = read_request(parser, [*flags, *layout, "--", *program], environ)
    request = dataclasses.replace(
        request,
        restarts=torchrun.max_restarts or request.restarts,
        restarts_always=torchrun.max_restarts is not None,
        variables=torchrun.variables,
        may_overcommit=bool(layout),
    )
    return request, notes


def _implies_ddp(request: Request, torchrun: TorchrunFlags) -> bool:
    from hpcps.launch.programs import is_console_script

    if request.resolved.sources["ddp"] != DEFAULT_SOURCE or not request.program:
        return False
    is_for_torchrun = torchrun.is_used or is_console_script(request.program[0])
    return is_for_torchrun and kind_of(request.program) not in (Kind.NATIVE, Kind.ADAPTED)


def _layout(request: Request, torchrun: TorchrunFlags, environ: Mapping[str, str], *, is_ddp: bool) -> list[str]:
    """The flags that count and place the workers, ``--worker-num`` first; none if the others already do."""
    from hpcps.launch.gpus import count_gpus
    from hpcps.launch.slurm import components

    config = request.resolved.config
    num_tasks = sum(part.num_tasks for part in components(environ))
    num_given = config.worker_num or max(request.num_ranks - config.server_num, 0)
    if not (torchrun.per_host or torchrun.num_hosts):
        if request.num_ranks or num_given or config.worker_endpoints or num_tasks > 1:
            return []
        if any(name in environ for name in ALLOCATIONS):  # a job of one task runs as one process, unless GPUs idle
            num_gpus = count_gpus(environ) if is_ddp and num_tasks else 0
            return [f"--worker-num={num_gpus}"] if num_gpus > 1 else []
        num_workers = count_gpus(environ) or int(torchrun.is_used)
        return [f"--worker-num={num_workers}"] if num_workers else []
    hosts = _hosts(request, torchrun, environ)
    if torchrun.per_host or not num_given:
        num_workers = _per_host(torchrun.per_host, environ) * max(len(hosts), 1)
    else:
        num_workers = num_given
    if num_given not in (0, num_workers):
        raise ConfigError(
            f"cannot launch {num_workers} workers, as --nproc-per-node and --nnodes say: worker_num or -n says"
            f" {num_given}; leave out one of them"
        )
    flags = [f"--worker-num={num_workers}"]
    if hosts:
        flags.append(f"--worker-endpoints={','.join(hosts)}")
    if hosts and not config.server_endpoints:
        flags.append(f"--server-endpoints={','.join(hosts[: config.server_num])}")
    return flags


def _hosts(request: Request, torchrun: TorchrunFlags, environ: Mapping[str, str]) -> list[str]:
    """The hosts of the workers; none if the launcher has no choice."""
    from hpcps.launch.mpirun import hosts_from_endpoints
    from hpcps.launch.slurm import components, job_hosts

    if len(components(environ)) > 1:
        raise ConfigError(
            "cannot place workers by --nproc-per-node, --nnodes or --standalone: the Slurm job has several components,"
            " whose tasks are placed already; replace these flags by --ddp"
        )
    named = [host.name for host in hosts_from_endpoints(request.resolved.config.worker_endpoints)]
    available = named or job_hosts(environ)
    least, most = torchrun.num_hosts or (1, len(named) or 1)
    if least > max(len(available), 1):
        source = "--worker-endpoints names" if named else "the Slurm job has" if available else "without Slurm there is"
        raise ConfigError(
            f"cannot run on {least} hosts: {source} {len(available) or 1}; start hpcps launch once, in a Slurm job of"
            f" {least} nodes or with --worker-endpoints and {least} hosts that ssh reaches, such as node1,node2"
        )
    return available[:most] if named or len(available) > 1 else []


def _per_host(text: str, environ: Mapping[str, str]) -> int:
    """The number of workers that a value of ``--nproc-per-node`` stands for."""
    from hpcps.launch.gpus import count_gpus

    if text.isdecimal():
        return int(text)
    num_gpus = 0 if text == "cpu" else count_gpus(environ)
    if not num_gpus and text in ("gpu", "xpu"):
        raise ConfigError(
            f"cannot start one worker per GPU: this host has none that torch sees; replace --nproc-per-node={text} by a"
            " number, or check CUDA_VISIBLE_DEVICES"
        )
    return num_gpus or (len(os.sched_getaffinity(0)) if text else 1)
