"""``hpcps doctor``: look whether all hosts are fit to train together. It trains nothing and leaves nothing behind.

Every rank looks at itself, hosts try their links and clocks, and the first rank judges and prints.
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
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcps.cli.options import add_flags, read_request
from hpcps.errors import ChannelError, ConfigError, HpcpsError, LaunchError

if TYPE_CHECKING:
    from hpcps.core.config import RunConfig
    from hpcps.core.events import PathEvent
    from hpcps.launch.environment import LauncherHint
    from hpcps.launch.health import RankHealth
    from hpcps.transport.world import World

__all__ = ["main", "make_parser"]

_PATIENCE_S = 120.0
"""For all ranks to start and to measure, which takes seconds."""
_LATER_S = 5.0
"""The others give up, so that the first one is heard."""
_PATH_FIELDS = ("what", "optimizer_on", "chosen", "bytes_per_s", "reason")


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = argparse.ArgumentParser(
        prog="hpcps doctor",
        usage="hpcps doctor [flags]\n       mpirun ... hpcps doctor [flags]\n       srun ... hpcps doctor [flags]",
        description="Look whether all hosts are fit to train together, and say what mends them.",
        epilog="It takes the flags of hpcps run, and looks at the folders that they name. Exit code 0: all is well.",
        allow_abbrev=False,
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object: is_well, findings, ranks, paths")
    parser.add_argument("-n", "--num-ranks", metavar="N", help="start so many ranks, as hpcps launch does")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command.

    Args:
        arguments: the words after ``doctor``.
        environ: the environment.

    Returns: 0 where all is well, 1 where something is not, 2 for a wrong command line; ranks but the first return 0.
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
        ranks, paths = _look(hint, config, environ)
    except ImportError as error:  # of numpy, without which there is nothing to look with
        print(f"hpcps doctor: cannot look at this host: {error}; pip install {error.name}", file=sys.stderr)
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
            print(f"\nwith the optimizer on the {place}")
            print("\n".join(f"  {each}" for each in paths if each.optimizer_on == place))
    return 1 if findings else 0


def _look(
    hint: LauncherHint | None, config: RunConfig, environ: Mapping[str, str]
) -> tuple[list[RankHealth], list[PathEvent]]:
    """What all ranks found out, and the paths that a job would choose; where this one is alone, what it did."""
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
            with _patience(is_first=not hint.rank):
                world = _join()
                library = world.library
                check_world(hint, mpi_size=world.size, library=library)
                ranks = _look_together(world, own, errors, _folders(config, is_alone=False))
                return _try_paths(world, config, ranks)
        if is_installed("mpi4py"):
            library = load_library(begins=False)
            if not errors:
                find_launcher(environ)
    except LaunchError as error:
        errors.append(("MPI", f"{error}"))
        if hint is not None and hint.rank and not library:  # the first rank may wait in MPI for this one
            print(f"hpcps doctor: rank {hint.rank} on {own.host}: {error}", file=sys.stderr, flush=True)
            raise SystemExit(1) from error
    folders = try_folders(_folders(config, is_alone=True), {})
    versions = {**own.versions, "MPI": library}
    return [dataclasses.replace(own, versions=versions, errors=[*own.errors, *errors], folders=folders)], []


def _examine(environ: Mapping[str, str], *, launcher: str) -> RankHealth:
    """What a rank sees without the others."""
    import hpcps
    from hpcps import kernels as native
    from hpcps.core.host_memory import free_memory
    from hpcps.launch import probes
    from hpcps.launch.health import RankHealth

    errors: list[tuple[str, str]] = []

    def ask(line: str, package: str, module: str, function: str, otherwise: Any) -> Any:
        """What a function of ours says, unless the package that it needs does not load."""
        try:
            return getattr(importlib.import_module(f"hpcps.{module}"), function)()
        except Exception as error:  # a broken library may raise anything
            missing = (getattr(error, "name", None) or package).partition(".")[0]
            errors.append((line, f"cannot use {package}: {error}; pip install --force-reinstall {missing}"))
            return otherwise

    cpus, cores, num_cores = probes.processors(environ)
    speeds, ports = probes.interfaces()
    disk = os.statvfs("/dev/shm") if os.path.isdir("/dev/shm") else None
    torch = ask("software", "torch", "torch.device_info", "torch_versions", {})
    gpus, gpu_kinds = ask("GPUs", "torch", "torch.device_info", "gpus", ((), ())) if torch else ((), ())
    versions = {
        "Python": ".".join(map(str, sys.version_info[:2])),
        "hpcps": hpcps.__version__,
        **torch,
        "numpy": importlib.metadata.version("numpy"),
        "HDF5": ask("software", "h5py", "checkpoint.hdf5_file", "hdf5_version", ""),
        "driver": probes.driver_version(),
    }
    if native.why_not():
        errors.append(("kernels", native.why_not()))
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
        gpus=gpus,
        gpu_kinds=gpu_kinds,
        num_gpus=probes.num_gpus(environ),
        speeds=speeds,
        ports=ports,
    )


def _folders(config: RunConfig, *, is_alone: bool) -> dict[str, Path]:
    """Those that a run with these settings writes to, by their flags."""
    named = {
        "--log-dir": config.log.dir or ("" if is_alone else "hpcps-run"),
        "--checkpoint-dir": config.checkpoint.dir,
    }
    return {flag: Path(name).absolute() for flag, name in named.items() if name}


def _join() -> World:
    """Begin MPI, as a run does, but with whatever software this rank has."""
    from hpcps.launch.environment import has_infiniband, mpi_defaults
    from hpcps.transport.world import open_world

    os.environ.update(mpi_defaults(os.environ, has_infiniband=has_infiniband(), ranks_exceed_cores=True))
    return open_world(versions="")


def _look_together(
    world: World, own: RankHealth, errors: Sequence[tuple[str, str]], folders: Mapping[str, Path]
) -> list[RankHealth]:
    """Measure what lies between hosts, and gather what all ranks found. Collective: all ranks."""
    from hpcps.launch.health import Folder, RankHealth
    from hpcps.launch.probes import PREFIX, existing_part, try_folders
    from hpcps.transport.survey import survey_hosts
    from hpcps.transport.world import gather_texts

    survey = survey_hosts(world)
    with contextlib.ExitStack() as files:
        shown = {}
        for flag, path in folders.items() if world.rank == 0 else ():
            with contextlib.suppress(OSError):  # which is told below
                name = files.enter_context(tempfile.NamedTemporaryFile(dir=existing_part(path), prefix=PREFIX)).name
                shown[flag] = name
        shown = json.loads(gather_texts(world.control, json.dumps(shown))[0])
        found = dataclasses.replace(
            own,
            versions={**own.versions, "MPI": world.library},
            errors=[*own.errors, *errors],
            folders=try_folders(folders, shown) if world.ranks[world.rank].local_rank == 0 else (),
            **dataclasses.asdict(survey),
        )
        texts = gather_texts(world.control, json.dumps(dataclasses.asdict(found)))
    ranks = map(json.loads, texts)
    return [RankHealth(**{**rank, "folders": [Folder(**each) for each in rank["folders"]]}) for rank in ranks]


def _try_paths(world: World, config: RunConfig, ranks: list[RankHealth]) -> tuple[list[RankHealth], list[PathEvent]]:
    """Make a job's start-up trials where every rank's software works; a refusal is a finding. Collective: all ranks."""
    if any(rank.errors or rank.versions != ranks[0].versions for rank in ranks):
        return ranks, []
    from hpcps.cli.path_trials import try_paths

    try:
        return ranks, try_paths(world, config)
    except (ChannelError, ConfigError, LaunchError) as error:
        return [dataclasses.replace(ranks[0], errors=[("MPI", str(error))]), *ranks[1:]], []


@contextlib.contextmanager
def _patience(*, is_first: bool) -> Iterator[None]:
    """End this process where ranks wait for each other for ever; the first one says so.

    While a rank is still in MPI's own start no thread of Python runs, and the launcher has to tell.
    """
    from hpcps.launch.sockets import overdue

    def give_up() -> None:
        if is_first:
            text = (
                f"hpcps doctor: cannot reach all ranks: no answer for {_PATIENCE_S:.0f} s; let hosts reach each other"
                " by TCP on all ports, or name the interface that they share: export OMPI_MCA_btl_tcp_if_include=eth0\n"
            )
            os.write(2, text.encode())
        os._exit(1)

    with overdue(_PATIENCE_S + (0 if is_first else _LATER_S), give_up):
        yield
