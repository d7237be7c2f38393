"""Collects facts about this host: CPUs, interfaces, GPUs and directories. ``health`` evaluates them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from hpcps.core.paths import read_kernel_file
from hpcps.launch.environment import cores_of
from hpcps.launch.health import Folder

__all__ = [
    "PREFIX",
    "driver_version",
    "nearest_existing",
    "interfaces",
    "num_gpus",
    "port_rates",
    "cpu_layout",
    "try_folders",
]

PREFIX = ".hpcps-doctor-"
"""Name prefix of the doctor's temporary files."""
_UNLOCKED = ("FALSE", "0", "BEST_EFFORT")
"""Values of HDF5_USE_FILE_LOCKING with which HDF5 works without locks."""


def cpu_layout(environ: Mapping[str, str]) -> tuple[list[int], list[int], int]:
    """The CPUs and the cores that this rank may run on, and the number of cores that the job has on this host."""
    cpus = everywhere = os.sched_getaffinity(0)
    with contextlib.suppress(OSError):  # a container may refuse
        os.sched_setaffinity(0, range(os.cpu_count() or 1))  # the kernel omits the CPUs of other jobs
        everywhere = os.sched_getaffinity(0)
        os.sched_setaffinity(0, cpus)
    num_cores = len(cores_of(everywhere))
    given = environ.get("SLURM_CPUS_ON_NODE", "")
    if given.isdigit():  # Slurm counts hardware threads
        num_cores = min(num_cores, -(-int(given) * num_cores // len(everywhere)))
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
    """Write and lock a temporary file in each directory, or in its nearest existing ancestor.

    Args:
        wanted: the directories, by flag.
        markers: by flag, a marker file that rank 0 has created in that directory.
    """
    places: dict[Path, list[str]] = {}
    for flag, path in wanted.items():
        places.setdefault(nearest_existing(path), []).append(flag)
    found = []
    for place, flags in places.items():
        fault, lock_fault = _try_file(place)
        sees = all(os.path.exists(markers[flag]) for flag in flags if flag in markers)
        found.append(Folder(flag=", ".join(flags), path=str(place), fault=fault, lock_fault=lock_fault, is_shared=sees))
    return found


def _try_file(directory: Path) -> tuple[str, str]:
    """The errors of writing and of locking a file in the directory; empty for success."""
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=PREFIX, buffering=0) as file:
            file.write(bytes(4096))
            os.fsync(file.fileno())
            try:
                if os.environ.get("HDF5_USE_FILE_LOCKING", "").upper() not in _UNLOCKED:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                return "", error.strerror or f"{error}"
    except OSError as error:
        return error.strerror or f"{error}", ""
    return "", ""
