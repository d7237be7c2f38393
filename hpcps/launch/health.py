"""The doctor's checks: turns the facts that the ranks collected into findings. It measures nothing itself."""

from __future__ import annotations

import math
import shlex
import statistics
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.core.units import GiB, MiB, counted, format_bit_rate, format_bytes
from hpcps.launch.threads import choose_threads

__all__ = ["Finding", "Folder", "RankHealth", "by_host", "find_faults", "num_threads"]

_MAX_SKEW_S = 1.0
"""Largest clock skew between hosts, whose file times and logs are compared."""
_SLOW_FRAC = 1 / 4
"""A link is slow below this fraction of the typical bandwidth; noise alone causes a factor of two."""
_FASTER = 2
"""An idle interface is reported if it is this many times as fast as the one in use."""
_BYTES_PER_RANK = GiB
"""Free memory needed per rank; torch and MPI take a third of it before any model exists."""
_SHARED_BYTES_PER_RANK = 32 * MiB
_SHARED_BYTES = 256 * MiB
"""Free space needed in /dev/shm: per rank for MPI's segments, and in total for the batches of DataLoader workers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Folder:
    """A directory of the run, as one host sees it.

    Args:
        flag: the flag that names it.
        path: its path.
        fault: the error from writing a file there; empty for success.
        is_shared: this host sees the files that rank 0 writes there.
    """

    flag: str
    path: str
    fault: str = ""
    is_shared: bool = True

    @property
    def is_usable(self) -> bool:
        """Whether it passes all checks."""
        return self.is_shared and not self.fault


@dataclass(frozen=True, slots=True, kw_only=True)
class RankHealth:
    """The facts that one rank collected. Only the first rank of each host has the measurements between hosts.

    Args:
        host: the host's name.
        launcher: the launcher that started the rank; empty for none.
        versions: software versions, which must match on all ranks that have the software.
        errors: pairs of a row name in the host's table and a sentence that ends in the remedy.
        kernels: the kernel implementation in use.
        cpus: the rank's CPU affinity.
        cores: the same, with one number for all hardware threads of a core.
        num_cores: cores that the job has on this host.
        omp_num_threads: the user's OMP_NUM_THREADS.
        memory_bytes: free memory of the host; 0: unknown.
        shared_bytes: free space in /dev/shm.
        shared_total_bytes: size of /dev/shm; 0 if it does not exist.
        namespaces: its user and process namespaces; only ranks that share both can map each other's memory.
        gpus: the visible GPUs, by an identifier that is the same on all ranks of the host.
        gpu_kinds: their models and compute precisions.
        num_gpus: GPUs that the job has on this host.
        speeds: Mbit/s of the interfaces that are up; 0: unknown.
        ports: physical interfaces that are not in a bond or bridge.
        folders: the directories of the run.
        interface: the interface that carries MPI traffic to other hosts; empty if none, or if MPI bypasses the kernel.
        rates: measured bytes per second to other hosts.
        clock_ahead_s: clock offset from the host of rank 0.
    """

    host: str
    launcher: str = ""
    versions: Mapping[str, str] = field(default_factory=dict)
    errors: Sequence[Sequence[str]] = ()
    kernels: str = ""
    cpus: Sequence[int] = (0,)
    cores: Sequence[int] = (0,)
    num_cores: int = 1
    omp_num_threads: str = ""
    memory_bytes: int = 0
    shared_bytes: int = 0
    shared_total_bytes: int = 0
    namespaces: Sequence[int] = ()
    gpus: Sequence[str] = ()
    gpu_kinds: Sequence[str] = ()
    num_gpus: int = 0
    speeds: Mapping[str, int] = field(default_factory=dict)
    ports: Sequence[str] = ()
    folders: Sequence[Folder] = ()
    interface: str = ""
    rates: Mapping[str, float] = field(default_factory=dict)
    clock_ahead_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A failed check on one host.

    Args:
        host: the host's name.
        line: the row of the host's table that it belongs to.
        got: what was found.
        need: the requirement, such as ``limit 1 s`` or ``need 2 GiB``; empty if ``got`` states it.
        remedy: the command or change that fixes it.
    """

    host: str
    line: str
    got: str
    need: str
    remedy: str


_Hosts = Mapping[str, Sequence[RankHealth]]


def find_faults(ranks: Sequence[RankHealth], *, num_servers: int = 1) -> tuple[Finding, ...]:
    """Run all checks.

    Args:
        ranks: all ranks of the job, in rank order.
        num_servers: the number of ranks that need no GPU.
    """
    hosts = by_host(ranks)
    rules = _errors, _software, _cores, _memory, _shared_memory, _clocks, _links, _interfaces, _folders
    found = [finding for rule in rules for finding in rule(hosts)]
    return (*found, *_gpus(hosts, num_servers))


def by_host(ranks: Sequence[RankHealth]) -> _Hosts:
    """The ranks of each host, with the hosts ordered by their first rank."""
    hosts: dict[str, list[RankHealth]] = {}
    for rank in ranks:
        hosts.setdefault(rank.host, []).append(rank)
    return hosts


def num_threads(ranks: Sequence[RankHealth]) -> list[int]:
    """Threads that each rank of a host will use."""
    return [
        choose_threads(
            {"OMP_NUM_THREADS": rank.omp_num_threads},
            num_cores=len(rank.cores),
            cpus=rank.cpus,
            others=[other.cpus for other in ranks if other is not rank],
        ).number
        for rank in ranks
    ]


def _errors(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        for line, sentence in dict.fromkeys((line, sentence) for rank in ranks for line, sentence in rank.errors):
            got, _, remedy = " ".join(sentence.split()).rpartition("; ")
            yield Finding(host=host, line=line, got=got, need="", remedy=remedy)


def _software(hosts: _Hosts) -> Iterator[Finding]:
    """Report versions that differ from the majority's; on a tie the first rank's version counts."""
    everyone = [rank for ranks in hosts.values() for rank in ranks]
    names = dict.fromkeys(name for rank in everyone for name in rank.versions)
    typical = {name: Counter(filter(None, (r.versions.get(name) for r in everyone))).most_common(1) for name in names}
    need = {name: found[0][0] for name, found in typical.items() if found}
    for host, ranks in hosts.items():
        other: dict[str, str] = {}
        for rank in ranks:
            other |= {name: text for name, text in rank.versions.items() if text and text != need[name]}
        if other:
            yield Finding(
                host=host,
                line="software",
                got=", ".join(f"{name} {text}" for name, text in other.items()),
                need="need " + ", ".join(f"{name} {need[name]}" for name in other) + " as on most ranks",
                remedy=_same_software({name: need[name] for name in other}),
            )


def _same_software(need: Mapping[str, str]) -> str:
    if "Python" in need or "MPI" in need:
        return "use one environment on all hosts"
    packages = [f"{name}=={need[name]}" for name in ("hpcps", "torch", "numpy") if name in need]
    commands = [f"pip install {' '.join(packages)}"] if packages else []
    if "driver" in need:
        commands.append(f"install the NVIDIA driver {need['driver']}")
    return ", and ".join(commands) or "pip install --force-reinstall torch h5py, with one --index-url for all hosts"


def _cores(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        cores = {core for rank in ranks for core in rank.cores}
        cpus = {cpu for rank in ranks for cpu in rank.cpus}
        num_cores = max(rank.num_cores for rank in ranks)
        threads = num_threads(ranks)
        who = counted(len(ranks), "rank")
        if len(cores) < num_cores and (len(cores) < len(ranks) or 2 * len(cores) <= num_cores):
            yield Finding(
                host=host,
                line="cores",
                got=f"{who} may run on {len(cores)} of {counted(num_cores, 'core')}",
                need="need all of them",
                remedy=_by_launcher(ranks[0], srun="srun --cpu-bind=none", mpirun="mpirun --bind-to none"),
            )
        elif sum(threads) > len(cpus):
            fewer = _by_launcher(ranks[0], srun="srun --ntasks-per-node", mpirun="mpirun --host NAME:SLOTS")
            yield Finding(
                host=host,
                line="cores",
                got=f"{who} with {counted(sum(threads), 'thread')} on {counted(len(cpus), 'CPU')}",
                need="limit one thread per CPU",
                remedy=f"export OMP_NUM_THREADS={len(cpus) // len(ranks)}"
                if len(cpus) >= len(ranks)
                else f"fewer ranks on this host: {fewer}",
            )


def _by_launcher(rank: RankHealth, *, srun: str, mpirun: str) -> str:
    return srun if rank.launcher == "srun" else mpirun


def _memory(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        free_bytes = min(rank.memory_bytes for rank in ranks)
        need_bytes = _BYTES_PER_RANK * len(ranks)
        if 0 < free_bytes < need_bytes:
            yield Finding(
                host=host,
                line="memory",
                got=f"{format_bytes(free_bytes)} free for {counted(len(ranks), 'rank')}",
                need=f"need {format_bytes(need_bytes)}",
                remedy=_by_launcher(
                    ranks[0], srun="sbatch --mem=0, or --ntasks-per-node for fewer ranks", mpirun="fewer ranks there"
                ),
            )


def _shared_memory(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        if any(rank.namespaces != ranks[0].namespaces for rank in ranks):
            got, remedy = "the ranks are in separate containers", "apptainer exec --sharens, or one container per host"
            yield Finding(host=host, line="/dev/shm", got=got, need="need shared memory", remedy=remedy)
        free_bytes = ranks[0].shared_bytes
        total_bytes = ranks[0].shared_total_bytes
        need_bytes = max(_SHARED_BYTES, _SHARED_BYTES_PER_RANK * len(ranks))
        if free_bytes < need_bytes:
            enough = total_bytes >= need_bytes
            size = -(-2 * need_bytes // GiB)
            yield Finding(
                host=host,
                line="/dev/shm",
                got=f"{format_bytes(free_bytes)} of {format_bytes(total_bytes)} free",
                need=f"need {format_bytes(need_bytes)}",
                remedy="ls -lS /dev/shm, and remove the files of finished jobs"
                if enough
                else f"mount -o remount,size={size}G /dev/shm, or docker run --shm-size={size}g",
            )


def _clocks(hosts: _Hosts) -> Iterator[Finding]:
    """Report clocks that differ from the first host's; if most do, report the first host's clock instead."""
    ahead_s = {host: ranks[0].clock_ahead_s for host, ranks in hosts.items()}
    wrong = [each for each in ahead_s.values() if abs(each) > _MAX_SKEW_S]
    right_s = statistics.median_low(wrong) if 2 * len(wrong) > len(hosts) else 0.0
    for host, each in ahead_s.items():
        if abs(each - right_s) > _MAX_SKEW_S:
            yield Finding(
                host=host,
                line="clock",
                got=f"clock is {abs(each - right_s):.1f} s {'ahead' if each > right_s else 'behind'}",
                need=f"limit {_MAX_SKEW_S:.0f} s",
                remedy="sudo chronyc makestep, or sudo timedatectl set-ntp true",
            )


def _links(hosts: _Hosts) -> Iterator[Finding]:
    """Report a host if none of its links is fast, and a single link if both of its hosts have faster ones."""
    rates: dict[frozenset[str], float] = {}
    for host, ranks in hosts.items():
        for other, rate in ranks[0].rates.items():
            pair = frozenset((host, other))
            rates[pair] = max(rate, rates.get(pair, 0.0))
    best = {host: max((rate for pair, rate in rates.items() if host in pair), default=0.0) for host in hosts}
    nominal = 1.25e5 * statistics.median_high(ranks[0].speeds.get(ranks[0].interface, 0) for ranks in hosts.values())
    # links through one machine's memory can exceed the nominal rate
    typical = min(statistics.median_high(best.values()), nominal or math.inf)
    slow = [host for host, rate in best.items() if 0 < rate < _SLOW_FRAC * typical]
    for host in slow:
        yield _slow(host, f"{format_bit_rate(best[host])} to other hosts", typical, hosts[host][0])
    for pair, rate in rates.items():
        if rate < _SLOW_FRAC * typical and pair.isdisjoint(slow):
            first, second = sorted(pair, key=list(hosts).index)
            yield _slow(first, f"{format_bit_rate(rate)} to {second}", typical, hosts[first][0])


def _slow(host: str, got: str, typical: float, rank: RankHealth) -> Finding:
    leave_out = _by_launcher(rank, srun=f"srun --exclude={host}", mpirun="mpirun --host without it")
    return Finding(
        host=host,
        line="network",
        got=got,
        need=f"need about {format_bit_rate(typical)} as between the other hosts",
        remedy=f"check cable and port: ethtool {rank.interface or 'INTERFACE'}; until then {leave_out}",
    )


def _interfaces(hosts: _Hosts) -> Iterator[Finding]:
    """Report a faster interface that MPI does not use, if at least two hosts have one."""
    faster: dict[str, str] = {}
    for host, (rank, *_) in hosts.items():
        used = rank.speeds.get(rank.interface, 0) or 8e-6 * max(rank.rates.values(), default=0.0)
        spare = {name: rank.speeds[name] for name in rank.ports if name != rank.interface}
        name = max(spare, key=lambda each: spare[each], default="")
        if rank.interface and name and spare[name] >= _FASTER * used:
            faster[host] = name
    if len(faster) < 2:
        return
    for host, name in faster.items():
        rank = hosts[host][0]
        variable = "OMPI_MCA_btl_tcp_if_include" if "Open MPI" in rank.versions.get("MPI", "") else "FI_TCP_IFACE"
        yield Finding(
            host=host,
            line="network",
            got=f"MPI uses {rank.interface}, and {name} with {rank.speeds[name] / 1000:g} Gb/s is idle",
            need="need the fastest interface",
            remedy=f"export {variable}={name}",
        )


def _folders(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        for folder in (each for each in ranks[0].folders if not each.is_usable):
            flag = folder.flag.partition(",")[0]
            if not folder.is_shared:
                got = f"this host does not see the files that rank 0 writes in {folder.path}"
                need = "need a shared directory"
                remedy = f"{flag}=DIR on a file system that all hosts share"
            else:
                got = f"cannot write to {folder.path}: {folder.fault}"
                need = "need a writable directory"
                remedy = f"{flag}=DIR elsewhere, or chmod u+w {shlex.quote(folder.path)}"
            yield Finding(host=host, line=folder.flag, got=got, need=need, remedy=remedy)


def _gpus(hosts: _Hosts, num_servers: int) -> Iterator[Finding]:
    """Report workers without a GPU of their own. Servers need none, but a single rank is also a worker."""
    seen_on = {host: {gpu for rank in ranks for gpu in rank.gpus} for host, ranks in hosts.items()}
    blind_on = {host: sum(not rank.gpus for rank in ranks) for host, ranks in hosts.items()}
    num_without = sum(max(blind_on[host], len(ranks) - len(seen_on[host])) for host, ranks in hosts.items())
    if num_without <= min(num_servers, sum(map(len, hosts.values())) - 1):
        return
    for host, ranks in hosts.items():
        blind = blind_on[host]
        seen = seen_on[host]
        num_gpus = max(len(seen), *(rank.num_gpus for rank in ranks))
        num_extra = len(ranks) - blind - len(seen)
        if blind and num_gpus:
            got = f"{blind} of {counted(len(ranks), 'rank')} can see none of {counted(num_gpus, 'GPU')}"
            need = "need one per rank"
        elif num_extra > num_servers or (num_extra > 0 and len(seen) < num_gpus):
            got = f"{len(ranks)} ranks share {len(seen)} of {num_gpus} GPUs"
            need = "need one per worker"
        else:
            continue
        knows_gpus = all(rank.versions.get("CUDA") or rank.versions.get("ROCm") for rank in ranks)
        remedy = _by_launcher(
            ranks[0], srun="srun --gpus-per-task=1 --gpu-bind=none", mpirun="unset CUDA_VISIBLE_DEVICES"
        )
        yield Finding(
            host=host,
            line="GPUs",
            got=got,
            need=need,
            remedy=remedy if knows_gpus else "install a GPU build of torch: see pytorch.org/get-started",
        )
