"""Predicts the time of a global batch for a grouping, from compute, stalls, links, shared uplinks and servers.

    group step      compute and stall of the slowest member, plus the reduction, push and response that do not overlap
    global batch    from the summed throughput of the groups, since batch sizes follow it; but at least the busy time
                    of any link, uplink or server, because every group pushes the whole model once per global batch;
                    and at least the cycle time of groups whose pushes queue at the servers

With local steps a group pushes once per period, behind its steps. Such groups save waiting but no compute: whatever
batch sizes balance them balance one group too, so all are charged for the slowest worker. Groupings are compared by
their time to a loss: the time of a global batch, times the steps that they need for each step of sync mode.
"""

from __future__ import annotations

import functools
import itertools
import math
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from hpcps.core.config import StalenessConfig
from hpcps.policy.capacity import Floats, Lines
from hpcps.policy.chunk_placement import HostRates, Volume
from hpcps.policy.local_steps import step_factor
from hpcps.policy.pull_wait import wait_limit_s
from hpcps.policy.racks import place_in_racks

__all__ = ["ASYNC_FACTOR", "ClusterFacts", "CostModel", "Prediction", "Ranks", "WorkerFacts", "ring_seconds"]

BACKWARD_FRAC = 2 / 3
"""Fraction of a step's compute that the reduction can overlap with."""
LAST_BUCKET_FRAC = 1 / 16
"""Fraction of the reduction that can start only after backward, and of backward that precedes the reduction."""
ASYNC_FACTOR = 1.3
"""Steps to a loss over those of sync mode, for groups that push gradients independently. Only forecasts use it."""
STALE_FACTOR = 1.5
"""The same for groups whose responses arrive a step late. ``make bench ONLY=stale`` measures 1.3 to 1.7."""
MAX_CHANGE_LOAD_FRAC = 0.9
"""The part of a period that changes may keep a link busy; the rest is for control messages and jitter."""
_DEFAULT_STALENESS = StalenessConfig()
_NORMAL = statistics.NormalDist()

Ranks = tuple[tuple[int, ...], ...]
"""World ranks, by group or class."""


class WorkerFacts(NamedTuple):
    """The speed and step time of one worker.

    Args:
        speed: throughput at its local batch size, in any common unit; finite and above 0.
        error_frac: relative standard error of the speed, 0 or more.
        num_samples: its local batch size in a full global batch, 0 or more.
        step_s: predicted step time at that size.
    """

    speed: float
    error_frac: float = 0.0
    num_samples: int = 0
    step_s: float = 0.0

    @classmethod
    def of(cls, ranks: Sequence[int], lines: Lines, sizes: Sequence[int]) -> dict[int, WorkerFacts]:
        """Evaluate the workers' lines at their local batch sizes."""
        speeds = np.maximum(sizes, 1) / lines.seconds(np.maximum(sizes, 1))
        rows = zip(speeds.tolist(), lines.error_frac.tolist(), sizes, lines.seconds(sizes).tolist(), strict=True)
        return dict(zip(ranks, itertools.starmap(cls, rows), strict=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFacts:
    """The inputs of the cost model other than worker speeds.

    Args:
        hosts: world ranks by host, worker nodes first; empty: all ranks are on one host.
        num_nodes: number of worker nodes.
        rates: rates of those hosts.
        servers: world ranks of the servers that hold shards.
        server_bytes_per_s: total throughput of the servers on uncompressed gradients.
        raw_bytes: size of the uncompressed gradient.
        push_bytes: size of the encoded gradient.
        response_bytes: size of the response when the optimizer runs on the servers.
        is_on_workers: the optimizer runs on the workers if they form a single group.
        stalls_s: by world rank, the excess time of each recent step; empty: no worker stalls.
        exchange_factor: measured time of the reduction in one group over the time that the links need.
        jitter_frac: standard deviation of a worker's compute time between stalls, relative to its mean.
        micro_batch: samples per backward pass, of which only the last overlaps with the reduction; 0: all of them.
        last_bytes: size of the tensor whose gradient backward produces last, if it is large.
    """

    hosts: Ranks = ()
    num_nodes: int = 0
    rates: tuple[HostRates, ...] = ()
    servers: tuple[int, ...] = ()
    server_bytes_per_s: float = math.inf
    raw_bytes: float = 0.0
    push_bytes: float = 0.0
    response_bytes: float = 0.0
    is_on_workers: bool = True
    stalls_s: Mapping[int, Floats] = field(default_factory=dict)
    exchange_factor: float = 1.0
    jitter_frac: float = 0.0
    micro_batch: int = 0
    last_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """The time of a global batch, and the steps to a loss over those of sync mode."""

    seconds: float
    step_factor: float = 1.0

    @property
    def cost_s(self) -> float:
        """The time in which the loss falls as far as in one step of sync mode."""
        return self.seconds * self.step_factor


def ring_seconds(hosts: Sequence[HostRates], num_bytes: float) -> float:
    """Return the time of a ring all-reduce over ``hosts`` that crosses each uplink once."""
    if len(hosts) < 2:
        return 0.0
    crosses = len({host.rack for host in hosts}) > 1
    slowest = min(min(host.link_bytes_per_s, host.uplink_bytes_per_s if crosses else math.inf) for host in hosts)
    return 2 * (len(hosts) - 1) / len(hosts) * num_bytes / slowest


class CostModel:
    """The cost model for one set of measurements.

    Args:
        workers: measured step times by world rank.
        cluster: links, servers, gradient sizes and stalls; None: only compute counts.
        staleness: determines how long a group waits for its responses.

    Attributes:
        is_timed: step times are known.
        has_stalls: workers stall.
    """

    def __init__(
        self,
        workers: Mapping[int, WorkerFacts],
        cluster: ClusterFacts | None = None,
        staleness: StalenessConfig | None = None,
    ) -> None:
        cluster = cluster or ClusterFacts()
        self._workers = workers
        self.is_timed = any(worker.step_s for worker in workers.values())
        self.has_stalls = bool(cluster.stalls_s)
        self._cluster = cluster
        self._staleness = staleness or _DEFAULT_STALENESS
        self._host_of = {rank: number for number, host in enumerate(cluster.hosts) for rank in host}
        # A server that is not listed in `hosts` is colocated with workers; any worker node can represent it.
        worker_nodes = iter(range(cluster.num_nodes))
        serving = {self._host_of[rank] if rank in self._host_of else next(worker_nodes, 0) for rank in cluster.servers}
        self._serving = [cluster.rates[host] for host in sorted(serving)] if cluster.hosts else []
        self._served_bytes_per_s = sum(host.link_bytes_per_s for host in self._serving) or math.inf

    def rack_of(self, rank: int) -> int:
        """Return an index shared by all workers behind the same uplink."""
        return self._cluster.rates[self._host_of[rank]].rack if self._host_of else 0

    def host_of(self, rank: int) -> int:
        """Return an index shared by all workers on the same host."""
        return self._host_of.get(rank, 0)

    def predict(self, groups: Ranks, *, period: int = 0) -> Prediction:
        """Predict a global batch for these groups of world ranks; with a ``period``, several make local steps."""
        period = period if len(groups) > 1 else 0
        rate = lost = least_s = 0.0
        is_stale = False
        num_samples = sum(worker.num_samples for worker in self._workers.values())
        for group in groups:
            members = [self._workers[rank] for rank in group]
            compute_s = max(member.step_s for member in members)
            waits_s, busy_s, is_hidden = self._exchange(group, compute_s, is_alone=len(groups) == 1, period=period)
            own_rate = sum(member.num_samples for member in members) / compute_s if compute_s > 0 else 0.0
            rate = rate + own_rate
            lost = lost + own_rate * (waits_s + self._delay_s(group, compute_s))
            least_s = max(least_s, busy_s)
            is_stale = is_stale or is_hidden
        factor = STALE_FACTOR if is_stale else 1.0
        seconds = (num_samples + lost) / rate if rate else 0.0
        if period:
            seconds = max(worker.step_s for worker in self._workers.values()) + (lost / rate if rate else 0.0)
            busy_s = max(len(groups) * self._service_s(), self._uplink_s(groups))
            least_s = max(least_s, busy_s / (MAX_CHANGE_LOAD_FRAC * period))
            factor = step_factor(len(groups), period)
        elif len(groups) > 1:
            least_s = max(least_s, self._served_s(len(groups), num_samples / rate if rate else 0.0))
            least_s = max(least_s, self._uplink_s(groups))
        return Prediction(seconds=max(least_s, seconds), step_factor=factor)

    def samples_per_s(self, groups: Ranks, *, period: int = 0) -> float:
        """Predict the throughput of these groups; 0 if step times are unknown."""
        seconds = self.predict(groups, period=period).seconds if self.is_timed else 0.0
        return sum(worker.num_samples for worker in self._workers.values()) / seconds if seconds else 0.0

    def predict_ddp(self, bucket_bytes: float) -> float:
        """Predict the time of a global batch under DDP: one ring over all workers, of uncompressed buckets."""
        ranks = list(self._workers)
        raw_bytes = self._cluster.raw_bytes
        hosts = self._hosts(ranks)
        compute_s = max(worker.step_s for worker in self._workers.values())
        sum_s = 0.0
        if len(hosts) > 1:  # every link carries what a ring of all ranks puts on one
            sum_s = ring_seconds(hosts, raw_bytes) / (1 - 1 / len(hosts)) * (1 - 1 / len(ranks))
        return compute_s + self._delay_s(ranks, compute_s) + self._tail_s(ranks, compute_s, sum_s, bucket_bytes)

    def _delay_s(self, group: Sequence[int], compute_s: float) -> float:
        """Return the mean delay of the latest member by jitter and stalls; simultaneous stalls count once."""
        stalls = self._cluster.stalls_s
        sigmas = _NORMAL.inv_cdf((len(group) - 0.375) / (len(group) + 0.25))  # Blom's estimate of the maximum
        jitter_s = sigmas * self._cluster.jitter_frac * compute_s
        if not stalls:
            return jitter_s
        ends_s = [np.add(stalls[rank], self._workers[rank].step_s) for rank in group]
        return float(np.max(ends_s, axis=0).mean()) - compute_s + jitter_s

    def _pass_s(self, rank: int) -> float:
        """Return the time of one forward and backward pass of a worker."""
        worker = self._workers[rank]
        micro_batch = self._cluster.micro_batch
        return worker.step_s * (micro_batch / worker.num_samples if 0 < micro_batch < worker.num_samples else 1.0)

    def _tail_s(self, group: Sequence[int], compute_s: float, sum_s: float, bucket_bytes: float = 0.0) -> float:
        """Return the part of a reduction that remains after the slowest member's backward."""
        cluster = self._cluster
        last_frac = min(1.0, max(LAST_BUCKET_FRAC, max(bucket_bytes, cluster.last_bytes) / (cluster.raw_bytes or 1)))
        overlap_frac = BACKWARD_FRAC * (1 - LAST_BUCKET_FRAC)
        window_s = min(compute_s - self._workers[rank].step_s + overlap_frac * self._pass_s(rank) for rank in group)
        return max(last_frac * sum_s, sum_s - window_s)

    def _hosts(self, group: Sequence[int]) -> list[HostRates]:
        return [self._cluster.rates[host] for host in {self._host_of[rank] for rank in group if self._host_of}]

    def _exchange(
        self, group: Sequence[int], compute_s: float, *, is_alone: bool, period: int
    ) -> tuple[float, float, bool]:
        """Return a group's wait per step, the busy time of its busiest link, and whether responses arrive late."""
        cluster = self._cluster
        hosts = self._hosts(group)
        if not hosts:
            return 0.0, 0.0, False
        if is_alone and cluster.is_on_workers:
            if cluster.num_nodes == 1:
                return 0.0, 0.0, False
            pushes = (cluster.push_bytes,) * cluster.num_nodes
            volume = Volume(raw_bytes=cluster.raw_bytes, push_bytes=pushes, response_bytes=cluster.push_bytes)
            sum_s = cluster.exchange_factor * _two_hop_seconds(cluster.rates, volume)
            return self._tail_s(group, compute_s, sum_s), sum_s, False
        # A group's sum has the pushes' codec, but at most int8's compression.
        sum_s = ring_seconds(hosts, max(cluster.push_bytes, cluster.raw_bytes / 4))
        link = min(host.link_bytes_per_s for host in hosts)
        if period:
            busy_s = sum_s + cluster.response_bytes / (link * MAX_CHANGE_LOAD_FRAC * period)
            return self._tail_s(group, compute_s, sum_s), busy_s, False
        far = (host.uplink_bytes_per_s for host in hosts if any(each.rack != host.rack for each in self._serving))
        path = min([self._served_bytes_per_s, *far])
        push_s = cluster.push_bytes / min(path, len(hosts) * link)
        response_s = cluster.response_bytes / min(path, link)
        trip_s = max(push_s, response_s, cluster.raw_bytes / cluster.server_bytes_per_s)
        limit_s = wait_limit_s(self._staleness.pull_wait_frac, self._staleness.pull_wait_s, compute_s)
        is_hidden = not is_alone and trip_s > limit_s
        if is_hidden:  # an uncompressed push reads the gradient buffer, which the next backward needs
            forward_s = (1 - BACKWARD_FRAC) * max(map(self._pass_s, group))
            trip_s = max(limit_s, push_s - forward_s if cluster.push_bytes >= cluster.raw_bytes else 0.0)
        return self._tail_s(group, compute_s, sum_s) + trip_s, sum_s + cluster.response_bytes / link, is_hidden

    def _service_s(self) -> float:
        """Return the time in which the servers receive, apply and respond to one group's pushes."""
        cluster = self._cluster
        wire_bytes = max(cluster.push_bytes, cluster.response_bytes)
        return max(cluster.raw_bytes / cluster.server_bytes_per_s, wire_bytes / self._served_bytes_per_s)

    def _served_s(self, num_groups: int, compute_s: float) -> float:
        """Return the time in which every group computes and is served once; pushes queue at the servers."""
        cluster = self._cluster
        service_s = self._service_s()
        if cluster.push_bytes < cluster.raw_bytes or not service_s:  # a compressed push blocks no backward
            return num_groups * service_s
        free_s = compute_s - (1 - BACKWARD_FRAC) * statistics.fmean(map(self._pass_s, self._workers))
        return _cycle_s(num_groups, service_s, max(0.0, free_s))

    def _uplink_s(self, groups: Ranks) -> float:
        """Return the longest busy time of an uplink per global batch."""
        cluster = self._cluster
        wire_bytes = max(self._cluster.push_bytes, self._cluster.response_bytes)
        seconds = 0.0
        uplinks = {host.rack: host.uplink_bytes_per_s for host in cluster.rates}
        visits = Counter(rack for group in groups for rack in {self.rack_of(rank) for rank in group})
        for rack, uplink in uplinks.items() if self._serving else ():
            inside = sum(host.rack == rack for host in self._serving) / len(self._serving)
            crossings = visits[rack] * (1 - inside) + (visits.total() - visits[rack]) * inside
            seconds = max(seconds, crossings * wire_bytes / uplink)
        return seconds


@functools.lru_cache(maxsize=4)
def _two_hop_seconds(rates: tuple[HostRates, ...], volume: Volume) -> float:
    return place_in_racks(rates, volume).seconds


def _cycle_s(num_clients: int, service_s: float, free_s: float) -> float:
    """Return the cycle time of clients that alternate between ``free_s`` on their own and one shared queue.

    Source: M. Reiser and S. S. Lavenberg, Mean-Value Analysis of Closed Multichain Queuing Networks, JACM 27 (1980).
    """
    queued = response_s = 0.0
    for count in range(1, num_clients + 1):
        response_s = service_s * (1 + queued)
        queued = count * response_s / (free_s + response_s)
    return free_s + response_s
