"""What ranks found out about themselves and their hosts, and what of it is not well. Looks at nothing by itself."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.core.units import GiB, MiB, format_bytes
from hpcps.launch.threads import share_of_cores

__all__ = ["Finding", "Folder", "RankHealth", "by_host", "find_faults", "format_rate", "num_threads"]

_MOST_APART_S = 1.0
"""Clocks of hosts: file times and logs of one job are compared."""
_SLOW_FRAC = 1 / 4
"""Of what the other hosts reach: some hosts' links are twice as quick as others' by noise alone."""
_QUICKER = 2
"""Times as quick as the interface in use: worth a setting."""
_BYTES_A_RANK = GiB
"""Free memory: torch and MPI take a third of it before there is a model."""
_SHARED_BYTES_A_RANK = 32 * MiB
_SHARED_BYTES = 256 * MiB
"""Free in /dev/shm: for MPI's own segments by rank, and for the batches of loading processes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Folder:
    """A folder of the run, as one host sees it.

    Args:
        flag: that names it.
        path: of it.
        fault: why nothing can be written there; empty: it can.
        lock_fault: why a file there cannot be locked; empty: it can.
        is_shared: what the first rank writes there is seen here.
    """

    flag: str
    path: str
    fault: str = ""
    lock_fault: str = ""
    is_shared: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class RankHealth:
    """What a rank found out; what only hosts find out together is told by the first rank of each.

    Args:
        host: its name.
        launcher: that started the rank; empty: it was started by hand.
        versions: of software that must be alike on all ranks that have it.
        errors: lines of the host's table, each with a whole sentence that ends in the remedy.
        kernels: which are in use.
        cpus: processors that it may run on.
        cores: likewise, but one number for the hardware threads of a core.
        num_cores: that the job has on this host.
        omp_num_threads: what the user set.
        memory_bytes: free on the host; 0: unknown.
        shared_bytes: free in /dev/shm.
        shared_total_bytes: size of /dev/shm; 0: there is none.
        gpus: that it sees, by a name that is the same on all ranks of the host.
        gpu_kinds: what they are and compute in.
        num_gpus: that the job has on this host.
        speeds: Mbit/s of the interfaces that are up; 0: unknown.
        ports: interfaces of hardware that no other one is made of.
        folders: of the run.
        interface: that carries what MPI sends to other hosts; empty: none, or it goes past the kernel.
        rates: bytes a second to other hosts.
        clock_ahead_s: of the first rank's host.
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
    """Something that is not well on a host.

    Args:
        host: its name.
        line: of the host's table that it belongs to.
        got: what is there.
        need: what should be; empty where the first says it.
        remedy: the command that mends it, or what to change.
    """

    host: str
    line: str
    got: str
    need: str
    remedy: str


_Hosts = Mapping[str, Sequence[RankHealth]]


def find_faults(ranks: Sequence[RankHealth], *, num_servers: int = 1) -> tuple[Finding, ...]:
    """Everything that is not well.

    Args:
        ranks: all of the job, in rank order.
        num_servers: ranks that need no GPU.
    """
    hosts = by_host(ranks)
    found = [finding for rule in _RULES for finding in rule(hosts)]
    return (*found, *_gpus(hosts, num_servers))


def by_host(ranks: Sequence[RankHealth]) -> _Hosts:
    """The ranks of each host, in the order of their first ones."""
    hosts: dict[str, list[RankHealth]] = {}
    for rank in ranks:
        hosts.setdefault(rank.host, []).append(rank)
    return hosts


def num_threads(ranks: Sequence[RankHealth]) -> list[int]:
    """Threads that each rank of a host will use."""
    return [
        share_of_cores(
            {"OMP_NUM_THREADS": rank.omp_num_threads},
            num_cores=len(rank.cores),
            cpus=rank.cpus,
            others=[other.cpus for other in ranks if other is not rank],
        ).number
        for rank in ranks
    ]


def format_rate(bytes_per_s: float) -> str:
    """A rate with three digits."""
    return f"{bytes_per_s / 1e9:.3g} GB/s" if bytes_per_s >= 1e9 else f"{bytes_per_s / 1e6:.3g} MB/s"


def _errors(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        for line, sentence in dict.fromkeys((line, sentence) for rank in ranks for line, sentence in rank.errors):
            got, _, remedy = " ".join(sentence.split()).rpartition("; ")
            yield Finding(host=host, line=line, got=got, need="", remedy=remedy)


def _software(hosts: _Hosts) -> Iterator[Finding]:
    """The version that most ranks have is the right one, of two the first rank's."""
    everyone = [rank for ranks in hosts.values() for rank in ranks]
    names = dict.fromkeys(name for rank in everyone for name in rank.versions)
    usual = {name: Counter(filter(None, (r.versions.get(name) for r in everyone))).most_common(1) for name in names}
    need = {name: found[0][0] for name, found in usual.items() if found}
    for host, ranks in hosts.items():
        other: dict[str, str] = {}
        for rank in ranks:
            other |= {name: text for name, text in rank.versions.items() if text and text != need[name]}
        if other:
            yield Finding(
                host=host,
                line="software",
                got=", ".join(f"{name} {text}" for name, text in other.items()),
                need=", ".join(f"{name} {need[name]}" for name in other) + " as on most ranks",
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
        num_cores, threads = max(rank.num_cores for rank in ranks), num_threads(ranks)
        who = f"{len(ranks)} ranks" if len(ranks) > 1 else "1 rank"
        if len(cores) < num_cores and (len(cores) < len(ranks) or 2 * len(cores) <= num_cores):
            yield Finding(
                host=host,
                line="cores",
                got=f"{who} may run on {len(cores)} of {num_cores} cores",
                need="all of them",
                remedy=_by_launcher(ranks[0], srun="srun --cpu-bind=none", mpirun="mpirun --bind-to none"),
            )
        elif sum(threads) > len(cpus):
            fewer = _by_launcher(ranks[0], srun="srun --ntasks-per-node", mpirun="mpirun --host NAME:SLOTS")
            yield Finding(
                host=host,
                line="cores",
                got=f"{who} with {sum(threads)} threads, processors: {len(cpus)}",
                need="no more threads than processors",
                remedy=f"export OMP_NUM_THREADS={len(cpus) // len(ranks)}"
                if len(cpus) >= len(ranks)
                else f"fewer ranks on this host: {fewer}",
            )


def _by_launcher(rank: RankHealth, *, srun: str, mpirun: str) -> str:
    return srun if rank.launcher == "srun" else mpirun


def _memory(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        free_bytes, need_bytes = min(rank.memory_bytes for rank in ranks), _BYTES_A_RANK * len(ranks)
        if 0 < free_bytes < need_bytes:
            yield Finding(
                host=host,
                line="memory",
                got=f"{format_bytes(free_bytes)} free for {len(ranks)} ranks",
                need=f"{format_bytes(need_bytes)}",
                remedy=_by_launcher(
                    ranks[0], srun="sbatch --mem=0, or --ntasks-per-node for fewer ranks", mpirun="fewer ranks there"
                ),
            )


def _shared_memory(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        free_bytes, total_bytes = ranks[0].shared_bytes, ranks[0].shared_total_bytes
        need_bytes = max(_SHARED_BYTES, _SHARED_BYTES_A_RANK * len(ranks))
        if free_bytes < need_bytes:
            enough = total_bytes >= need_bytes
            size = -(-2 * need_bytes // GiB)
            yield Finding(
                host=host,
                line="/dev/shm",
                got=f"{format_bytes(free_bytes)} of {format_bytes(total_bytes)} free",
                need=format_bytes(need_bytes),
                remedy="ls -lS /dev/shm, and rm there what ended jobs have left"
                if enough
                else f"mount -o remount,size={size}G /dev/shm, or docker run --shm-size={size}g",
            )


def _clocks(hosts: _Hosts) -> Iterator[Finding]:
    """Those that differ from the first host's; where that are most, it is the first host's that is wrong."""
    ahead_s = {host: ranks[0].clock_ahead_s for host, ranks in hosts.items()}
    wrong = [each for each in ahead_s.values() if abs(each) > _MOST_APART_S]
    right_s = statistics.median_low(wrong) if 2 * len(wrong) > len(hosts) else 0.0
    for host, each in ahead_s.items():
        if abs(each - right_s) > _MOST_APART_S:
            yield Finding(
                host=host,
                line="clock",
                got=f"{abs(each - right_s):.1f} s {'ahead' if each > right_s else 'behind'}",
                need=f"at most {_MOST_APART_S:.0f} s",
                remedy="sudo chronyc makestep, or sudo timedatectl set-ntp true",
            )


def _links(hosts: _Hosts) -> Iterator[Finding]:
    """A host is slow if none of its links is quick; a link is if both of its hosts have quicker ones."""
    rates: dict[frozenset[str], float] = {}
    for host, ranks in hosts.items():
        for other, rate in ranks[0].rates.items():
            pair = frozenset((host, other))
            rates[pair] = max(rate, rates.get(pair, 0.0))
    best = {host: max((rate for pair, rate in rates.items() if host in pair), default=0.0) for host in hosts}
    promised = 1.25e5 * statistics.median_high(ranks[0].speeds.get(ranks[0].interface, 0) for ranks in hosts.values())
    usual = min(statistics.median_high(best.values()), promised or math.inf)  # in one machine's memory some are quicker
    slow = [host for host, rate in best.items() if 0 < rate < _SLOW_FRAC * usual]
    for host in slow:
        yield _slow(host, f"{format_rate(best[host])} to other hosts", usual, hosts[host][0])
    for pair, rate in rates.items():
        if rate < _SLOW_FRAC * usual and pair.isdisjoint(slow):
            first, second = sorted(pair, key=list(hosts).index)
            yield _slow(first, f"{format_rate(rate)} to {second}", usual, hosts[first][0])


def _slow(host: str, got: str, usual: float, rank: RankHealth) -> Finding:
    leave_out = _by_launcher(rank, srun=f"srun --exclude={host}", mpirun="mpirun --host without it")
    return Finding(
        host=host,
        line="network",
        got=got,
        need=f"about {format_rate(usual)} as between others",
        remedy=f"look at cable and port: ethtool {rank.interface or 'INTERFACE'}; until then {leave_out}",
    )


def _interfaces(hosts: _Hosts) -> Iterator[Finding]:
    """A quicker interface that MPI does not use; one host alone cannot use it."""
    quicker: dict[str, str] = {}
    for host, (rank, *_) in hosts.items():
        used = rank.speeds.get(rank.interface, 0) or 8e-6 * max(rank.rates.values(), default=0.0)
        spare = {name: rank.speeds[name] for name in rank.ports if name != rank.interface}
        name = max(spare, key=lambda each: spare[each], default="")
        if rank.interface and name and spare[name] >= _QUICKER * used:
            quicker[host] = name
    for host, name in quicker.items() if len(quicker) > 1 else ():
        rank = hosts[host][0]
        variable = "OMPI_MCA_btl_tcp_if_include" if "Open MPI" in rank.versions.get("MPI", "") else "FI_TCP_IFACE"
        yield Finding(
            host=host,
            line="network",
            got=f"MPI uses {rank.interface}, and {name} with {rank.speeds[name] / 1000:g} Gb/s is idle",
            need="the quickest interface",
            remedy=f"export {variable}={name}",
        )


def _folders(hosts: _Hosts) -> Iterator[Finding]:
    for host, ranks in hosts.items():
        for folder in ranks[0].folders:
            flag = folder.flag.partition(",")[0]
            if not folder.is_shared:
                got, need = f"{folder.path} is not the folder that the first rank has", "one folder for all hosts"
                remedy = f"{flag}=FOLDER on a file system that all hosts share"
            elif folder.fault:
                got, need = f"cannot write to {folder.path}: {folder.fault}", "a folder that can be written"
                remedy = f"{flag}=FOLDER elsewhere, or chmod u+w {folder.path}"
            elif folder.lock_fault:
                got, need = f"cannot lock files in {folder.path}: {folder.lock_fault}", "locks, which HDF5 uses"
                remedy = "export HDF5_USE_FILE_LOCKING=FALSE"
            else:
                continue
            yield Finding(host=host, line=folder.flag, got=got, need=need, remedy=remedy)


def _gpus(hosts: _Hosts, num_servers: int) -> Iterator[Finding]:
    """Ranks that see several GPUs share them out, and a server needs none, but one rank alone also trains."""
    seen_on = {host: {gpu for rank in ranks for gpu in rank.gpus} for host, ranks in hosts.items()}
    blind_on = {host: sum(not rank.gpus for rank in ranks) for host, ranks in hosts.items()}
    num_without = sum(max(blind_on[host], len(ranks) - len(seen_on[host])) for host, ranks in hosts.items())
    if num_without <= min(num_servers, sum(map(len, hosts.values())) - 1):
        return
    for host, ranks in hosts.items():
        blind, seen = blind_on[host], seen_on[host]
        num_gpus = max(len(seen), *(rank.num_gpus for rank in ranks))
        num_extra = len(ranks) - blind - len(seen)
        if blind and num_gpus:
            got, need = f"{blind} of {len(ranks)} ranks see none of {num_gpus} GPUs", "one for each"
        elif num_extra > num_servers or (num_extra > 0 and len(seen) < num_gpus):
            got, need = f"{len(ranks)} ranks share {len(seen)} of {num_gpus} GPUs", "one for each that trains"
        else:
            continue
        knows_gpus = all(rank.versions.get("CUDA") or rank.versions.get("ROCm") for rank in ranks)
        remedy = _by_launcher(ranks[0], srun="srun --gpus-per-task=1", mpirun="unset CUDA_VISIBLE_DEVICES")
        yield Finding(
            host=host,
            line="GPUs",
            got=got,
            need=need,
            remedy=remedy if knows_gpus else "install a torch for GPUs: see pytorch.org/get-started",
        )


_RULES: tuple[Callable[[_Hosts], Iterator[Finding]], ...] = (
    _errors,
    _software,
    _cores,
    _memory,
    _shared_memory,
    _clocks,
    _links,
    _interfaces,
    _folders,
)
