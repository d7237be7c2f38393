"""Plans a group's exchange on its first member: measures the hosts, runs the policies and installs the plan.

All ranks must follow the same plan, so one worker makes it. After each round it checks whether the links need a new
measurement or other servers are in use. A new plan is installed between two gradients, and training waits for that.
Chunks may then have other aggregators, so the error-feedback residuals of the responses are collected from the old ones
and handed to the new ones.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from hpcps.compression.rules import AUTO, CodecLimits, choose_codec
from hpcps.core.codecs import CODECS, CodecSpec
from hpcps.core.events import ExchangeEvent
from hpcps.core.layout import WIRE_DTYPES, Shard
from hpcps.exchange.endpoint import GetResiduals, Install, SetResiduals
from hpcps.exchange.plan import Chunk, ExchangePlan, Segment
from hpcps.exchange.planner import Topology, make_collective_plan, make_plan, volume_of
from hpcps.policy.chunk_placement import HostRates, Placement
from hpcps.policy.cost_model import ring_seconds
from hpcps.policy.remeasure import KEPT_ROUNDS, RemeasureLinks, RoundTimes
from hpcps.transport.base import NO_BYTES
from hpcps.worker.client import Array, WorkerClient
from hpcps.worker.paths import ExchangeUse

__all__ = ["ExchangeControl", "SegmentRule"]

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentRule:
    """Size and dtype of a segment, its compression rule (a codec or ``auto``), and its shards if it is pushed."""

    numel: int
    dtype: str
    codec: str
    shards: Sequence[Shard] = ()


class ExchangeControl:
    """Makes the exchange plans for the current group.

    Args:
        client: this worker's client.
        memory_of: maps a rank to an id that all ranks of its node share.
        use: what the sums are for.

    Attributes:
        wants_plan: whether a new plan follows the next gradient.
    """

    def __init__(self, client: WorkerClient, memory_of: Callable[[int], int], *, use: ExchangeUse) -> None:
        self._client = client
        self._ask = client.links.probes.ask
        self._use = use
        self._is_pushed = use.is_followed_by_pushes(client)
        self._library = ""
        """``mpi`` or ``nccl`` if one of them sums the chunks."""
        self._config = client.config
        self._find_topology = partial(use.topology, client, memory_of)
        self._remeasure = RemeasureLinks()
        self._limits = CodecLimits()
        self._warned: set[str] = set()
        self._topology = Topology(nodes=(), servers=())
        self._rates: list[HostRates] = []
        self._rules: Sequence[SegmentRule] = ()
        self._plan: ExchangePlan | None = None
        self._pending_residuals: dict[int, Array] = {}
        """Response residuals that no aggregator currently holds, by segment."""
        self._num_rounds = 0
        self._wants_rates = self.wants_plan = self._has_links = False
        self._reason = "first gradient"

    def note_round(self, times: RoundTimes, *, now_s: float) -> None:
        """Record a finished round, and check for a better plan."""
        self._num_rounds += 1
        if self.wants_plan:
            return
        if self._remeasure.decide(times, now_s=now_s) and self._has_links:
            self._wants_rates = self.wants_plan = True
            self._reason = "the links were measured again"
        elif self._num_rounds % KEPT_ROUNDS == 0 and self._find_topology() != self._topology:
            self.wants_plan = True
            self._reason = "other servers are in use"

    def note_scaled(self) -> None:
        """Record that gradients are multiplied by a large factor."""
        if self._limits.note_scaled():
            self._apply_limits()

    def note_discard(self, number: int) -> None:
        """Record that the summed gradient with this number was discarded."""
        if self._limits.note_discard(number):
            self._apply_limits()

    def install(
        self, rules: Sequence[SegmentRule], ready_at: Callable[[int, int, int], int], *, library: str
    ) -> ExchangePlan:
        """Make a plan, and return it once all aggregators have installed it and hold their chunks' residuals.

        Args:
            rules: the gradient's segments.
            ready_at: see `make_plan`.
            library: ``mpi`` or ``nccl`` if it sums over the whole group; empty for two hops.
        """
        for segment in range(len(self._rules)):
            if (residual := self.response_residual(segment)) is not None:
                self._pending_residuals[segment] = residual
        before = self._topology
        self._library = library
        members = self._client.group.workers
        # On one host only the pushes have a link to save.
        is_plain = library or (self._is_pushed and not self._client.crosses_network(members))
        self._rules = tuple(replace(rule, codec="none") if is_plain else rule for rule in rules)
        self._topology = Topology(nodes=(members,), servers=()) if library == "nccl" else self._find_topology()
        if len(self._topology.nodes) > 1 and (self._wants_rates or self._topology != before):
            self._measure(is_new=self._topology != before)
        self._plan, placement = self._make_plan(ready_at)
        ranks = sorted({rank for host in (*before.hosts, *self._topology.hosts) for rank in host})
        self._ask([(rank, Install(self._plan), NO_BYTES) for rank in ranks])
        self._give_response_residuals(self._plan)
        self._remeasure.note_plan()
        self._wants_rates = self.wants_plan = False
        self._report(self._plan, placement)
        return self._plan

    def _make_plan(self, ready_at: Callable[[int, int, int], int]) -> tuple[ExchangePlan, Placement]:
        segments = self._segments()
        comm = self._config.comm
        num_nodes = len(self._topology.nodes)
        shards = [
            Chunk(number, shard.begin, shard.begin + shard.numel, owner=self._client.owner(shard.key))
            for number, rule in enumerate(self._rules)
            for shard in rule.shards
        ]
        if self._library == "mpi":
            ring_s = ring_seconds(self._rates[:num_nodes], volume_of(segments, 0).raw_bytes)
            plan = make_collective_plan(
                self._client.group.workers,
                segments,
                ready_at=ready_at,
                most_bytes=comm.shard_bytes,
                shards=shards,
                is_sharded=self._use.is_sharded,
            )
            return plan, Placement(fractions=(0.0,) * len(self._topology.hosts), seconds=ring_s)
        return make_plan(
            self._topology,
            self._rates,
            segments,
            ready_at=ready_at,
            most_bytes=comm.shard_bytes,
            error_feedback=self._config.compression.error_feedback,
            checksum=comm.checksum,
            shards=shards,
            is_sharded=self._use.is_sharded,
        )

    # --- residuals of responses --------------------------------------------------------------------------

    def response_residual(self, segment: int) -> Array | None:
        """Return a copy of the aggregators' residual of a segment; None if it is zero."""
        plan = self._plan
        if segment in self._pending_residuals or plan is None or segment not in self._with_residuals():
            return self._pending_residuals.get(segment)
        whole = np.zeros(plan.segments[segment].numel, plan.segments[segment].dtype)
        ranges = _ranges_by_holder(plan, segment)
        found = self._ask([(rank, GetResiduals(segment, of_relay), NO_BYTES) for rank, of_relay in ranges])
        for own, body in zip(ranges.values(), found, strict=True):
            if not body.size:
                continue
            values = body.view(whole.dtype)
            at = 0
            for part in own:
                whole[part] += values[at : at + part.stop - part.start]
                at += part.stop - part.start
        if plan.racks:  # a resumed run has the relays' residuals at the aggregators, so move them there too
            self._set_response_residual(plan, segment, whole)
        return whole if whole.any() else None

    def keep_response_residuals(self, residuals: Mapping[int, Array]) -> None:
        """Set the response residuals that the next plan starts with."""
        self._pending_residuals |= residuals

    def drop_response_residuals(self) -> None:
        """Zero all response residuals."""
        plan = self._plan
        self._pending_residuals = {}
        if plan is not None:
            for segment in self._with_residuals():
                self._set_response_residual(plan, segment, None)

    def _with_residuals(self) -> list[int]:
        if not self._config.compression.error_feedback or len(self._topology.nodes) < 2:
            return []
        return [number for number, rule in enumerate(self._rules) if rule.codec != "none"]

    def _give_response_residuals(self, plan: ExchangePlan) -> None:
        kept = self._pending_residuals
        self._pending_residuals = {}
        for segment, whole in kept.items():
            self._set_response_residual(plan, segment, whole)

    def _set_response_residual(self, plan: ExchangePlan, segment: int, whole: Array | None) -> None:
        """Give a segment's residual to its aggregators, and zero that of its relays."""
        requests = []
        for (rank, of_relay), own in _ranges_by_holder(plan, segment).items():
            body = NO_BYTES if whole is None or of_relay else np.concatenate([whole[part] for part in own])
            requests.append((rank, SetResiduals(segment, of_relay), body.view(np.uint8)))
        self._ask(requests)

    # --- topology --------------------------------------------------------------------------------------

    def _measure(self, *, is_new: bool) -> None:
        links = self._client.links
        self._has_links = links.has_links(self._topology)
        self._rates = links.rates(self._topology, again=not is_new, reports=not self._is_pushed)
        if self._has_links:
            self._remeasure.note_measured(now_s=time.monotonic(), cost_s=links.cost_s)

    # --- codecs ----------------------------------------------------------------------------------------

    def _segments(self) -> list[Segment]:
        num_nodes = len(self._topology.nodes)
        segments = []
        for rule in self._rules:
            push = [self._usable("none" if rule.codec == AUTO or num_nodes == 1 else rule.codec)] * num_nodes
            response = push[0]
            if rule.codec == AUTO and num_nodes > 1 and self._has_links:
                # All members must apply the same sum, so responses have the codec of the slowest link.
                rates = [min(each.link_bytes_per_s, each.uplink_bytes_per_s) for each in self._rates[:num_nodes]]
                codecs = {rate: self._auto_codec(rule, rate) for rate in set(rates)}
                push, response = [codecs[rate] for rate in rates], codecs[min(rates)]
            segments.append(Segment(numel=rule.numel, dtype=rule.dtype, push=tuple(push), response=response))
        return segments

    def _auto_codec(self, rule: SegmentRule, link_bytes_per_s: float) -> str:
        return self._limited(str(choose_codec(self._config.compression, rule.numel, rule.dtype, link_bytes_per_s)))[0]

    def _usable(self, codec: str) -> str:
        usable, why = self._limited(codec)
        if why and not self._is_pushed and why not in self._warned:
            self._warned.add(why)
            logger.warning("gradients are sent as %s: %s; --optimizer-on servers would keep %s", usable, why, codec)
        return usable

    def _limited(self, codec: str) -> tuple[str, str]:
        if self._is_pushed and CODECS[CodecSpec.parse(codec).codec].needs_feedback:
            return "int8", "the pushes already hold back most of each gradient"
        return self._limits.decide(codec)

    def _apply_limits(self) -> None:
        if self._plan is not None and self._segments() != list(self._plan.segments):
            self.wants_plan = True
            self._reason = "a codec does not suit the script"

    def _report(self, plan: ExchangePlan, placement: Placement) -> None:
        sizes = [(chunk.end - chunk.begin) * WIRE_DTYPES[plan.segments[chunk.segment].dtype] for chunk in plan.chunks]
        num_nodes = len(self._topology.nodes)
        self._client.report(
            ExchangeEvent(
                hosts=self._topology.hosts,
                num_nodes=num_nodes,
                link_bytes_per_s=tuple(
                    each.link_bytes_per_s for each in self._rates if self._has_links and num_nodes > 1
                ),
                fractions=tuple(placement.fractions),
                num_chunks=len(sizes),
                chunk_bytes=max(sizes, default=0),
                push_codecs=tuple(
                    "+".join(sorted({each.push[node] for each in plan.segments})) for node in range(num_nodes)
                ),
                reply_codec="+".join(sorted({each.response for each in plan.segments})),
                predicted_s=placement.seconds,
                reason=self._reason,
                is_collective=plan.is_collective,
                num_racks=len(plan.racks),
                library=self._library,
            )
        )
        self._reason = "the trained parameters have changed"


def _ranges_by_holder(plan: ExchangePlan, segment: int) -> dict[tuple[int, bool], list[slice]]:
    """Map (world rank, is relay) to the ranges of a segment that the rank sums, in plan order."""
    ranges: dict[tuple[int, bool], list[slice]] = {}
    for chunk in plan.chunks:
        if chunk.segment == segment and len(plan.nodes) > 1:
            for holder in ((chunk.aggregator, False), *((relay, True) for relay in chunk.relays)):
                ranges.setdefault(holder, []).append(slice(chunk.begin, chunk.end))
    return ranges
