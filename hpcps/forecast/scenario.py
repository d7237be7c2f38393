"""Forecasts the throughput of DDP and of each mode on a cluster, with the policies and the cost model of a real run."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hpcps.compression.rules import AUTO, choose_codec, codec_of_responses, default_codec
from hpcps.core.codecs import CodecSpec
from hpcps.core.config import CompressionConfig
from hpcps.core.layout import Grouping
from hpcps.core.units import MiB
from hpcps.policy.capacity import Lines
from hpcps.policy.cost_model import ASYNC_FACTOR, ClusterFacts, CostModel, Prediction, WorkerFacts
from hpcps.policy.grouping import GroupingDecision, choose_groups, speed_classes
from hpcps.policy.local_steps import AUTO_PERIODS
from hpcps.policy.partition import equal_batch_sizes, split_batch
from hpcps.policy.shapes import Multiples

__all__ = ["DDP_BUCKET_BYTES", "MODES", "Forecast", "Outlook", "Pace", "Scenario", "forecast"]

MODES = ("sync", "hybrid", "async")
"""From exact to most stale."""
DDP_BUCKET_BYTES = 25 * MiB
"""The default of ``DistributedDataParallel``."""
STALE_GAIN_FRAC = 0.04
"""A staler mode is recommended only if it reaches a loss sooner by more than this."""
COORDINATOR_S = 5e-6
"""The coordinator's time per worker and step, as ``make bench ONLY=scale`` measures it."""
SLOW_LINK_FACTOR = 1.5
COMPUTE_BOUND_FACTOR = 1.2


class Pace(NamedTuple):
    """A worker's samples per second at large batch sizes, and its time per step that is independent of the size."""

    speed: float
    fixed_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """A job on a cluster.

    Args:
        fits: the step time of each worker, by world rank.
        cluster: links, servers, gradient sizes and stalls.
        global_batch: samples of a step.
        caps: the largest local batch size by world rank, where one is known.
        ddp_bucket_bytes: DDP sums its last bucket after backward.
        codec: the value of ``--compression``; empty: each mode's default.
        is_ddp: the script was written for torchrun, so async mode is not available.
        notes: what the user should know about the inputs.
    """

    fits: Mapping[int, Pace]
    cluster: ClusterFacts
    global_batch: int
    caps: Mapping[int, int] = field(default_factory=dict)
    ddp_bucket_bytes: int = DDP_BUCKET_BYTES
    codec: str = ""
    is_ddp: bool = False
    notes: Sequence[str] = ()

    def slowest_workers(self) -> tuple[int, ...]:
        """Return the slowest speed class; empty if there is only one."""
        classes = speed_classes({rank: fit.speed for rank, fit in self.fits.items()})
        return tuple(sorted(classes[-1])) if classes[1:] else ()

    def workers_on_slow_links(self) -> tuple[int, ...]:
        """Return the workers whose links are about as slow as the slowest; empty if that is all of them."""
        cluster = self.cluster
        links = [each.link_bytes_per_s for each in cluster.rates[: cluster.num_nodes]]
        bound = SLOW_LINK_FACTOR * min(links, default=0)
        ranks = [rank for host, link in zip(cluster.hosts, links, strict=False) if link < bound for rank in host]
        return tuple(ranks) if len(ranks) < len(self.fits) else ()

    def cluster_in(self, mode: str) -> ClusterFacts:
        """Return the cluster with the sizes of a mode's encoded gradient; ``auto`` follows the slowest link."""
        cluster = self.cluster
        raw_bytes = int(cluster.raw_bytes)
        codec = self.codec or default_codec(mode)
        link = min((min(each.link_bytes_per_s, each.uplink_bytes_per_s) for each in cluster.rates), default=0.0)
        is_auto = codec == AUTO
        spec = choose_codec(CompressionConfig(), raw_bytes // 4, "float32", link) if is_auto else CodecSpec.parse(codec)
        push_bytes, response_bytes = (
            min(raw_bytes, each.wire_bytes(-(-raw_bytes // 4)))
            for each in (spec, CodecSpec(codec=codec_of_responses(spec.codec)))
        )
        return dataclasses.replace(cluster, push_bytes=push_bytes, response_bytes=response_bytes)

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
        like = cluster.rates[-1:]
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


def forecast(scenario: Scenario, modes: Sequence[str] = ()) -> Forecast:
    """Balance and group the workers as a run would, and predict the time of a global batch in some modes, or in all.

    Raises:
        PlanError: the caps do not hold the global batch.
    """
    ranks = sorted(scenario.fits)
    cluster = scenario.cluster
    total = scenario.global_batch
    paces, fixed_s = zip(*(scenario.fits[rank] for rank in ranks), strict=True)
    lines = Lines.of(paces, fixed_s=fixed_s)
    multiples = Multiples(sizes=(cluster.micro_batch,) * len(ranks)) if cluster.micro_batch else None
    sizes = split_batch(lines, total, high=[scenario.caps.get(rank) or total for rank in ranks], multiples=multiples)
    workers = WorkerFacts.of(ranks, lines, sizes.counts)
    speeds = {rank: each.speed for rank, each in workers.items()}
    least_s = max(sizes.best_s, COORDINATOR_S * len(ranks))  # the cost model lets groups share fractions of a sample
    whole = GroupingDecision(grouping=Grouping.of([ranks], generation=0))
    outlooks = {}
    for mode in modes or MODES[: 2 if scenario.is_ddp else None]:
        model = CostModel(workers, scenario.cluster_in(mode))
        decision = whole
        if mode == "hybrid":
            decision = choose_groups(model, speeds, whole, periods=AUTO_PERIODS)
        elif mode == "async":
            decision = choose_groups(model, speeds, whole, size=1)
        groups, period = decision.grouping.ranks, decision.grouping.period
        found = model.predict(groups, period=period)
        factor = max(found.step_factor, ASYNC_FACTOR if len(groups) > 1 and not period else 1.0)
        outlooks[mode] = Outlook(
            seconds=max(least_s, found.seconds), step_factor=factor, num_groups=len(groups), period=period
        )
    ddp = CostModel(WorkerFacts.of(ranks, lines, equal_batch_sizes(total, len(ranks))), cluster)
    ddp_s = ddp.predict_ddp(scenario.ddp_bucket_bytes)
    return Forecast(ddp_s=ddp_s, modes=outlooks, batch_sizes=sizes.counts, compute_s=sizes.best_s)
