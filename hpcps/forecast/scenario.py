"""Forecasts the throughput of DDP and of each mode on a cluster, with the policies and the cost model of a real run."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from hpcps.compression.rules import codec_of_responses
from hpcps.core.codecs import CodecSpec
from hpcps.core.config import PartitionConfig, StalenessConfig
from hpcps.core.units import MiB
from hpcps.policy.capacity import CapacityFit
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.cost_model import ASYNC_FACTOR, ClusterFacts, CostModel, Prediction, WorkerFacts
from hpcps.policy.group_count import ChooseGroups, ChooseLocalGroups
from hpcps.policy.grouping import GroupWorkers
from hpcps.policy.partition import Partition, equal_batch_sizes
from hpcps.policy.shapes import Multiples
from hpcps.policy.speed_classes import cut_by_speed, in_order

__all__ = ["DDP_BUCKET_BYTES", "MODES", "Forecast", "Outlook", "Scenario", "forecast"]

MODES = ("sync", "hybrid", "async")
"""From exact to most stale."""
DDP_BUCKET_BYTES = 25 * MiB
"""The default of ``DistributedDataParallel``."""
STALE_GAIN_FRAC = 0.04
"""A staler mode is recommended only if it reaches a loss sooner by more than this."""
COORDINATOR_S = 35e-6
"""The coordinator's time per worker and step, as ``make bench ONLY=scale`` measures it."""
SLOW_LINK_FACTOR = 1.5
COMPUTE_BOUND_FACTOR = 1.2


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """A job on a cluster.

    Args:
        fits: the step time of each worker, by world rank.
        cluster: links, servers, gradient sizes and stalls.
        global_batch: samples of a step.
        caps: the largest local batch size by world rank, where one is known.
        ddp_bucket_bytes: DDP sums its last bucket after backward.
        codec: the codec of hpcps; set it with `with_codec`.
        is_ddp: the script was written for torchrun, so async mode is not available.
        notes: what the user should know about the inputs.
    """

    fits: Mapping[int, CapacityFit]
    cluster: ClusterFacts
    global_batch: int
    caps: Mapping[int, int] = field(default_factory=dict)
    ddp_bucket_bytes: int = DDP_BUCKET_BYTES
    codec: str = "none"
    is_ddp: bool = False
    notes: tuple[str, ...] = ()

    def slowest_workers(self) -> tuple[int, ...]:
        """Return the slowest speed class; empty if there is only one."""
        classes = cut_by_speed(in_order({rank: fit.speed for rank, fit in self.fits.items()}))
        return tuple(sorted(rank for _, rank in classes[-1])) if classes[1:] else ()

    def workers_on_slow_links(self) -> tuple[int, ...]:
        """Return the workers whose links are about as slow as the slowest; empty if that is all of them."""
        cluster = self.cluster
        links = [each.link_bytes_per_s for each in cluster.rates[: cluster.num_nodes]]
        bound = SLOW_LINK_FACTOR * min(links, default=0)
        ranks = [rank for host, link in zip(cluster.hosts, links, strict=False) if link < bound for rank in host]
        return tuple(ranks) if len(ranks) < len(self.fits) else ()

    def with_codec(self, codec: str) -> Scenario:
        """Return the same job with a fixed codec."""
        spec = CodecSpec.parse(codec)
        raw_bytes = int(self.cluster.raw_bytes)
        push_bytes, response_bytes = (
            min(raw_bytes, each.wire_bytes(-(-raw_bytes // 4)))
            for each in (spec, CodecSpec(codec=codec_of_responses(spec.codec)))
        )
        cluster = dataclasses.replace(self.cluster, push_bytes=push_bytes, response_bytes=response_bytes)
        return dataclasses.replace(self, cluster=cluster, codec=codec)

    def without(self, ranks: Collection[int]) -> Scenario:
        """Return the same job without some workers, and without the hosts that this leaves empty."""
        cluster = self.cluster
        gone = set(ranks)
        hosts = [tuple(rank for rank in host if rank not in gone) for host in cluster.hosts]
        cluster = dataclasses.replace(
            cluster,
            hosts=tuple(filter(None, hosts)),
            num_nodes=sum(map(bool, hosts[: cluster.num_nodes])),
            rates=tuple(rate for rate, host in zip(cluster.rates, hosts, strict=True) if host),
        )
        fits = {rank: fit for rank, fit in self.fits.items() if rank not in gone}
        return dataclasses.replace(self, fits=fits, cluster=cluster)

    def with_another_server(self) -> Scenario:
        """Return the same job with one more server, on a host like the last one."""
        cluster = self.cluster
        rank = 1 + max(*self.fits, *cluster.servers)
        num_servers = len(cluster.servers)
        like: tuple[HostRates, ...] = cluster.rates[-1:]
        cluster = dataclasses.replace(
            cluster,
            hosts=(*cluster.hosts, (rank,)) if like else (),
            rates=cluster.rates + like,
            servers=(*cluster.servers, rank),
            server_bytes_per_s=cluster.server_bytes_per_s * (num_servers + 1) / num_servers,
        )
        return dataclasses.replace(self, cluster=cluster)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook(Prediction):
    """What one mode achieves.

    Args:
        num_groups: its sync groups.
        period: the period of their local steps; 0: none.
    """

    num_groups: int
    period: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """What a scenario achieves.

    Args:
        ddp_s: the time of a global batch under DDP, with equal local batches and exact gradients.
        modes: the outlook of each mode that the script can use, in the order of `MODES`.
        batch_sizes: the balanced local batch sizes, in rank order.
        compute_s: the longest compute time with those sizes.
    """

    ddp_s: float
    modes: Mapping[str, Outlook]
    batch_sizes: tuple[int, ...]
    compute_s: float

    @property
    def best_mode(self) -> str:
        """The least stale mode that reaches a loss about as soon as any."""
        best_s = min(each.cost_s for each in self.modes.values())
        return next(mode for mode, each in self.modes.items() if each.cost_s <= (1 + STALE_GAIN_FRAC) * best_s)

    @property
    def best_cost_s(self) -> float:
        """`Outlook.cost_s` of that mode."""
        return self.modes[self.best_mode].cost_s

    @property
    def best_s(self) -> float:
        """The time of a global batch in that mode."""
        return self.modes[self.best_mode].seconds

    @property
    def limit(self) -> str:
        """What bounds the throughput of that mode."""
        if self.best_s <= COORDINATOR_S * len(self.batch_sizes):
            return "the coordinator"
        return "compute" if self.best_s <= COMPUTE_BOUND_FACTOR * self.compute_s else "communication and waiting"


def forecast(scenario: Scenario) -> Forecast:
    """Balance and group the workers as a run would, and predict the time of a global batch.

    Raises:
        PlanError: the caps do not hold the global batch.
    """
    ranks = sorted(scenario.fits)
    cluster = scenario.cluster
    staleness = StalenessConfig()
    fits = [scenario.fits[rank] for rank in ranks]

    def facts(sizes: tuple[int, ...]) -> dict[int, WorkerFacts]:
        return {rank: WorkerFacts.of(fit, size) for rank, fit, size in zip(ranks, fits, sizes, strict=True)}

    sizes = Partition(PartitionConfig()).decide(
        fits,
        scenario.global_batch,
        caps=[scenario.caps.get(rank, 0) for rank in ranks],
        multiples=Multiples(sizes=(cluster.micro_batch,) * len(ranks)) if cluster.micro_batch else None,
    )
    workers = facts(sizes.counts)
    modes = {}
    model = CostModel(workers, cluster, staleness)
    speeds = {rank: each.speed for rank, each in workers.items()}
    least_s = max(sizes.best_s, COORDINATOR_S * len(ranks))  # the cost model lets groups share fractions of a sample
    together = GroupWorkers("sync", 0).decide(speeds, generation=0).grouping
    for mode in MODES[: 2 if scenario.is_ddp else None]:
        decision = GroupWorkers(mode, 0).decide(speeds, generation=1, workers=workers)
        if mode == "hybrid" and cluster.is_on_workers:
            decision = ChooseLocalGroups(0, 0).decide(decision, workers, cluster, present=together)
        elif mode == "hybrid":
            decision = ChooseGroups(staleness, 0).decide(decision, workers, cluster, present=None, is_first=True)
        groups = decision.grouping.ranks
        period = decision.grouping.period
        found = model.predict(groups, period=period)
        modes[mode] = Outlook(
            seconds=max(least_s, found.seconds),
            num_groups=len(groups),
            period=period,
            step_factor=max(found.step_factor, ASYNC_FACTOR if len(groups) > 1 and not period else 1.0),
        )
    ddp = CostModel(facts(equal_batch_sizes(scenario.global_batch, len(ranks))), cluster, staleness)
    ddp_s = ddp.predict_ddp(scenario.ddp_bucket_bytes)
    return Forecast(ddp_s=ddp_s, modes=modes, batch_sizes=sizes.counts, compute_s=sizes.best_s)
