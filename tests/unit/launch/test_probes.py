"""The facts that the doctor collects about a host: interfaces, GPUs, CPUs and directories."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from hpcps.launch import probes
from hpcps.launch.probes import cpu_layout, driver_version, interfaces, nearest_existing, num_gpus, try_folders


def test_interfaces_that_are_up_and_those_of_hardware(tmp_path: Path) -> None:
    # name: state, speed, hardware, part of another one
    given = {
        "lo": ("unknown", "", False, False),
        "eth0": ("up", "25000", True, False),
        "eth1": ("up", "25000", True, True),
        "bond0": ("up", "50000", False, False),
        "ib0": ("down", "100000", True, False),
        "ens3": ("up", "-1", True, False),
    }
    for name, (state, speed, is_hardware, is_part) in given.items():
        folder = tmp_path / "class" / "net" / name
        folder.mkdir(parents=True)
        (folder / "operstate").write_text(f"{state}\n")
        if speed:
            (folder / "speed").write_text(f"{speed}\n")
        for link, is_ready in (("device", is_hardware), ("master", is_part)):
            if is_ready:
                (folder / link).mkdir()
    assert interfaces(tmp_path) == ({"bond0": 50000, "ens3": 0, "eth0": 25000, "eth1": 25000}, ["ens3", "eth0"])


def test_gpus_and_their_driver(tmp_path: Path) -> None:
    assert (num_gpus({}, tmp_path), driver_version(tmp_path)) == (0, "")
    for name in ("nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()
    folder = tmp_path / "driver" / "nvidia"
    folder.mkdir(parents=True)
    for kind in ("NVIDIA UNIX x86_64 Kernel Module", "NVIDIA UNIX Open Kernel Module for x86_64"):
        (folder / "version").write_text(f"NVRM version: {kind}  550.54.15  Release Build\nGCC version: 12.2.0\n")
        assert (num_gpus({}, tmp_path), driver_version(tmp_path)) == (2, "550.54.15")
    assert num_gpus({"CUDA_VISIBLE_DEVICES": "1"}, tmp_path) == 1, "the others are not the job's"
    assert num_gpus({"CUDA_VISIBLE_DEVICES": "0", "SLURM_GPUS_ON_NODE": "2"}, tmp_path) == 2, "of all its ranks"


def test_cpus_are_those_that_this_rank_is_bound_to() -> None:
    before = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, {min(before)})
        cpus, cores, num_cores = cpu_layout({})
        assert (cpus, len(cores)) == ([min(before)], 1)
        assert num_cores >= 1 and os.sched_getaffinity(0) == {min(before)}
        assert cpu_layout({"SLURM_CPUS_ON_NODE": "1"})[2] == 1
    finally:
        os.sched_setaffinity(0, before)


def test_slurm_counts_hardware_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    affinity = [set(range(16))]
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: affinity[-1])
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, cpus: affinity.append(set(cpus)))
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(probes, "cores_of", lambda cpus: {cpu // 2 for cpu in cpus})
    assert cpu_layout({"SLURM_CPUS_ON_NODE": "16"}) == (list(range(16)), list(range(8)), 8)
    assert cpu_layout({})[2] == 32


def test_a_container_that_forbids_cpu_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "sched_setaffinity", refuse)
    cpus, cores, num_cores = cpu_layout({})
    assert (cpus, num_cores) == (sorted(os.sched_getaffinity(0)), len(cores))


def test_a_folder_in_a_private_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Root may read everything, so the refusal is mocked."""
    private, stat = tmp_path / "private", os.stat
    private.mkdir()

    def refuse(path: str | Path, **more: bool) -> os.stat_result:
        if private in Path(path).parents:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **more)

    monkeypatch.setattr(os, "stat", refuse)
    assert nearest_existing(private / "run" / "logs") == private


def test_folders_are_tried_where_they_would_be_made_and_nothing_is_left(tmp_path: Path) -> None:
    wanted = {"--log-dir": tmp_path / "a" / "b", "--checkpoint-dir": tmp_path / "c"}
    assert nearest_existing(wanted["--log-dir"]) == tmp_path
    (folder,) = try_folders(wanted, {"--log-dir": str(tmp_path)})
    assert (folder.flag, folder.path) == ("--log-dir, --checkpoint-dir", str(tmp_path))
    assert (folder.fault, folder.is_shared) == ("", True)
    assert list(tmp_path.iterdir()) == []


def test_folder_problems_are_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (folder,) = try_folders({"--log-dir": tmp_path / "file" / "a"}, {"--log-dir": str(tmp_path / "not there")})
    assert (folder.fault, folder.is_shared) == ("Not a directory", False)
