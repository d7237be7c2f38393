"""The doctor's checks: each fault gives exactly its own finding, and healthy hosts give none."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import pytest

from hpcps.core.units import GiB, MiB
from hpcps.launch.health import Folder, RankHealth, find_faults
from hpcps.launch.health_table import fold_names, report

HOSTS = ("gn1", "gn2", "gn3", "gn4")
CPUS = ((0, 1), (2, 3))
"""Of the two ranks of a host."""
RUN = Folder(flag="--log-dir", path="/shared/run")
BOTH = dataclasses.replace(RUN, flag="--log-dir, --checkpoint-dir")
SOFTWARE = {"Python": "3.11", "torch": "2.6.0", "numpy": "2.4.6", "MPI": "Open MPI v5.0.11"}
ON_GPUS = {**SOFTWARE, "CUDA": "12.4", "driver": "550.54"}


def healthy(host: str, local_rank: int) -> RankHealth:
    return RankHealth(
        host=host,
        launcher="srun",
        versions=SOFTWARE,
        kernels="avx2",
        cpus=CPUS[local_rank],
        cores=CPUS[local_rank],
        num_cores=4,
        memory_bytes=16 * GiB,
        shared_bytes=8 * GiB,
        shared_total_bytes=8 * GiB,
        speeds={"eth0": 1000, "ib0": 0, "docker0": 0},
        ports=["eth0", "ib0"],
        folders=() if local_rank else (RUN,),
        interface="" if local_rank else "eth0",
        rates={} if local_rank else {other: 1.1e8 for other in HOSTS if other != host},
        clock_ahead_s=0.0 if local_rank or host == "gn1" else 0.002,
    )


def job(changes: Mapping[str, Mapping[str, Any]], **everywhere: Any) -> list[RankHealth]:
    """Two ranks on each of four hosts, but for what is said of all or of ``host`` or ``host/local rank``."""
    return [
        dataclasses.replace(
            healthy(host, local), **{**everywhere, **changes.get(host, {}), **changes.get(f"{host}/{local}", {})}
        )
        for host in HOSTS
        for local in range(2)
    ]


def gpus(*seen: str, **more: Any) -> dict[str, Any]:
    return {"versions": ON_GPUS, "num_gpus": 2, "gpus": seen, **more}


SLOW = {other: 1.2e7 for other in HOSTS if other != "gn3"}
TO_SLOW = {f"{host}/0": {"rates": {**healthy(host, 0).rates, "gn3": 1.2e7}} for host in HOSTS if host != "gn3"}
ONE_SLOW = {"rates": {"gn2": 1.1e8, "gn3": 1.1e8, "gn4": 1.2e7}}
OTHER_SLOW = {"rates": {"gn1": 1.2e7, "gn2": 1.1e8, "gn3": 1.1e8}}
IDLE_IB = {"speeds": {"eth0": 1000, "ib0": 100_000}}

# the injected fault; then the expected hosts, table row, part of the message, and fix
FAULTS = {
    "a container of its own": (
        {"gn3/1": {"namespaces": [7, 8]}},
        ("gn3", "/dev/shm", "separate containers", "--sharens"),
    ),
    "another torch": (
        {"gn3": {"versions": {**SOFTWARE, "torch": "2.4.1"}}},
        ("gn3", "software", "torch 2.4.1", "pip install torch==2.6.0"),
    ),
    "another Python": (
        {"gn3/1": {"versions": {**SOFTWARE, "Python": "3.10", "numpy": "1.26.4"}}},
        ("gn3", "software", "Python 3.10, numpy 1.26.4", "use one environment on all hosts"),
    ),
    "another driver": (
        {host: gpus("a", "b", versions={**ON_GPUS, "driver": "2" if host == "gn3" else "1"}) for host in HOSTS},
        ("gn3", "software", "driver 2", "install the NVIDIA driver 1"),
    ),
    "another CUDA": (
        {"gn2": gpus("a", "b"), "gn3": gpus("a", "b", versions={**ON_GPUS, "CUDA": "11.8"})},
        ("gn3", "software", "CUDA 11.8", "pip install --force-reinstall torch"),
    ),
    "ranks bound to one core": (
        {"gn3": {"cpus": (0,), "cores": (0,)}},
        ("gn3", "cores", "2 ranks may run on 1 of 4 cores", "srun --cpu-bind=none"),
    ),
    "more threads than cores": (
        {"gn3": {"omp_num_threads": "4"}},
        ("gn3", "cores", "2 ranks with 8 threads on 4 CPUs", "export OMP_NUM_THREADS=2"),
    ),
    "more ranks than cores": (
        {"gn3": {"cpus": (0,), "cores": (0,), "num_cores": 1}},
        ("gn3", "cores", "2 ranks with 2 threads on 1 CPU", "fewer ranks on this host: srun --ntasks-per-node"),
    ),
    "little memory": (
        {"gn3": {"memory_bytes": GiB}},
        ("gn3", "memory", "1.0 GiB free for 2 ranks", "sbatch --mem=0"),
    ),
    "a tiny /dev/shm": (
        {"gn3": {"shared_bytes": 64 * MiB, "shared_total_bytes": 64 * MiB}},
        ("gn3", "/dev/shm", "64.0 MiB of 64.0 MiB free", "mount -o remount,size=1G /dev/shm"),
    ),
    "a full /dev/shm": (
        {"gn3": {"shared_bytes": 0}},
        ("gn3", "/dev/shm", "0 B of 8.0 GiB free", "ls -lS /dev/shm"),
    ),
    "a clock that is late": (
        {"gn3/0": {"clock_ahead_s": -12.0}},
        ("gn3", "clock", "12.0 s behind", "sudo chronyc makestep"),
    ),
    "the first host's clock is late": (
        {f"{host}/0": {"clock_ahead_s": 12.0} for host in HOSTS[1:]},
        ("gn1", "clock", "12.0 s behind", "sudo chronyc makestep"),
    ),
    "a slow host": (
        {**TO_SLOW, "gn3/0": {"rates": SLOW}},
        ("gn3", "network", "96 Mb/s to other hosts", "ethtool eth0; until then srun --exclude=gn3"),
    ),
    "a slow link": (
        {"gn1/0": ONE_SLOW, "gn4/0": OTHER_SLOW},
        ("gn1", "network", "96 Mb/s to gn4", "ethtool eth0"),
    ),
    "a quicker interface": (
        {"gn1": IDLE_IB, "gn3": IDLE_IB},
        ("gn1 gn3", "network", "MPI uses eth0, and ib0 with 100 Gb/s is idle", "OMPI_MCA_btl_tcp_if_include=ib0"),
    ),
    "a folder that cannot be written": (
        {"gn3/0": {"folders": [dataclasses.replace(RUN, fault="Read-only file system")]}},
        ("gn3", "--log-dir", "cannot write to /shared/run: Read-only file system", "--log-dir=DIR elsewhere"),
    ),
    "a folder of one host alone": (
        {"gn3/0": {"folders": [dataclasses.replace(BOTH, is_shared=False, fault="No such file or directory")]}},
        (
            "gn3",
            BOTH.flag,
            "this host does not see the files that rank 0 writes in /shared/run",
            "--log-dir=DIR on a file system",
        ),
    ),
    "kernels that were not built": (
        {
            "gn3": {
                "kernels": "numpy",
                "errors": [["kernels", "cannot import it: it was not built; install a compiler"]],
            }
        },
        ("gn3", "kernels", "cannot import it: it was not built", "install a compiler"),
    ),
    "a rank that sees no GPU": (
        {"gn3/0": gpus("a"), "gn3/1": gpus()},
        ("gn3", "GPUs", "1 of 2 ranks can see none of 2 GPUs", "srun --gpus-per-task=1"),
    ),
    "one GPU for all ranks, and one idle": (
        {"gn3": gpus("a")},
        ("gn3", "GPUs", "2 ranks share 1 of 2 GPUs", "srun --gpus-per-task=1"),
    ),
    "a torch without GPUs": (
        {"gn3": {"num_gpus": 2}},
        ("gn3", "GPUs", "2 of 2 ranks can see none of 2 GPUs", "install a GPU build of torch"),
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_each_fault_gives_its_finding_and_no_other(name: str) -> None:
    changes, (hosts, line, got, remedy) = FAULTS[name]
    findings = find_faults(job(changes))
    assert [(each.host, each.line) for each in findings] == [(host, line) for host in hosts.split()]
    assert got in findings[0].got and remedy in findings[0].remedy


HEALTHY: dict[str, dict[str, Mapping[str, Any]]] = {
    "all alike": {},
    "hosts with GPUs have a build of their own": {"gn3": gpus("a", "b")},
    "each rank its GPU": {"gn3/0": gpus("a"), "gn3/1": gpus("b")},
    "a worker and a server on the only GPU": {"gn3": gpus("a", num_gpus=1)},
    "one host alone has a quicker interface": {"gn3": IDLE_IB},
    "all ports are parts of others, and a bridge claims to be quick": {
        host: {"speeds": {"eth0": 1000, "bond0": 2000, "docker0": 10_000}, "ports": []} for host in HOSTS
    },
    "a host whose links nobody had time to measure": {
        **{f"{host}/0": {"rates": {other: 1e8 for other in HOSTS[:3] if other != host}} for host in HOSTS[:3]},
        "gn4/0": {"rates": {}},
    },
    "links differ by half": {"gn3/0": {"rates": {"gn1": 6e7, "gn2": 6e7, "gn4": 6e7}}},
    "links in memory are as quick as they like": {
        **{f"{host}/0": {"rates": {other: 2e9 for other in HOSTS if other != host}} for host in HOSTS[:3]},
        "gn4/0": {"rates": {}},
        "gn3/0": {"rates": {"gn1": 1e8}},
        "gn1/0": {"rates": {"gn2": 2e9, "gn4": 1e8}},
        "gn2/0": {"rates": {"gn3": 1e8, "gn4": 2e9}},
    },
    "a link past the kernel": {host: {**IDLE_IB, "interface": ""} for host in HOSTS},
}


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_hosts_give_none(name: str) -> None:
    assert find_faults(job(HEALTHY[name])) == ()


FOUR = ("a", "b", "c", "d")


@pytest.mark.parametrize(
    ("seen", "num_servers", "got"),
    [
        ([FOUR] * 5, 1, []),
        ([(), *((gpu,) for gpu in FOUR)], 1, []),
        ([(), (), *((gpu,) for gpu in FOUR)], 1, ["2 of 6 ranks can see none of 8 GPUs"]),
        ([(), (), *((gpu,) for gpu in FOUR)], 2, []),
        ([()], 1, ["1 of 1 rank can see none of 8 GPUs"]),
    ],
)
def test_servers_need_no_gpu(seen: list[tuple[str, ...]], num_servers: int, got: list[str]) -> None:
    rank = dataclasses.replace(healthy("gn1", 0), rates={}, num_gpus=8, cpus=range(8), cores=range(8), num_cores=8)
    ranks = [dataclasses.replace(rank, gpus=each) for each in seen]
    assert [each.got for each in find_faults(ranks, num_servers=num_servers)] == got


def test_a_single_rank_passes() -> None:
    alone = dataclasses.replace(healthy("gn1", 0), launcher="", rates={}, interface="", cores=range(4), cpus=range(4))
    assert find_faults([alone]) == ()
    assert report([alone], ()).startswith("OK: 1 rank on 1 host\n\ngn1 (rank 0)\n")


def test_the_report_lists_failures_first_with_their_fix() -> None:
    ranks = job({"gn3/0": {"clock_ahead_s": -12.0}})
    assert report(ranks, find_faults(ranks)).splitlines() == [
        "FAIL: 1 problem on gn3 (8 ranks on 4 hosts)",
        "",
        "gn3 (rank 4-5)",
        "  software    Python 3.11, torch 2.6.0, numpy 2.4.6",
        "  MPI         Open MPI v5.0.11, by srun",
        "  network     eth0 of 1 Gb/s, measured 880 Mb/s",
        "  GPUs        none",
        "  cores       4 for 2 ranks, 2 threads each",
        "  memory      16.0 GiB free",
        "  /dev/shm    8.0 GiB free",
        "  clock       12.0 s from the first host's",
        "              FAIL: clock is 12.0 s behind (limit 1 s). Fix: sudo chronyc makestep, or"
        " sudo timedatectl set-ntp true",
        "  kernels     avx2",
        "  --log-dir   OK, can write under /shared/run",
        "",
        "3 identical hosts: gn[1-2,4] (rank 0-3,6-7)",
        "  software    Python 3.11, torch 2.6.0, numpy 2.4.6",
        "  MPI         Open MPI v5.0.11, by srun",
        "  network     eth0 of 1 Gb/s, measured 880 Mb/s",
        "  GPUs        none",
        "  cores       4 for 2 ranks, 2 threads each",
        "  memory      16.0 GiB free",
        "  /dev/shm    8.0 GiB free",
        "  clock       0.0 ms to 2.0 ms from the first host's",
        "  kernels     avx2",
        "  --log-dir   OK, can write under /shared/run",
    ]


@pytest.mark.parametrize(
    ("names", "text"),
    [
        (["gn1", "gn2", "gn3", "gn7", "login"], "gn[1-3,7] login"),
        (["n08", "n09", "n10", "n11"], "n[08-11]"),
        (["0", "1", "2", "10"], "0-2,10"),
        (["gn1"], "gn1"),
        (["gn", "gn0", "gn1"], "gn gn[0-1]"),
    ],
)
def test_names_are_short(names: list[str], text: str) -> None:
    assert fold_names(names) == text
