"""A worker's handle on the two-hop exchange, used by the script's thread: gradient memory, plans, rounds, residuals.

The first worker makes the plans (`ExchangeControl`) and announces each new one in the summary of a gradient.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
import numpy as np

from hpcps.compression.rules import AUTO
from hpcps.core.codecs import CodecSpec
from hpcps.core.events import NotFiniteEvent
from hpcps.exchange.devices import ResponseTarget
from hpcps.exchange.member import Batch, NodeMemory, Round
from hpcps.exchange.plan import ExchangePlan
from hpcps.exchange.planner import find_topology
from hpcps.policy.remeasure import RoundTimes
from hpcps.transport.base import Place
from hpcps.worker.client import Array, RequestHandle, WorkerClient
from hpcps.worker.exchange_control import ExchangeControl, SegmentRule

__all__ = ["NUM_FACTS", "Batch", "ExchangePlan", "GroupExchange"]

logger = logging.getLogger(__name__)

NUM_FACTS = 3
"""The number of values that each member adds to a summary."""
_NOWHERE = Place(0, 0, 0)


@dataclass(slots=True, kw_only=True)
class _Segment:
    """This worker's gradient of a segment, and the node's residual, which the node's first worker holds."""

    rule: SegmentRule
    gradient: Array
    residual: Array | None
    places: tuple[Place, Place]
    memory: NodeMemory | None = None
    """The buffers of all workers on the node, once they are mapped."""


class GroupExchange:
    """The gradient exchange of a single group of all workers.

    Args:
        client: this worker's client.
        is_trial: whether the exchange is only used to time a reduction.

    Attributes:
        wants_links: whether a lossy codec, an emulated link or one-sided pushes are configured. If all workers share
            one host, each then acts as a separate host.
        plan: the current plan; None before the first gradient.
    """

    def __init__(self, client: WorkerClient, *, is_trial: bool = False) -> None:
        self._client = client
        self._channel = client.channel
        self._transport = transport = client.channel.transport
        self._member = client.channel.exchange.member
        config = client.config
        workers = client.roles.workers
        codecs = {codec for _, codec in config.compression.parsed_rules()} - {AUTO}
        is_lossy = not all(CodecSpec.parse(each).lossless for each in codecs)
        self.wants_links = transport.link.emulated_bytes_per_s > 0 or is_lossy or config.comm.mode == "rma"
        is_separate = self.wants_links and not client.spans_hosts(workers)
        self._memory_of: Callable[[int], int] = (lambda rank: rank) if is_separate else transport.memory_of
        self._nodes = find_topology(workers, (), self._memory_of).nodes
        self._node = next(node for node in self._nodes if client.rank in node)
        is_first = client.rank == workers[0]
        self._control = ExchangeControl(client, self._memory_of, is_trial=is_trial) if is_first else None
        self._segments: list[_Segment] = []
        self.plan: ExchangePlan | None = None
        self._round: Round | None = None
        self._last: Round | None = None
        self.handle: RequestHandle | None = None
        """The handle of the current round."""
        self._num_rounds = 0
        self._warned_not_finite = False

    @property
    def is_collective(self) -> bool:
        """Whether MPI sums the gradients, uncompressed. A resume may change this before the first gradient."""
        return self._client.sums_by_mpi("workers")

    @property
    def nodes(self) -> tuple[tuple[int, ...], ...]:
        """The world ranks of the workers that sum in shared memory, per node."""
        return tuple((rank,) for rank in self._client.roles.workers) if self.is_collective else self._nodes

    def segment(self, number: int, rule: SegmentRule) -> Array:
        """Return a segment's host gradient. The next unused number creates a segment, which the next plan covers."""
        if number == len(self._segments):
            has_residual = (
                rule.codec != "none" and self._client.config.compression.error_feedback and len(self._nodes) > 1
            )
            gradient, place = self._allocate(rule)
            is_first = self._client.rank == self._node[0]
            residual, other = self._allocate(rule) if has_residual and is_first else (None, _NOWHERE)
            self._segments.append(_Segment(rule=rule, gradient=gradient, residual=residual, places=(place, other)))
        return self._segments[number].gradient

    def replan(self, ready_at: Callable[[int, int, int], int], *, as_one_node: bool = False) -> ExchangePlan:
        """Agree on a new plan. No round may be in flight. Collective over the workers.

        Args:
            ready_at: see `make_plan`.
            as_one_node: whether NCCL sums over all workers.
        """
        self._attach()
        decided = b""
        if self._control is not None:
            rules = [each.rule for each in self._segments]
            decided = msgspec.msgpack.encode(self._control.install(rules, ready_at, as_one_node=as_one_node))
        self.plan = msgspec.msgpack.decode(self._client.broadcast_bytes(decided), type=ExchangePlan)
        if not as_one_node:
            self._configure(self.plan)
        self._last = None
        return self.plan

    # --- one gradient ----------------------------------------------------------------------------------

    def submit(self, batch: Batch, *, is_node_sum: bool = False, target: ResponseTarget | None = None) -> None:
        """Submit chunks that are ready. The first batch of a gradient begins its `Round`."""
        if self._round is None:
            num_bytes = sum(each.gradient.nbytes for each in self._segments)
            self.handle = RequestHandle(self._channel.timeline.begin("reduce", to=-1, num_bytes=num_bytes))
            finish = partial(self._channel.finish, self.handle)
            self._round = Round(finish=finish, is_node_sum=is_node_sum, target=target)
            self._transport.call(partial(self._member.begin, self._round))
        self._transport.call(partial(self._member.submit, batch))

    def facts(self) -> list[float]:
        """Return the summary values: whether a new plan follows, and the last round's transfer and wait times."""
        wants = self._control is not None and self._control.wants_plan
        last = self._last
        if last is None:
            return [wants, 0.0, 0.0]
        return [wants, last.ended_s - last.ready[0][0], last.ended_s - last.ready[-1][0]]

    def end_round(self, facts: Array) -> bool:
        """End the round, given every member's `facts`. Returns whether all workers must call `replan` now."""
        before = self._last
        ended = self._round
        self._last = ended
        self._round = None
        self.handle = None
        self._num_rounds += 1
        if ended is None:
            return False
        self._note_not_finite(ended)
        if self._control is not None and before is not None and len(self._nodes) > 1:
            transfer_s, wait_s = facts[:, 1:].min(axis=0).tolist()
            times = RoundTimes(transfer_s=transfer_s, wait_s=wait_s, step_s=ended.ended_s - before.ended_s)
            self._control.note_round(times, ended.ready, now_s=time.monotonic())
        return bool(facts[0, 0])

    def note_scaled(self) -> None:
        """Record that gradients are multiplied by a loss scale or by the script's own weights."""
        if self._control is not None:
            self._control.note_scaled()

    def note_discard(self) -> None:
        """Record that the last summed gradient was discarded."""
        if self._control is not None:
            self._control.note_discard(self._num_rounds)

    # --- residuals -------------------------------------------------------------------------------------

    def residual(self, segment: int) -> Array | None:
        """Return the node's residual of a segment, writable by all its workers; None without a residual or a plan."""
        memory = self._segments[segment].memory
        return None if memory is None else memory.residual

    def own_residual(self, segment: int) -> Array | None:
        """Return the node's residual of a segment if this worker holds it."""
        return self._segments[segment].residual

    def response_residual(self, segment: int) -> Array | None:
        """Return the aggregators' residual of a segment; None if it is zero or this is not the first worker."""
        return None if self._control is None else self._control.response_residual(segment)

    def add_residuals(self, own: dict[int, Array], response: dict[int, Array]) -> None:
        """Add to the node's residuals and set the response residuals for the next plan, by segment. Collective."""
        self._attach()
        for turn in range(max(map(len, self._nodes))):
            for segment, values in own.items() if self._node.index(self._client.rank) == turn else ():
                if (residual := self.residual(segment)) is not None:
                    residual += values
            self._client.wait_for_workers("the other workers to restore their residuals")
        if self._control is not None:
            self._control.keep_response_residuals(response)

    def drop_residuals(self) -> None:
        """Zero this delegate's residuals and, on the first worker, those of responses. No round may be in flight."""
        plan = self.plan
        if plan is None or len(plan.nodes) == 1:
            return
        node = plan.node_of(self._client.rank)
        for number, chunk in enumerate(plan.chunks):
            residual = self.residual(chunk.segment)
            if residual is not None and plan.delegate(node, number) == self._client.rank:
                residual[chunk.begin : chunk.end] = 0
        if self._control is not None:
            self._control.drop_response_residuals()

    # --- internals -------------------------------------------------------------------------------------

    def _allocate(self, rule: SegmentRule) -> tuple[Array, Place]:
        if len(self._node) == 1:
            return np.zeros(rule.numel, rule.dtype), _NOWHERE
        shared, place = self._transport.share(rule.numel * np.dtype(rule.dtype).itemsize)
        return shared.view(rule.dtype), place

    def _attach(self) -> None:
        """Map the new segments of the other workers on this node. Collective over the workers."""
        new = [each for each in self._segments if each.memory is None]
        row = [float(number) for each in new for place in each.places for number in place]
        rows = self._client.gather([*row, 0.0], "the other workers to plan the exchange")[:, :-1]
        places = rows.astype(np.int64).reshape(len(rows), len(new), 2, len(_NOWHERE))
        local = places[[self._client.roles.workers.index(rank) for rank in self._node]].tolist()
        for number, each in enumerate(new):
            gradients = [
                each.gradient if rank == self._client.rank else self._map(each, Place(*published[number][0]))
                for rank, published in zip(self._node, local, strict=True)
            ]
            residual = each.residual
            place = Place(*local[0][number][1])
            if residual is None and place != _NOWHERE:
                residual = self._map(each, place)
            each.memory = NodeMemory(gradients=gradients, residual=residual)

    def _map(self, segment: _Segment, place: Place) -> Array:
        return self._transport.attach(place, segment.gradient.nbytes).view(segment.gradient.dtype)

    def _configure(self, plan: ExchangePlan) -> None:
        memory: Sequence[NodeMemory] = [each.memory for each in self._segments if each.memory is not None]
        if plan.is_collective:
            memory = [NodeMemory(gradients=[each.gradient], residual=None) for each in self._segments]
        handle = RequestHandle()

        def configure() -> None:
            self._member.configure(plan, memory)
            self._channel.finish(handle)

        self._transport.call(configure)
        self._client.control.wait("the progress thread to install the plan", handles=(handle,))
        self._client.wait_for_workers("the other workers to install the plan")

    def _note_not_finite(self, ended: Round) -> None:
        for segment, count in ended.num_not_finite.items():
            self._client.events.write(NotFiniteEvent(step=self._num_rounds, key=segment, num_elems=count))
            if not self._warned_not_finite:
                self._warned_not_finite = True
                logger.warning("%d gradient elements are not finite; they are sent but not added to residuals", count)
