"""What a global batch takes with some sync groups: compute, stalls, links, shared uplinks and servers. Pure.

    a group's step    its slowest member's compute and stall, and what of its sum, push and reply that does not hide
    a global batch    the groups' throughputs added up, as batch sizes follow them; but no less than any link, uplink
                      or server needs, for every group pushes the whole model once in each global batch

Gradients that wait for no reply are a step staler, so such groups must gain more to be worth having.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from hpcps.policy.chunk_placement import HostRates, Volume
from hpcps.policy.config import StalenessConfig
from hpcps.policy.pull_wait import wait_limit_s
from hpcps.policy.racks import place_in_racks
from hpcps.policy.speed_classes import Ranks, WorkerFacts

__all__ = ["ClusterFacts", "CostModel", "Prediction", "ring_seconds"]

BACKWARD_FRAC = 2 / 3
"""Of a step's compute: sums run beside it."""
LAST_BUCKET_FRAC = 1 / 16
"""Of a sum: it can begin only when backward has ended."""
STALE_FACTOR = 1.1
"""What a step counts whose gradient was computed without the reply to the step before."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFacts:
    """What is known beside the workers' speeds.

    Args:
        hosts: world ranks by host, the nodes of workers first; empty: all ranks share one.
        num_nodes: of workers.
        rates: of those hosts.
        servers: world ranks of the servers that hold shards.
        server_bytes_per_s: uncompressed gradient bytes that they apply together.
        raw_bytes: of the gradient.
        push_bytes: of its payloads.
        reply_bytes: of the replies of the servers' optimizer.
        is_on_workers: one group of all workers runs the optimizer itself.
        stalls_s: by world rank, what each of the last steps took beyond the usual; empty: nobody stalls.
    """

    hosts: Ranks = ()
    num_nodes: int = 0
    rates: tuple[HostRates, ...] = ()
    servers: tuple[int, ...] = ()
    server_bytes_per_s: float = math.inf
    raw_bytes: float = 0.0
    push_bytes: float = 0.0
    reply_bytes: float = 0.0
    is_on_workers: bool = True
    stalls_s: Mapping[int, Sequence[float]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """Seconds of a global batch, and whether some group will not wait for its replies."""

    seconds: float
    is_stale: bool

    @property
    def cost_s(self) -> float:
        """What groupings are compared by."""
        return self.seconds * (STALE_FACTOR if self.is_stale else 1.0)


def ring_seconds(hosts: Sequence[HostRates], num_bytes: float) -> float:
    """Of an allreduce over some hosts whose ring crosses each uplink once."""
    if len(hosts) < 2:
        return 0.0
    crosses = len({host.rack for host in hosts}) > 1
    slowest = min(min(host.link_bytes_per_s, host.uplink_bytes_per_s if crosses else math.inf) for host in hosts)
    return 2 * (len(hosts) - 1) / len(hosts) * num_bytes / slowest


class CostModel:
    """For one moment of a job.

    Args:
        workers: by world rank, with measured step times.
        cluster: all else.
        staleness: says for how long a group waits for its replies.
    """

    def __init__(self, workers: Mapping[int, WorkerFacts], cluster: ClusterFacts, staleness: StalenessConfig) -> None:
        self._workers = workers
        self._cluster = cluster
        self._staleness = staleness
        self._host_of = {rank: number for number, host in enumerate(cluster.hosts) for rank in host}
        # a server that is on none of the hosts is beside workers; any of their hosts stands in for it
        beside = iter(range(cluster.num_nodes))
        serving = {self._host_of[rank] if rank in self._host_of else next(beside, 0) for rank in cluster.servers}
        self._serving = [cluster.rates[host] for host in sorted(serving)] if cluster.hosts else []
        self._served_bytes_per_s = sum(host.link_bytes_per_s for host in self._serving) or math.inf

    def rack_of(self, rank: int) -> int:
        """A number that workers behind one uplink have in common."""
        return self._cluster.rates[self._host_of[rank]].rack if self._host_of else 0

    def host_of(self, rank: int) -> int:
        """Likewise for those of one host."""
        return self._host_of.get(rank, 0)

    def predict(self, groups: Ranks) -> Prediction:
        """With these groups of world ranks."""
        rate = lost = least_s = 0.0
        is_stale = False
        for group in groups:
            members = [self._workers[rank] for rank in group]
            compute_s = max(member.step_s for member in members)
            waits_s, busy_s, is_hidden = self._exchange(group, compute_s, is_alone=len(groups) == 1)
            own_rate = sum(member.num_samples for member in members) / compute_s if compute_s > 0 else 0.0
            rate, lost = rate + own_rate, lost + own_rate * (waits_s + self._stall_s(group))
            least_s, is_stale = max(least_s, busy_s), is_stale or is_hidden
        if len(groups) > 1:
            least_s = max(least_s, self._shared_s(groups))
        num_samples = sum(worker.num_samples for worker in self._workers.values())
        return Prediction(seconds=max(least_s, (num_samples + lost) / rate if rate else 0.0), is_stale=is_stale)

    def _stall_s(self, group: Sequence[int]) -> float:
        """The mean over steps of the longest stall in each: members that stall together cost no more than one."""
        stalls = self._cluster.stalls_s
        return float(np.max([stalls[rank] for rank in group], axis=0).mean()) if stalls else 0.0

    def _hosts(self, group: Sequence[int]) -> list[HostRates]:
        return [self._cluster.rates[host] for host in {self._host_of[rank] for rank in group if self._host_of}]

    def _exchange(self, group: Sequence[int], compute_s: float, *, is_alone: bool) -> tuple[float, float, bool]:
        """What a group waits for in a step, for how long its busiest link is busy, and whether replies come late."""
        cluster, hosts = self._cluster, self._hosts(group)
        if not hosts:
            return 0.0, 0.0, False
        if is_alone and cluster.is_on_workers:
            if cluster.num_nodes == 1:
                return 0.0, 0.0, False
            pushes = (cluster.push_bytes,) * cluster.num_nodes
            volume = Volume(raw_bytes=cluster.raw_bytes, push_bytes=pushes, reply_bytes=cluster.push_bytes)
            sum_s = place_in_racks(cluster.rates, volume).seconds
            return _after_backward_s(sum_s, compute_s), sum_s, False
        sum_s, link = ring_seconds(hosts, cluster.raw_bytes), min(host.link_bytes_per_s for host in hosts)
        far = (host.uplink_bytes_per_s for host in hosts if any(each.rack != host.rack for each in self._serving))
        path = min([self._served_bytes_per_s, *far])
        push_s, reply_s = cluster.push_bytes / min(path, len(hosts) * link), cluster.reply_bytes / min(path, link)
        trip_s = max(push_s, reply_s, cluster.raw_bytes / cluster.server_bytes_per_s)
        is_hidden = not is_alone and trip_s > wait_limit_s(
            self._staleness.patience, self._staleness.wait_bound_s, compute_s
        )
        if is_hidden:  # a plain push reads the gradient's memory, which the next backward needs
            is_plain = cluster.push_bytes >= cluster.raw_bytes
            trip_s = max(0.0, push_s - (1 - BACKWARD_FRAC) * compute_s) if is_plain else 0.0
        return _after_backward_s(sum_s, compute_s) + trip_s, sum_s + cluster.reply_bytes / link, is_hidden

    def _shared_s(self, groups: Ranks) -> float:
        """For which the servers, their links or an uplink are busy in a global batch."""
        cluster, wire_bytes = self._cluster, max(self._cluster.push_bytes, self._cluster.reply_bytes)
        seconds = len(groups) * max(
            cluster.raw_bytes / cluster.server_bytes_per_s, wire_bytes / self._served_bytes_per_s
        )
        uplinks = {host.rack: host.uplink_bytes_per_s for host in cluster.rates}
        visits = Counter(rack for group in groups for rack in {self.rack_of(rank) for rank in group})
        for rack, uplink in uplinks.items() if self._serving else ():
            inside = sum(host.rack == rack for host in self._serving) / len(self._serving)
            crossings = visits[rack] * (1 - inside) + (visits.total() - visits[rack]) * inside
            seconds = max(seconds, crossings * wire_bytes / uplink)
        return seconds


def _after_backward_s(sum_s: float, compute_s: float) -> float:
    return max(0.0, (1 - LAST_BUCKET_FRAC) * sum_s - BACKWARD_FRAC * compute_s) + LAST_BUCKET_FRAC * sum_s
