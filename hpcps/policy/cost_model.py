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
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from hpcps.core.config import StalenessConfig
from hpcps.policy.capacity import Floats, Ints, Lines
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
        self._cluster = cluster = cluster or ClusterFacts()
        self._staleness = staleness or StalenessConfig()
        self._index = {rank: index for index, rank in enumerate(workers)}
        _, _, self._sizes, self._step_s = np.array(list(workers.values())).T
        self.is_timed = bool(self._step_s.any())
        self.has_stalls = bool(cluster.stalls_s)
        self._pass_s = self._step_s * np.minimum(1, (cluster.micro_batch or math.inf) / np.maximum(1, self._sizes))
        """The time of each worker's last forward and backward pass."""
        self._stalls_s = np.array([cluster.stalls_s.get(rank, [0.0]) for rank in workers])
        host_of = {rank: number for number, host in enumerate(cluster.hosts) for rank in host}
        self._hosts = np.array([host_of.get(rank, 0) for rank in workers])
        rates = cluster.rates or (HostRates(link_bytes_per_s=math.inf),)
        self._links, self._uplinks = np.array([(each.link_bytes_per_s, each.uplink_bytes_per_s) for each in rates]).T
        self._racks = np.array([each.rack for each in rates])
        # A server that is not listed in `hosts` is colocated with workers; any worker node can represent it.
        worker_nodes = iter(range(cluster.num_nodes))
        serving = list({host_of[rank] if rank in host_of else next(worker_nodes, 0) for rank in cluster.servers})
        self._served_bytes_per_s = self._links[serving].sum() or math.inf
        self._served_fracs = np.bincount(self._racks[serving], minlength=self._racks.max() + 1) / max(1, len(serving))
        """By rack, the part of the servers' hosts that it has."""

    def rack_of(self, rank: int) -> int:
        """Return an index shared by all workers behind the same uplink."""
        return int(self._racks[self.host_of(rank)])

    def host_of(self, rank: int) -> int:
        """Return an index shared by all workers on the same host."""
        return int(self._hosts[self._index[rank]])

    def predict(self, ranks: Ranks, *, period: int = 0) -> Prediction:
        """Predict a global batch for these groups of world ranks; with a ``period``, several make local steps."""
        period = period if len(ranks) > 1 else 0
        groups = self._groups(ranks)
        waits_s, least_s, is_stale = self._exchange(groups, period=period)
        rates = groups.of(np.add, self._sizes) / np.where(groups.compute_s, groups.compute_s, math.inf)
        rate = rates.sum() or math.inf
        compute_s = self._step_s.max() if period else self._sizes.sum() / rate
        if period:
            busy_s = max(len(ranks) * self._service_s(), self._uplink_s(groups))
            least_s = max(least_s, busy_s / (MAX_CHANGE_LOAD_FRAC * period))
        elif len(ranks) > 1:
            least_s = max(least_s, self._served_s(len(ranks), compute_s), self._uplink_s(groups))
        seconds = max(least_s, compute_s + rates @ (waits_s + self._delay_s(groups)) / rate)
        factor = step_factor(len(ranks), period) if period else STALE_FACTOR if is_stale else 1.0
        return Prediction(seconds=float(seconds), step_factor=factor)

    def samples_per_s(self, ranks: Ranks, *, period: int = 0) -> float:
        """Predict the throughput of these groups; 0 if step times are unknown."""
        return float(self._sizes.sum()) / self.predict(ranks, period=period).seconds if self.is_timed else 0.0

    def predict_ddp(self, bucket_bytes: float) -> float:
        """Predict the time of a global batch under DDP: one ring over all workers, of uncompressed buckets."""
        whole = self._groups((tuple(self._index),))
        sum_s = self._ring_s(whole, self._cluster.raw_bytes, num_steps=whole.num_members)
        return float((whole.compute_s + self._delay_s(whole) + self._tail_s(whole, sum_s, bucket_bytes))[0])

    def _groups(self, ranks: Ranks) -> _Groups:
        return _Groups([self._index[rank] for group in ranks for rank in group], list(map(len, ranks)), self._step_s)

    def _delay_s(self, groups: _Groups) -> Floats:
        """Return the mean delay of each group's latest member by jitter and stalls; simultaneous stalls count once."""
        ends_s: Floats = groups.of(np.maximum, self._stalls_s + self._step_s[:, None]).mean(axis=1)
        sigmas = [_NORMAL.inv_cdf((n - 0.375) / (n + 0.25)) for n in groups.num_members.tolist()]  # Blom's maximum
        return ends_s - groups.compute_s * (1 - self._cluster.jitter_frac * np.array(sigmas))

    def _tail_s(self, groups: _Groups, sum_s: Floats, bucket_bytes: float = 0.0) -> Floats:
        """Return the part of each group's reduction that remains after its slowest member's backward."""
        cluster = self._cluster
        last_frac = min(1.0, max(LAST_BUCKET_FRAC, max(bucket_bytes, cluster.last_bytes) / (cluster.raw_bytes or 1)))
        begin_s = groups.of(np.maximum, self._step_s - BACKWARD_FRAC * (1 - LAST_BUCKET_FRAC) * self._pass_s)
        return np.maximum(last_frac * sum_s, begin_s + sum_s - groups.compute_s)

    def _ring_s(self, groups: _Groups, num_bytes: float, *, num_steps: Ints) -> Floats:
        """Return the time of each group's ring all-reduce, which crosses an uplink once."""
        crosses = groups.count(self._racks[self._hosts]) > 1
        uplink = np.where(crosses, groups.of(np.minimum, self._uplinks[self._hosts]), math.inf)
        slowest = np.minimum(groups.of(np.minimum, self._links[self._hosts]), uplink)
        return np.where(groups.count(self._hosts) > 1, 2 * (1 - 1 / num_steps) * num_bytes / slowest, 0.0)

    def _exchange(self, groups: _Groups, *, period: int) -> tuple[Floats, float, bool]:
        """Return each group's wait per step, the busy time of the busiest link, and whether responses arrive late."""
        cluster = self._cluster
        is_alone = len(groups.compute_s) == 1
        if not cluster.hosts or (is_alone and cluster.is_on_workers and cluster.num_nodes == 1):
            return np.zeros(1), 0.0, False
        if is_alone and cluster.is_on_workers:
            pushes = (cluster.push_bytes,) * cluster.num_nodes
            volume = Volume(raw_bytes=cluster.raw_bytes, push_bytes=pushes, response_bytes=cluster.push_bytes)
            busy_s = _two_hop_seconds(cluster.rates, volume)
            return self._tail_s(groups, np.array([busy_s])), busy_s, False
        num_hosts = groups.count(self._hosts)
        # A group's sum has the pushes' codec, but at most int8's compression.
        sum_s = self._ring_s(groups, max(cluster.push_bytes, cluster.raw_bytes / 4), num_steps=num_hosts)
        link = groups.of(np.minimum, self._links[self._hosts])
        busy_s = (sum_s + cluster.response_bytes / link / (MAX_CHANGE_LOAD_FRAC * period or 1)).max()
        if period:
            return self._tail_s(groups, sum_s), busy_s, False
        is_far = self._served_fracs[self._racks] < self._served_fracs.sum()
        path = groups.of(np.minimum, np.where(is_far, self._uplinks, math.inf)[self._hosts]).clip(
            0, self._served_bytes_per_s
        )
        push_s = cluster.push_bytes / np.minimum(path, num_hosts * link)
        response_s = cluster.response_bytes / np.minimum(path, link)
        trip_s = np.maximum(push_s, response_s).clip(cluster.raw_bytes / cluster.server_bytes_per_s)
        wait_frac, wait_s = self._staleness.pull_wait_frac, self._staleness.pull_wait_s
        limit_s = np.array([wait_limit_s(wait_frac, wait_s, step_s) for step_s in groups.compute_s.tolist()])
        is_late = (trip_s > limit_s) & (not is_alone)
        # An uncompressed push reads the gradient buffer, which the next backward needs.
        blocked_s = push_s - (1 - BACKWARD_FRAC) * groups.of(np.maximum, self._pass_s)
        late_s = np.maximum(limit_s, blocked_s * (cluster.push_bytes >= cluster.raw_bytes))
        return self._tail_s(groups, sum_s) + np.where(is_late, late_s, trip_s), busy_s, bool(is_late.any())

    def _service_s(self) -> float:
        """Return the time in which the servers receive, apply and respond to one group's pushes."""
        cluster = self._cluster
        wire_bytes = max(cluster.push_bytes, cluster.response_bytes)
        return max(cluster.raw_bytes / cluster.server_bytes_per_s, wire_bytes / self._served_bytes_per_s)

    def _served_s(self, num_groups: int, compute_s: float) -> float:
        """Return the time in which every group computes and is served once; pushes queue at the servers.

        Source: M. Reiser, S. S. Lavenberg, Mean-Value Analysis of Closed Multichain Queuing Networks, JACM 27 (1980).
        """
        service_s = self._service_s()
        if self._cluster.push_bytes < self._cluster.raw_bytes or not service_s:  # a compressed push blocks no backward
            return num_groups * service_s
        free_s = max(0.0, compute_s - (1 - BACKWARD_FRAC) * float(self._pass_s.mean()))
        response_s = 0.0
        for num_others in range(num_groups):
            response_s = service_s * (1 + (num_others and num_others * response_s / (free_s + response_s)))
        return free_s + response_s

    def _uplink_s(self, groups: _Groups) -> float:
        """Return the longest busy time of an uplink per global batch."""
        inside = self._served_fracs
        visits = np.bincount(groups.distinct(self._racks[self._hosts])[1], minlength=len(inside))
        crossings = visits * (inside.sum() - inside) + (visits.sum() - visits) * inside
        wire_bytes = max(self._cluster.push_bytes, self._cluster.response_bytes)
        return float(np.max(crossings[self._racks] * wire_bytes / self._uplinks))


class _Groups:
    """Reduces arrays over all workers to arrays over groups, given each group's workers in turn and their numbers."""

    def __init__(self, members: list[int], num_members: list[int], step_s: Floats) -> None:
        self._members = np.array(members)
        self.num_members = np.array(num_members)
        self.compute_s = self.of(np.maximum, step_s)

    def of(self, operation: np.ufunc, values: Floats) -> Floats:
        """Reduce the members' values."""
        return np.asarray(operation.reduceat(values[self._members], np.cumsum(self.num_members) - self.num_members))

    def distinct(self, labels: Ints) -> tuple[Ints, Ints]:
        """Return the distinct pairs of a group and a member's label."""
        groups = np.repeat(np.arange(len(self.num_members)), self.num_members)
        return np.divmod(np.unique(groups * (labels.max() + 1) + labels[self._members]), labels.max() + 1)

    def count(self, labels: Ints) -> Ints:
        """Return the number of distinct labels in each group."""
        return np.bincount(self.distinct(labels)[0])


@functools.lru_cache(maxsize=4)
def _two_hop_seconds(rates: tuple[HostRates, ...], volume: Volume) -> float:
    return place_in_racks(rates, volume).seconds
