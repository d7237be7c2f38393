"""Collects facts about this host: CPUs, interfaces, GPUs, directories and libraries. ``health`` evaluates them."""

from __future__ import annotations

import ast
import contextlib
import importlib
import importlib.metadata
import os
import re
import sys
import tempfile
from collections.abc import Iterable, Mapping
from importlib.machinery import PathFinder
from pathlib import Path

from hpcps.core.patch_table import PATCHES, Patch, Use
from hpcps.core.patching import loaded_owner
from hpcps.core.paths import read_kernel_file
from hpcps.launch.environment import cores_of, integer_in
from hpcps.launch.health import Folder

__all__ = [
    "PREFIX",
    "cpu_layout",
    "driver_version",
    "interfaces",
    "missing_targets",
    "nearest_existing",
    "num_gpus",
    "port_rates",
    "try_folders",
]

PREFIX = ".hpcps-doctor-"
"""Name prefix of the doctor's temporary files."""


def cpu_layout(environ: Mapping[str, str]) -> tuple[list[int], list[int], int]:
    """The CPUs and the cores that this rank may run on, and the number of cores that the job has on this host."""
    cpus = everywhere = os.sched_getaffinity(0)
    with contextlib.suppress(OSError):  # a container may refuse
        os.sched_setaffinity(0, range(os.cpu_count() or 1))  # the kernel omits the CPUs of other jobs
        everywhere = os.sched_getaffinity(0)
        os.sched_setaffinity(0, cpus)
    num_cores = len(cores_of(everywhere))
    if given := integer_in(environ, "SLURM_CPUS_ON_NODE"):  # Slurm counts hardware threads
        num_cores = min(num_cores, -(-given * num_cores // len(everywhere)))
    return sorted(cpus), sorted(cores_of(cpus)), num_cores


def interfaces(sys_root: Path = Path("/sys")) -> tuple[dict[str, int], list[str]]:
    """The Mbit/s of each interface that is up (0: unknown), and the physical ports that are not in a bond or bridge."""
    speeds = {}
    ports = []
    for directory in sorted((sys_root / "class" / "net").glob("*")):
        if directory.name == "lo" or read_kernel_file(directory / "operstate") not in ("up", "unknown"):
            continue
        speed = read_kernel_file(directory / "speed")
        speeds[directory.name] = int(speed) if speed.isdigit() else 0
        if (directory / "device").exists() and not (directory / "master").exists():
            ports.append(directory.name)
    return speeds, ports


def port_rates() -> dict[str, float]:
    """The nominal bytes per second of each physical port; 0: unknown."""
    speeds, ports = interfaces()
    return {name: 1e6 / 8 * speeds[name] for name in ports}


def num_gpus(environ: Mapping[str, str], dev_root: Path = Path("/dev")) -> int:
    """The number of NVIDIA GPUs that the job has on this host: those that the launcher assigned, else all."""
    found = sum(re.fullmatch(r"nvidia\d+", path.name) is not None for path in dev_root.glob("nvidia*"))
    given = environ.get("SLURM_GPUS_ON_NODE", "")
    num_given = int(given) if given.isdigit() else len(re.findall("[^,]+", environ.get("CUDA_VISIBLE_DEVICES", "")))
    return min(found, num_given or found)


def driver_version(proc_root: Path = Path("/proc")) -> str:
    """The version of the NVIDIA driver; empty if there is none."""
    found = re.search(r"\d+\.[\d.]+", read_kernel_file(proc_root / "driver" / "nvidia" / "version"))
    return found[0] if found else ""


def nearest_existing(path: Path) -> Path:
    """The path or its nearest existing ancestor; a path inside an unreadable directory counts as missing."""
    return next((each for each in (path, *path.parents) if os.path.exists(each)), path)


def try_folders(wanted: Mapping[str, Path], markers: Mapping[str, str]) -> list[Folder]:
    """Write a temporary file in each directory, or in its nearest existing ancestor.

    Args:
        wanted: the directories, by flag.
        markers: by flag, a marker file that rank 0 has created in that directory.
    """
    places: dict[Path, list[str]] = {}
    for flag, path in wanted.items():
        places.setdefault(nearest_existing(path), []).append(flag)
    found = []
    for place, flags in places.items():
        sees = all(os.path.exists(markers[flag]) for flag in flags if flag in markers)
        found.append(Folder(flag=", ".join(flags), path=str(place), fault=_try_file(place), is_shared=sees))
    return found


def _try_file(directory: Path) -> str:
    """The error of writing a file in the directory; empty for success."""
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=PREFIX, buffering=0) as file:
            file.write(bytes(4096))
            os.fsync(file.fileno())
    except OSError as error:
        return error.strerror or f"{error}"
    return ""


# The doctor's check that the installed libraries have every attribute that hpcps replaces.


def missing_targets(rows: Iterable[Patch] = PATCHES) -> list[str]:
    """Return a sentence with the remedy for each row that lacks a target. Packages that are not installed pass."""
    sentences = []
    for row in rows:
        package = re.split("[.:]", row.owner)[0]
        is_loaded = row.owner.partition(":")[0] in sys.modules
        if not _is_expected(package, since=row.since) or not (row.is_importable or is_loaded):
            continue
        try:
            missing = _missing(row)
        except Exception as error:  # a broken library may raise anything
            sentences.append(f"cannot import {row.owner}, which hpcps patches: {error}; {_remedy(row, package)}")
            continue
        if missing:
            sentences.append(f"{row.owner} has no {', '.join(missing)}, which hpcps patches; {_remedy(row, package)}")
    return sentences


def _remedy(row: Patch, package: str) -> str:
    other = ", or pass --heterogeneous off" if row.use is Use.BALANCING else ""
    return f"install a version of {package} that hpcps is tested with{other}"


def _is_expected(package: str, *, since: tuple[int, ...]) -> bool:
    if package not in sys.modules:
        spec = PathFinder.find_spec(package)
        if spec is None or spec.origin is None:  # the latter is only a folder of that name
            return False
    return not since or tuple(map(int, re.findall(r"\d+", importlib.metadata.version(package))[:2])) >= since


def _missing(row: Patch) -> list[str]:
    module, _, kind = row.owner.partition(":")
    needed = [name for name in row.names if name not in row.optional]
    if module not in sys.modules and set(needed) <= _defined_names(module, kind):
        return []  # importing a framework takes many seconds, on every rank
    importlib.import_module(module)
    owner = loaded_owner(row)
    if owner is None:
        return needed
    if row.is_family:
        return [] if any(map(row.covers, dir(owner))) else needed
    return [name for name in needed if not hasattr(owner, name)]


def _defined_names(module: str, kind: str) -> set[str]:
    """Return the functions that the file of a module, or a class in it, defines itself. Nothing is imported."""
    spec = None
    for part in module.split("."):
        spec = PathFinder.find_spec(part, None if spec is None else list(spec.submodule_search_locations or ()))
        if spec is None:
            return set()
    if spec is None or not (spec.origin or "").endswith(".py"):
        return set()
    body = ast.parse(Path(spec.origin or "").read_bytes()).body
    if kind:
        body = next((each.body for each in body if isinstance(each, ast.ClassDef) and each.name == kind), [])
    return {each.name for each in body if isinstance(each, ast.FunctionDef)}
