"""Look at this host: processors, interfaces, GPUs, folders. Needs the standard library only, and judges nothing."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from hpcps.launch.environment import cores_of
from hpcps.launch.health import Folder

__all__ = [
    "PREFIX",
    "driver_version",
    "existing_part",
    "interfaces",
    "num_gpus",
    "port_rates",
    "processors",
    "try_folders",
]

PREFIX = ".hpcps-doctor-"
"""Of files that are there for a moment."""
_UNLOCKED = ("FALSE", "0", "BEST_EFFORT")
"""Settings with which HDF5 does without locks."""


def processors(environ: Mapping[str, str]) -> tuple[list[int], list[int], int]:
    """Processors and cores that this rank may run on, and the number of cores that the job has on this host."""
    cpus = everywhere = os.sched_getaffinity(0)
    with contextlib.suppress(OSError):  # a container may refuse
        os.sched_setaffinity(0, range(os.cpu_count() or 1))  # the kernel leaves out those of other jobs
        everywhere = os.sched_getaffinity(0)
        os.sched_setaffinity(0, cpus)
    num_cores, given = len(cores_of(everywhere)), environ.get("SLURM_CPUS_ON_NODE", "")
    if given.isdigit():  # hardware threads
        num_cores = min(num_cores, -(-int(given) * num_cores // len(everywhere)))
    return sorted(cpus), sorted(cores_of(cpus)), num_cores


def interfaces(sys_root: Path = Path("/sys")) -> tuple[dict[str, int], list[str]]:
    """Mbit/s of each network interface that is up, 0: unknown; and which are hardware and no part of another one."""
    speeds, ports = {}, []
    for folder in sorted((sys_root / "class" / "net").glob("*")):
        if folder.name == "lo" or _read(folder / "operstate") not in ("up", "unknown"):
            continue
        speed = _read(folder / "speed")
        speeds[folder.name] = int(speed) if speed.isdigit() else 0
        if (folder / "device").exists() and not (folder / "master").exists():
            ports.append(folder.name)
    return speeds, ports


def port_rates() -> dict[str, float]:
    """Bytes a second that each of those ports is made for, 0: unknown."""
    speeds, ports = interfaces()
    return {name: 1e6 / 8 * speeds[name] for name in ports}


def num_gpus(environ: Mapping[str, str], dev_root: Path = Path("/dev")) -> int:
    """NVIDIA's GPUs that the job has on this host: those that the launcher gave it, else all."""
    found = sum(re.fullmatch(r"nvidia\d+", path.name) is not None for path in dev_root.glob("nvidia*"))
    given = environ.get("SLURM_GPUS_ON_NODE", "")
    num_given = int(given) if given.isdigit() else len(re.findall("[^,]+", environ.get("CUDA_VISIBLE_DEVICES", "")))
    return min(found, num_given or found)


def driver_version(proc_root: Path = Path("/proc")) -> str:
    """Version of NVIDIA's driver; empty: there is none."""
    found = re.search(r"\d+\.[\d.]+", _read(proc_root / "driver" / "nvidia" / "version"))
    return found[0] if found else ""


def existing_part(path: Path) -> Path:
    """The folder itself, or the one in which it would be made; what a private folder hides is not there."""
    return next((each for each in (path, *path.parents) if os.path.exists(each)), path)


def try_folders(wanted: Mapping[str, Path], shown: Mapping[str, str]) -> list[Folder]:
    """Write a file into each folder, or where it would be made, and lock it; nothing is left there.

    Args:
        wanted: folders by their flags.
        shown: by flag, a file that another host has in that folder.
    """
    places: dict[Path, list[str]] = {}
    for flag, path in wanted.items():
        places.setdefault(existing_part(path), []).append(flag)
    found = []
    for place, flags in places.items():
        fault, lock_fault = _try_file(place)
        sees = all(os.path.exists(shown[flag]) for flag in flags if flag in shown)
        found.append(Folder(flag=", ".join(flags), path=str(place), fault=fault, lock_fault=lock_fault, is_shared=sees))
    return found


def _try_file(folder: Path) -> tuple[str, str]:
    """Why no file can be written there, and why none can be locked; empty where it can."""
    try:
        with tempfile.TemporaryFile(dir=folder, prefix=PREFIX, buffering=0) as file:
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


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
