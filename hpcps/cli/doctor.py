"""``hpcps doctor``: check that all hosts are set up to train together. It trains nothing and leaves no files.

Every rank examines itself, the hosts measure their links and clocks, and rank 0 evaluates and prints the results.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import importlib.metadata
import json
import os
import socket
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcps.cli.options import TieredParser, add_flags, read_request
from hpcps.core.paths import user_path
from hpcps.errors import ChannelError, ConfigError, HpcpsError, LaunchError

if TYPE_CHECKING:
    from hpcps.core.config import RunConfig
    from hpcps.core.events import PathEvent
    from hpcps.launch.environment import LauncherHint
    from hpcps.launch.health import RankHealth
    from hpcps.transport.world import World

__all__ = ["main", "make_parser", "try_paths"]

_TIMEOUT_S = 120.0
"""Timeout for all ranks to start and measure, which normally takes seconds."""
_GRACE_S = 5.0
"""The other ranks time out this much later, so that the message of rank 0 gets out."""
_PATH_FIELDS = ("what", "optimizer_on", "chosen", "reason")


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = TieredParser(
        everyday=("--num-ranks", "--json", "--checkpoint-dir", "--log-dir"),
        prog="hpcps doctor",
        usage="hpcps doctor [flags]\n       mpirun ... hpcps doctor [flags]\n       srun ... hpcps doctor [flags]",
        description="Check that all hosts are set up to train together, and print a fix for each problem.",
        epilog="Directories given by flags are checked too. The exit code is 0 if there is no problem.",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object: is_well, findings, ranks, paths")
    parser.add_argument("-n", "--num-ranks", metavar="N", help="start N ranks, as hpcps launch does")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command with the words after ``doctor``.

    Returns: 0 if all checks pass, 1 if one fails, 2 for an invalid command line. Only rank 0 returns 1 for a check.
    """
    from hpcps.launch.environment import launcher_hint
    from hpcps.launch.health import find_faults
    from hpcps.launch.health_table import report

    hint = launcher_hint(environ)
    is_first = hint is None or not hint.rank
    try:
        request = read_request(make_parser(), arguments, environ)
        if request.num_ranks and hint is None:
            from hpcps.cli.launch import start_ranks

            return start_ranks("doctor", request, environ)
    except HpcpsError as error:
        if is_first:
            print(f"hpcps doctor: {error}", file=sys.stderr)
        return 2
    config = request.resolved.config
    try:
        ranks, paths = _collect(hint, config, environ)
    except ImportError as error:  # the checks themselves need numpy
        print(f"hpcps doctor: cannot check this host: {error}; pip install {error.name}", file=sys.stderr)
        return 1
    if not is_first:
        return 0
    findings = find_faults(ranks, num_servers=config.server_num)
    if "--json" in request.flags:
        found = {"is_well": not findings, "findings": findings, "ranks": ranks}
        found["paths"] = [{name: getattr(each, name) for name in _PATH_FIELDS} for each in paths]
        print(json.dumps(found, default=dataclasses.asdict, indent=1))
    else:
        print(report(ranks, findings))
        for place in dict.fromkeys(each.optimizer_on for each in paths):
            print(f"\nif the optimizer runs on the {place}:")
            print("\n".join(f"  {each}" for each in paths if each.optimizer_on == place))
    return 1 if findings else 0


def _collect(
    hint: LauncherHint | None, config: RunConfig, environ: Mapping[str, str]
) -> tuple[list[RankHealth], list[PathEvent]]:
    """The facts of all ranks, and the data paths that a job would choose; without MPI, the facts of this rank."""
    from hpcps.launch.environment import check_world, installed_wheels_conflict, is_installed
    from hpcps.launch.mpirun import find_launcher
    from hpcps.launch.probes import try_folders
    from hpcps.transport.world import load_library

    own = _examine(environ, launcher="" if hint is None else hint.launcher)
    conflict = installed_wheels_conflict()
    errors = [] if conflict is None else [("MPI", f"{conflict}")]
    library = ""
    try:
        if hint is not None and hint.size != 1:
            with _timeout(is_first=not hint.rank):
                world = _join()
                library = world.library
                check_world(hint, mpi_size=world.size, library=library, worker_num=config.worker_num)
                ranks = _collect_together(world, own, errors, _folders(config, is_alone=False))
                return _try_paths(world, config, ranks)
        if is_installed("mpi4py"):
            library = load_library(begins=False)
            if not errors:
                find_launcher(environ)
    except LaunchError as error:
        errors.append(("MPI", f"{error}"))
        if hint is not None and hint.rank and not library:  # rank 0 may be waiting for this rank inside MPI
            print(f"hpcps doctor: rank {hint.rank} on {own.host}: {error}", file=sys.stderr, flush=True)
            raise SystemExit(1) from error
    folders = try_folders(_folders(config, is_alone=True), {})
    versions = {**own.versions, "MPI": library}
    return [dataclasses.replace(own, versions=versions, errors=[*own.errors, *errors], folders=folders)], []


def _examine(environ: Mapping[str, str], *, launcher: str) -> RankHealth:
    """The facts that a rank can collect without the others."""
    import hpcps
    from hpcps import kernels as native
    from hpcps.core.host_memory import free_memory
    from hpcps.launch import probes
    from hpcps.launch.health import RankHealth

    errors: list[tuple[str, str]] = []

    def query(line: str, package: str, module: str, function: str, fallback: Any) -> Any:
        """Call an hpcps function; if its package fails to load, record the error and return ``fallback``."""
        try:
            return getattr(importlib.import_module(f"hpcps.{module}"), function)()
        except Exception as error:  # a broken library may raise anything
            missing = (getattr(error, "name", None) or package).partition(".")[0]
            errors.append((line, f"cannot use {package}: {error}; pip install --force-reinstall {missing}"))
            return fallback

    cpus, cores, num_cores = probes.cpu_layout(environ)
    speeds, ports = probes.interfaces()
    disk = os.statvfs("/dev/shm") if os.path.isdir("/dev/shm") else None
    torch = query("software", "torch", "engine.device.info", "torch_versions", {})
    gpus, gpu_kinds = query("GPUs", "torch", "engine.device.info", "gpus", ((), ())) if torch else ((), ())
    missing = query("GPUs", "torch", "engine.device.info", "missing_kernels", []) if gpus else []
    errors += [("GPUs", sentence) for sentence in missing]
    if torch:
        errors += [("software", sentence) for sentence in probes.missing_targets()]
    versions = {
        "Python": ".".join(map(str, sys.version_info[:2])),
        "hpcps": hpcps.__version__,
        **torch,
        "numpy": importlib.metadata.version("numpy"),
        "HDF5": query("software", "h5py", "files.hdf5_file", "hdf5_version", ""),
        "driver": probes.driver_version(),
    }
    if native.fallback_reason():
        errors.append(("kernels", native.fallback_reason()))
    return RankHealth(
        host=socket.gethostname(),
        launcher=launcher,
        versions=versions,
        kernels=native.isa(),
        errors=errors,
        cpus=cpus,
        cores=cores,
        num_cores=num_cores,
        omp_num_threads=environ.get("OMP_NUM_THREADS", ""),
        memory_bytes=free_memory(),
        shared_bytes=disk.f_bavail * disk.f_frsize if disk else 0,
        shared_total_bytes=disk.f_blocks * disk.f_frsize if disk else 0,
        namespaces=[os.stat(f"/proc/self/ns/{kind}").st_ino for kind in ("user", "pid")],
        gpus=gpus,
        gpu_kinds=gpu_kinds,
        num_gpus=probes.num_gpus(environ),
        speeds=speeds,
        ports=ports,
    )


def _folders(config: RunConfig, *, is_alone: bool) -> dict[str, Path]:
    """The directories that a run with these settings writes to, by flag."""
    named = {
        "--log-dir": config.log.dir or ("" if is_alone else "hpcps-run"),
        "--checkpoint-dir": config.checkpoint.dir,
    }
    return {flag: user_path(name).absolute() for flag, name in named.items() if name}


def _join() -> World:
    """Start MPI as a run does, but without comparing software versions."""
    from hpcps.launch.environment import has_fabric, mpi_defaults
    from hpcps.transport.world import open_world

    os.environ.update(mpi_defaults(os.environ, has_fabric=has_fabric(), ranks_exceed_cores=True))
    return open_world(versions="")


def _collect_together(
    world: World, own: RankHealth, errors: Sequence[tuple[str, str]], folders: Mapping[str, Path]
) -> list[RankHealth]:
    """Measure the links and clocks between hosts, and gather the facts of all ranks. Collective: all ranks."""
    import msgspec

    from hpcps.comm.start import survey_hosts
    from hpcps.launch.health import RankHealth
    from hpcps.launch.probes import PREFIX, nearest_existing, try_folders
    from hpcps.transport.world import gather_texts

    survey = survey_hosts(world)
    with contextlib.ExitStack() as files:
        markers = {}
        if world.rank == 0:
            for flag, path in folders.items():
                with contextlib.suppress(OSError):  # try_folders reports it below
                    marker = files.enter_context(tempfile.NamedTemporaryFile(dir=nearest_existing(path), prefix=PREFIX))
                    markers[flag] = marker.name
        markers = json.loads(gather_texts(world.control, json.dumps(markers))[0])
        found = dataclasses.replace(
            own,
            versions={**own.versions, "MPI": world.library},
            errors=[*own.errors, *errors],
            folders=try_folders(folders, markers) if world.ranks[world.rank].local_rank == 0 else (),
            **dataclasses.asdict(survey),
        )
        texts = gather_texts(world.control, json.dumps(dataclasses.asdict(found)))
    return [msgspec.convert(json.loads(text), RankHealth) for text in texts]


def _try_paths(world: World, config: RunConfig, ranks: list[RankHealth]) -> tuple[list[RankHealth], list[PathEvent]]:
    """Run a job's start-up measurements if the software works on all ranks; an error is a finding. Collective."""
    if any(rank.errors or rank.versions != ranks[0].versions for rank in ranks):
        return ranks, []

    try:
        return ranks, try_paths(world, config)
    except (ChannelError, ConfigError, LaunchError) as error:
        return [dataclasses.replace(ranks[0], errors=[("MPI", str(error))]), *ranks[1:]], []


def try_paths(world: World, config: RunConfig) -> list[PathEvent]:
    """Return, on rank 0, the transport and reduction that a job on CPUs would choose. Collective; it closes the world.

    Raises:
        HpcpsError: these settings cannot start a job on these ranks; raised on all ranks.
    """
    from hpcps.comm.channel import Control
    from hpcps.comm.start import open_channel
    from hpcps.core.events import PathEvent
    from hpcps.protocol.control import DecisionReport, Done
    from hpcps.protocol.control_wire import decode_control
    from hpcps.runtime.bootstrap import place_roles
    from hpcps.telemetry.event_log import EventLog
    from hpcps.worker.client import WorkerClient
    from hpcps.worker.paths import ExchangeUse, choose_push_path, choose_reduction

    roles = place_roles(world, config).roles
    events = []
    channel = open_channel(world, roles.workers, config.comm)
    if world.rank in roles.workers:
        client = WorkerClient(channel, config, roles=roles, events=EventLog(None, rank=world.rank))
        if len(roles.workers) > 1:
            for place in ("workers", "servers"):
                choose_reduction(client, ExchangeUse(optimizer_on=place), is_lossy=config.compression.may_be_lossy())
        choose_push_path(client)
        client.leave()
    num_working = len(roles.workers) if world.rank in roles.servers else 0
    while num_working:  # as in a job, the workers report each choice to the first server
        channel.wait(lambda: channel.num_events > 0, "the workers to choose their paths")
        messages = [decode_control(each.data) for each in channel.take() if isinstance(each, Control)]
        reported = [each.event for each in messages if isinstance(each, DecisionReport)]
        events += [each for each in reported if isinstance(each, PathEvent)]
        num_working -= sum(isinstance(each, Done) for each in messages)
    channel.close()
    return events


def _timeout(*, is_first: bool) -> contextlib.AbstractContextManager[None]:
    """Exit if the ranks wait for each other too long; rank 0 prints why.

    No Python thread runs while a rank is in ``MPI_Init``, so only the launcher can report a hang there.
    """
    from hpcps.launch.sockets import on_timeout

    def give_up() -> None:
        if is_first:
            text = (
                f"hpcps doctor: cannot reach all ranks: no response for {_TIMEOUT_S:.0f} s; open all TCP ports between"
                " the hosts, or name their common interface: export OMPI_MCA_btl_tcp_if_include=eth0\n"
            )
            os.write(2, text.encode())
        os._exit(1)

    return on_timeout(_TIMEOUT_S + (0 if is_first else _GRACE_S), give_up)
