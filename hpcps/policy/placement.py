"""Assigns the server and worker roles to ranks, given a description of the hosts."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from hpcps.core.cluster import RankFacts
from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.core.units import counted
from hpcps.errors import LaunchError

__all__ = ["RolesDecision", "choose_roles", "spread_devices"]

SIMILAR_MEMORY_FRAC = 0.9
"""Hosts with at least this fraction of a larger host's memory count as equal, since identical nodes differ in what
their firmware reserves.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolesDecision:
    """The roles, and why these ranks were chosen as servers."""

    roles: Roles
    reason: str


def choose_roles(ranks: Sequence[RankFacts], config: RunConfig, *, holders: Sequence[str] = ()) -> RolesDecision:
    """Choose the servers among two or more ranks; all others are workers.

    Servers go to ranks for which their host has no GPU, then to the first component of a heterogeneous Slurm job, then
    to hosts without any GPU, then to hosts with the most memory. Among equal hosts they are spread by local rank, and
    ties go to the lower rank.

    With replicas, two things count more than memory: that the hosts with an earlier attempt's in-memory checkpoints
    get a server to read them, and that the servers span enough hosts.

    Args:
        ranks: in rank order.
        config: the numbers of both roles, and their endpoints as hostnames of the ranks. The servers' are reused
            round-robin if there are too few, and no worker may run outside the workers'.
        holders: the hosts that have in-memory checkpoints, the one with the newest first.

    Raises:
        LaunchError: the roles do not add up to the world size, no worker is left, or an endpoint names a host that
            is not in the job or has no free rank.
    """
    _check_settings(config, ranks)
    worker_hosts = Counter(config.worker_endpoints)
    if config.server_endpoints:
        servers = _by_endpoints(config, ranks)
        how = "hosts given by server_endpoints"
    else:
        replicas = config.checkpoint.replicas
        order = _by_preference(ranks, worker_hosts, replicas=replicas, holders=holders)
        servers = _named_workers_last(order, ranks, worker_hosts)[: config.server_num]
        how = "by GPUs, replicas and memory" if replicas else "by GPUs and memory"
        if any(each.gpus for each in ranks) and _spare_ranks(ranks).issuperset(servers):
            how = "ranks that no GPU needs"
        if any(each.component for each in ranks) and not any(ranks[rank].component for rank in servers):
            how = "the job's first component"
    workers = tuple(rank for rank in range(len(ranks)) if rank not in servers)
    _check_workers(workers, ranks, worker_hosts)
    roles = Roles(servers=tuple(sorted(servers)), workers=workers)
    names = ", ".join(f"rank {rank} on {ranks[rank].host}" for rank in roles.servers)
    return RolesDecision(roles=roles, reason=f"servers: {names} ({how})")


def _check_settings(config: RunConfig, ranks: Sequence[RankFacts]) -> None:
    servers = counted(config.server_num, "server")
    need = config.server_num + config.worker_num
    if not config.worker_num and len(ranks) <= need:
        raise LaunchError(
            f"cannot place roles: got {counted(len(ranks), 'rank')} for {servers}, need at least 1 more to train;"
            f" start {need + 1} ranks or more, or lower --server-num"
        )
    if config.worker_num and len(ranks) != need:
        raise LaunchError(
            f"cannot place roles: got {len(ranks)} ranks, need {counted(config.worker_num, 'worker')} + {servers} ="
            f" {need}; start {need} ranks or change --worker-num or --server-num"
        )
    if (count := len(config.server_endpoints)) > config.server_num:
        raise LaunchError(
            f"cannot place servers: got {count} server endpoints, need at most {config.server_num}; pass --server-num"
            f" {count} or fewer endpoints"
        )
    hosts = dict.fromkeys(each.host for each in ranks)
    for role, endpoints in (("worker", config.worker_endpoints), ("server", config.server_endpoints)):
        if unknown := [host for host in endpoints if host not in hosts]:
            raise LaunchError(
                f"cannot find the host of {role} endpoint {unknown[0]!r}: the job has {list(hosts)}, need one of these;"
                f" correct --{role}-endpoints or start ranks there"
            )


def _by_endpoints(config: RunConfig, ranks: Sequence[RankFacts]) -> list[int]:
    """Return a rank for each server: the first free rank on the host of its endpoint, if possible one without GPUs."""
    servers: list[int] = []
    for host in itertools.islice(itertools.cycle(config.server_endpoints), config.server_num):
        free = [rank for rank, each in enumerate(ranks) if each.host == host and rank not in servers]
        if not free:
            raise LaunchError(
                f"cannot place server {len(servers)} on {host!r}: no rank of the job is free there, need 1;"
                " start more ranks on that host or name other endpoints"
            )
        servers.append(min(free, key=lambda rank: (bool(ranks[rank].gpus), ranks[rank].local_rank)))
    return servers


def spread_devices(seen: Sequence[Sequence[str]], *, besides: Collection[str] = ()) -> list[str]:
    """Assign a device to each worker, or each server, of a host; empty if it has no visible device.

    Each process takes its least used visible device. Processes with fewer visible devices choose first.

    Args:
        seen: the visible devices of each process, by names that are the same in all processes.
        besides: devices to exclude.
    """
    seen = [[device for device in each if device not in besides] for each in seen]
    num_users: Counter[str] = Counter()
    taken = [""] * len(seen)
    for worker in sorted(range(len(seen)), key=lambda worker: len(seen[worker])):
        if seen[worker]:
            taken[worker] = min(seen[worker], key=lambda device: num_users[device])
            num_users[taken[worker]] += 1
    return taken


def _by_preference(
    ranks: Sequence[RankFacts], worker_hosts: Collection[str], *, replicas: int, holders: Sequence[str]
) -> list[int]:
    """Sort the ranks by their suitability as servers."""
    tiers = _memory_tiers(ranks)
    with_gpus = {each.host for each in ranks if each.gpus}
    spare = _spare_ranks(ranks)

    def kind(rank: int) -> tuple[bool, bool, int, bool]:
        host = ranks[rank].host
        return host in worker_hosts, rank not in spare, ranks[rank].component, host in with_gpus

    order = sorted(range(len(ranks)), key=lambda rank: (kind(rank), tiers[ranks[rank].host], ranks[rank].local_rank))
    if not replicas:
        return order
    best: dict[str, int] = {}
    for rank in order:
        best.setdefault(ranks[rank].host, rank)
    hosts = dict.fromkeys([*holders, *list(best)[: replicas + 1]])
    turns = {best[host]: turn for turn, host in enumerate(hosts)}
    return sorted(order, key=lambda rank: (kind(rank), turns.get(rank, len(turns))))


def _named_workers_last(order: Sequence[int], ranks: Sequence[RankFacts], worker_hosts: Counter[str]) -> list[int]:
    """Keep a rank for each worker endpoint: the least suitable servers of its host."""
    num_seen: Counter[str] = Counter()
    is_kept = {}
    for rank in reversed(order):
        host = ranks[rank].host
        is_kept[rank] = num_seen[host] < worker_hosts[host]
        num_seen[host] += 1
    return sorted(order, key=is_kept.__getitem__)


def _spare_ranks(ranks: Sequence[RankFacts]) -> set[int]:
    """The ranks that are left over when each GPU of a host has one."""
    free: dict[str, set[str]] = defaultdict(set)
    for each in ranks:
        free[each.host].update(each.gpus)
    spare = set()
    for rank, each in sorted(enumerate(ranks), key=lambda pair: -pair[1].local_rank):
        if free[each.host] and each.gpus:
            free[each.host].pop()
        else:
            spare.add(rank)
    return spare


def _memory_tiers(ranks: Sequence[RankFacts]) -> dict[str, int]:
    """Return each host's memory tier, 0 for the largest. A tier ends below 0.9 of its largest host's memory."""
    tiers: dict[str, int] = {}
    tier = -1
    first_bytes = 0
    for each in sorted(ranks, key=lambda each: -each.memory_bytes):
        if tier < 0 or each.memory_bytes < SIMILAR_MEMORY_FRAC * first_bytes:
            tier = tier + 1
            first_bytes = each.memory_bytes
        tiers.setdefault(each.host, tier)
    return tiers


def _check_workers(workers: Sequence[int], ranks: Sequence[RankFacts], worker_hosts: Counter[str]) -> None:
    """Check that all workers run on hosts that ``worker_endpoints`` allows, and as named if it names each one."""
    for rank in workers:
        host = ranks[rank].host
        if worker_hosts and host not in worker_hosts:
            raise LaunchError(
                f"cannot place worker rank {rank} on {host!r}: worker endpoints allow {sorted(worker_hosts)};"
                " add the host to --worker-endpoints or start no rank there",
                rank=rank,
            )
    placed = Counter(ranks[rank].host for rank in workers)
    if worker_hosts.total() == len(workers) and placed != worker_hosts:
        host = min(worker_hosts - placed)
        raise LaunchError(
            f"cannot place {worker_hosts[host]} workers on {host!r}, as the worker endpoints say: it has ranks for"
            f" {placed[host]}; start more ranks there, or use hpcps launch, which places them by the endpoints"
        )
