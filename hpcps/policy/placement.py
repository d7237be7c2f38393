"""Assigns the server and worker roles to ranks, given a description of the hosts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass

from hpcps.core.cluster import Cluster, Host, RankPlace
from hpcps.core.endpoints import host_of, match_name
from hpcps.core.layout import Roles
from hpcps.core.units import counted
from hpcps.errors import LaunchError

__all__ = ["PlaceRoles", "RolesDecision", "spread_devices"]

SIMILAR_MEMORY_FRAC = 0.9
"""Hosts with at least this fraction of a larger host's memory count as equal, since identical nodes differ in what
their firmware reserves.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolesDecision:
    """The roles, and why these ranks were chosen as servers."""

    roles: Roles
    reason: str


@dataclass(frozen=True)
class PlaceRoles:
    """Choose the server ranks; all other ranks are workers.

    A single rank has both roles. Otherwise servers go to ranks for which their host has no GPU, then to the first
    component of a heterogeneous Slurm job, then to hosts without any GPU, then to hosts with the most memory. Among
    equal hosts they are spread by local rank, and ties go to the lower rank.

    With replicas, two things count more than memory: that the hosts with an earlier attempt's
    in-memory checkpoints get a server to read them, and that the servers span enough hosts.

    Args:
        server_num: number of servers, at least 1.
        worker_num: number of workers; 0: all remaining ranks.
        server_endpoints: host or host:port of the servers in order, reused round-robin if there are too few.
        worker_endpoints: host or host:port of the workers; no worker may run elsewhere.
        replicas: the number of other servers' hosts that are to hold each server's state.
    """

    server_num: int
    worker_num: int
    _: KW_ONLY
    server_endpoints: tuple[str, ...] = ()
    worker_endpoints: tuple[str, ...] = ()
    replicas: int = 0

    def decide(self, cluster: Cluster, *, holders: Sequence[str] = ()) -> RolesDecision:
        """Choose the roles.

        Args:
            cluster: the hosts and ranks.
            holders: the hosts that have in-memory checkpoints, the one with the newest first.

        Raises:
            LaunchError: the roles do not add up to the world size, no worker is left, or an endpoint names a host that
                is not in the job or has no free rank.
        """
        if cluster.world_size == 1:
            reason = "one rank: server and worker in one process"
            if self.server_num > 1 or self.worker_num > 1:
                reason += f" (requested: {counted(self.server_num, 'server')}, {counted(self.worker_num, 'worker')})"
            return RolesDecision(roles=Roles(servers=(0,), workers=(0,)), reason=reason)
        self._check_sum(cluster.world_size)
        worker_hosts = Counter(_find_host(endpoint, cluster, "worker") for endpoint in self.worker_endpoints)
        if self.server_endpoints:
            servers = self._by_endpoints(cluster)
            how = "hosts given by server_endpoints"
        else:
            order = _by_preference(cluster, set(worker_hosts), replicas=self.replicas, holders=holders)
            order = _named_workers_last(order, worker_hosts)
            servers = [place.rank for place in order[: self.server_num]]
            spread = "hosts for replicas, then " if self.replicas else ""
            how = f"hosts without a GPU first, then {spread}most memory, then lowest rank"
            if any(host.gpus for host in cluster.hosts) and _spare_ranks(cluster).issuperset(servers):
                how = "ranks that no GPU needs"
            if any(place.component for place in cluster.places) and not any(
                cluster.places[rank].component for rank in servers
            ):
                how = "the job's first component"
        roles = Roles(
            servers=tuple(sorted(servers)),
            workers=tuple(rank for rank in range(cluster.world_size) if rank not in servers),
        )
        _check_workers(roles, cluster, worker_hosts)
        names = ", ".join(f"rank {rank} on {cluster.places[rank].host}" for rank in roles.servers)
        return RolesDecision(roles=roles, reason=f"servers: {names} ({how})")

    def _check_sum(self, world_size: int) -> None:
        if self.worker_num == 0 and world_size <= self.server_num:
            raise LaunchError(
                f"cannot place roles: got {counted(world_size, 'rank')} for {counted(self.server_num, 'server')},"
                f" need at least 1 more to train; start {self.server_num + 1} ranks or more, or lower --server-num"
            )
        need = self.server_num + self.worker_num
        if self.worker_num > 0 and world_size != need:
            raise LaunchError(
                f"cannot place roles: got {world_size} ranks, need {counted(self.worker_num, 'worker')} +"
                f" {counted(self.server_num, 'server')} = {need}; start {need} ranks or change --worker-num"
                " or --server-num"
            )

    def _by_endpoints(self, cluster: Cluster) -> list[int]:
        """Return a rank for each server: the first free rank on the host of its endpoint."""
        endpoints = self.server_endpoints
        if len(endpoints) > self.server_num:
            raise LaunchError(
                f"cannot place servers: got {len(endpoints)} server endpoints, need at most {self.server_num};"
                f" pass --server-num {len(endpoints)} or fewer endpoints"
            )
        servers: list[int] = []
        for index in range(self.server_num):
            endpoint = endpoints[index % len(endpoints)]
            host = _find_host(endpoint, cluster, "server")
            free = [
                (not place.is_gpu_hidden, place.local_rank, place.rank)
                for place in cluster.places
                if place.host == host and place.rank not in servers
            ]
            if not free:
                raise LaunchError(
                    f"cannot place server {index} on {endpoint!r}: no rank of the job is free there, need 1;"
                    " start more ranks on that host or name other endpoints"
                )
            servers.append(min(free)[-1])
        return servers


def _find_host(endpoint: str, cluster: Cluster, role: str) -> str:
    """Return the host of an endpoint. Either name may omit the domain."""
    names = [host.name for host in cluster.hosts]
    if host := match_name(endpoint if endpoint in names else host_of(endpoint), names):
        return host
    raise LaunchError(
        f"cannot find the host of {role} endpoint {endpoint!r}: the job has {names}, need one of these;"
        f" correct --{role}-endpoints or start ranks there"
    )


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
    cluster: Cluster, worker_hosts: set[str], *, replicas: int, holders: Sequence[str]
) -> list[RankPlace]:
    """Sort the ranks by their suitability as servers."""
    tiers = _memory_tiers(cluster.hosts)
    gpus = {host.name: bool(host.gpus) for host in cluster.hosts}

    spare = _spare_ranks(cluster)

    def kind(place: RankPlace) -> tuple[bool, bool, int, bool]:
        return place.host in worker_hosts, place.rank not in spare, place.component, gpus[place.host]

    order = sorted(cluster.places, key=lambda place: (kind(place), tiers[place.host], place.local_rank, place.rank))
    if not replicas:
        return order
    best: dict[str, RankPlace] = {}
    for place in order:
        best.setdefault(place.host, place)
    hosts = dict.fromkeys([*holders, *list(best)[: replicas + 1]])
    turns = {best[host].rank: turn for turn, host in enumerate(hosts)}
    return sorted(order, key=lambda place: (kind(place), turns.get(place.rank, len(turns))))


def _named_workers_last(order: Sequence[RankPlace], worker_hosts: Counter[str]) -> list[RankPlace]:
    """Keep a rank for each worker endpoint: the least suitable servers of its host."""
    num_seen: Counter[str] = Counter()
    is_kept = {}
    for place in reversed(order):
        is_kept[place.rank] = num_seen[place.host] < worker_hosts[place.host]
        num_seen[place.host] += 1
    return sorted(order, key=lambda place: is_kept[place.rank])


def _spare_ranks(cluster: Cluster) -> set[int]:
    """The ranks that are left over when each GPU of a host has one."""
    num_free = {host.name: len(host.gpus) for host in cluster.hosts}
    spare = set()
    for place in sorted(cluster.places, key=lambda place: -place.local_rank):
        if num_free[place.host] and not place.is_gpu_hidden:
            num_free[place.host] -= 1
        else:
            spare.add(place.rank)
    return spare


def _memory_tiers(hosts: tuple[Host, ...]) -> dict[str, int]:
    """Return each host's memory tier, 0 for the largest. A tier ends below 0.9 of its largest host's memory."""
    tiers: dict[str, int] = {}
    tier = -1
    first_bytes = 0
    for host in sorted(hosts, key=lambda host: (-host.memory_bytes, host.name)):
        if tier < 0 or host.memory_bytes < SIMILAR_MEMORY_FRAC * first_bytes:
            tier = tier + 1
            first_bytes = host.memory_bytes
        tiers[host.name] = tier
    return tiers


def _check_workers(roles: Roles, cluster: Cluster, worker_hosts: Counter[str]) -> None:
    """Check that all workers run on hosts that ``worker_endpoints`` allows, and as named if it names each one."""
    for rank in roles.workers:
        host = cluster.places[rank].host
        if worker_hosts and host not in worker_hosts:
            raise LaunchError(
                f"cannot place worker rank {rank} on {host!r}: worker endpoints allow {sorted(worker_hosts)};"
                " add the host to --worker-endpoints or start no rank there",
                rank=rank,
            )
    placed = Counter(cluster.places[rank].host for rank in roles.workers)
    if worker_hosts.total() == len(roles.workers) and placed != worker_hosts:
        host = min(worker_hosts - placed)
        raise LaunchError(
            f"cannot place {worker_hosts[host]} workers on {host!r}, as the worker endpoints say: it has ranks for"
            f" {placed[host]}; start more ranks there, or use hpcps launch, which places them by the endpoints"
        )
