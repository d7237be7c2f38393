"""A worker's handle on its group's exchange, used by the script's thread: gradient memory, plans, rounds, residuals.

The group's first member makes the plans (`ExchangeControl`) and announces each new one in the summary of a gradient.
The gradient's memory outlives a regrouping; plans and residuals do not.
"""

from __future__ import annotations

import mmap
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
import numpy as np

from hpcps.compression.encoder import Encoder
from hpcps.compression.rules import AUTO
from hpcps.core.codecs import CodecSpec
from hpcps.exchange.member import Batch, NodeMemory, ResponseTarget, Round
from hpcps.exchange.plan import ExchangePlan
from hpcps.exchange.planner import find_topology
from hpcps.policy.remeasure import RoundTimes
from hpcps.transport.base import Place
from hpcps.worker.client import Array, RequestHandle, WorkerClient
from hpcps.worker.exchange_control import ExchangeControl, SegmentRule
from hpcps.worker.paths import ExchangeUse, choose_reduction

__all__ = ["Batch", "ExchangePlan", "GroupExchange"]

_NOWHERE = Place(0, 0, 0)


@dataclass(slots=True, kw_only=True)
class _Segment:
    """This worker's gradient of a segment, and the node's residual, which the node's first worker holds."""

    rule: SegmentRule
    gradient: Array
    place: Place
    residual: Array | None = None
    residual_place: Place = _NOWHERE
    memory: NodeMemory | None = None
    """The buffers of all workers on the node, once they are mapped."""


class GroupExchange:
    """The gradient exchange of this worker's group. A rank has one plan installed: that of the last `replan`.

    Args:
        client: this worker's client.
        use: what the sums are for; by default an optimizer on the workers.

    Attributes:
        is_separate: each member acts as a separate host although all share one, so that a lossy codec, an emulated
            link or one-sided pushes take effect.
        plan: the current plan; None before the group's first gradient.
        encoders: by number, those of the chunks of that plan whose delegate this worker is.
        reduction: the group's value of ``comm.reduce``, once `choose_reduction` has run.
    """

    def __init__(self, client: WorkerClient, use: ExchangeUse | None = None) -> None:
        self.use = use or ExchangeUse()
        self.reduction = "servers"
        self._client = client
        self._channel = client.channel
        self._transport = client.channel.transport
        self._member = client.channel.exchange.member
        self._segments: list[_Segment] = []
        self._round: Round | None = None
        self.handle: RequestHandle | None = None
        """The handle of the current round."""
        self._num_rounds = 0
        self.encoders: dict[int, Encoder] = {}
        self.join_group()

    def join_group(self) -> None:
        """Start anew in the client's current group, without a plan or residuals. No round may be in flight."""
        client = self._client
        config = client.config
        self._members = client.group.workers
        self._num_regroupings = client.num_regroupings
        codecs = {codec for _, codec in config.compression.parsed_rules()} - {AUTO}
        is_lossy = not all(CodecSpec.parse(each).lossless for each in codecs)
        wants_links = self._transport.link.effective_rate(0.0) > 0 or is_lossy or config.comm.mode == "rma"
        is_pushed = self.use.is_followed_by_pushes(client)  # the pushes then show these effects
        memory_of = self._transport.memory_of
        if wants_links and not is_pushed and not client.spans_hosts(self._members):
            memory_of = _own_memory
        self._nodes = find_topology(self._members, (), memory_of).nodes
        self._node = next(node for node in self._nodes if client.rank in node)
        self.is_separate = wants_links and len(self._nodes) == len(self._members)
        self._control = ExchangeControl(client, memory_of, use=self.use) if client.rank == self._members[0] else None
        self.plan: ExchangePlan | None = None
        self._last: Round | None = None
        self.forget_encoders()
        for each in self._segments:
            each.memory = None
            if each.residual is not None:
                each.residual.fill(0)

    def forget_encoders(self) -> None:
        """Release the residuals on this worker's device. The next gradient needs a new plan."""
        while self.encoders:
            self.encoders.popitem()[1].set_residual(None)

    @property
    def is_current(self) -> bool:
        """Whether the groups are still those of the last `join_group`."""
        return self._num_regroupings == self._client.num_regroupings

    def choose_reduction(self, *, on_gpu: bool) -> None:
        """Set ``reduction`` for the current segments. Collective over the group."""
        is_lossy = any(each.rule.codec != "none" for each in self._segments)
        self.reduction = choose_reduction(self._client, self.use, is_lossy=is_lossy, widening=float(on_gpu))

    @property
    def nodes(self) -> tuple[tuple[int, ...], ...]:
        """The world ranks of the members that sum in shared memory, per node."""
        return tuple((rank,) for rank in self._members) if self.reduction == "mpi" else self._nodes

    def segment(self, number: int, rule: SegmentRule) -> Array:
        """Return a segment's host gradient. The next unused number creates a segment, which the next plan covers."""
        if number == len(self._segments):
            gradient, place = self._allocate(rule)
            self._segments.append(_Segment(rule=rule, gradient=gradient, place=place))
        return self._segments[number].gradient

    def replan(self, ready_at: Callable[[int, int, int], int], *, as_one_node: bool = False) -> ExchangePlan:
        """Agree on a new plan. No round may be in flight. Collective over the group.

        Args:
            ready_at: see `make_plan`.
            as_one_node: whether NCCL sums over the whole group.
        """
        self._attach()
        self._client.compression.counts_sums = not self.use.is_followed_by_pushes(self._client)
        decided = b""
        if self._control is not None:
            library = "nccl" if as_one_node else "mpi" if self.reduction == "mpi" else ""
            rules = [each.rule for each in self._segments]
            decided = msgspec.msgpack.encode(self._control.install(rules, ready_at, library=library))
        self.plan = msgspec.msgpack.decode(self._client.broadcast_bytes(decided, everyone=False), type=ExchangePlan)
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
        return [wants, last.ended_s - last.ready_s[0], last.ended_s - last.ready_s[-1]]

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
        for segment, count in ended.num_not_finite.items():
            self._client.compression.report_not_finite(segment, count, step=self._num_rounds)
        wants_plan, transfers_s, waits_s = facts.T.tolist()
        if self._control is not None and before is not None and len(self._nodes) > 1:
            times = RoundTimes(transfer_s=min(transfers_s), wait_s=min(waits_s), step_s=ended.ended_s - before.ended_s)
            self._control.note_round(times, now_s=time.monotonic())
        return bool(wants_plan[0])

    def note_scaled(self) -> None:
        """Record that gradients are multiplied by a loss scale or by the script's own weights."""
        if self._control is not None:
            self._control.note_scaled()

    def note_discard(self) -> None:
        """Record that the last summed gradient was discarded."""
        if self._control is not None:
            self._control.note_discard(self._num_rounds)

    # --- residuals -------------------------------------------------------------------------------------

    def own_residual(self, segment: int) -> Array | None:
        """Copy this worker's part of a segment's residual: the node's if it is its first, and that on its device."""
        memory = self._segments[segment].memory
        if memory is None or memory.residual is None or self.plan is None:
            return None
        own = memory.residual.copy() if self._client.rank == self._node[0] else np.zeros_like(memory.residual)
        for number, encoder in self.encoders.items():
            chunk = self.plan.chunks[number]
            if chunk.segment == segment and (on_device := encoder.device_residual()) is not None:
                own[chunk.begin : chunk.end] = on_device
        return own if own.any() else None

    def response_residual(self, segment: int) -> Array | None:
        """Return the aggregators' residual of a segment; None if it is zero or this is not the first member."""
        return None if self._control is None else self._control.response_residual(segment)

    def add_residuals(self, own: dict[int, Array], response: dict[int, Array]) -> None:
        """Add to the node's residuals and set the response residuals for the next plan, by segment. Collective."""
        self._attach()
        for turn in range(max(map(len, self._nodes))):
            if self._node.index(self._client.rank) == turn:
                for segment, values in own.items():
                    if (memory := self._segments[segment].memory) and memory.residual is not None:
                        memory.residual[:] += values
            self._client.gather_group([0.0], "the other workers to restore their residuals")
        if self._control is not None:
            self._control.keep_response_residuals(response)

    def drop_residuals(self) -> None:
        """Zero this delegate's residuals and, on the first member, those of responses. No round may be in flight."""
        for encoder in self.encoders.values():
            encoder.clear()
        if self._control is not None and self.is_current:
            self._control.drop_response_residuals()

    # --- internals -------------------------------------------------------------------------------------

    def _allocate(self, rule: SegmentRule) -> tuple[Array, Place]:
        """Allocate shared memory if the host has another rank that may read it, in this group or a later one."""
        client = self._client
        readers = client.roles.workers + (client.roles.servers if rule.shards else ())
        num_bytes = rule.numel * np.dtype(rule.dtype).itemsize
        if all(client.spans_hosts((client.rank, rank)) for rank in readers if rank != client.rank):
            # A device may pin it, so a fork must not make it copy-on-write.
            return np.frombuffer(mmap.mmap(-1, max(1, num_bytes)), rule.dtype, rule.numel), _NOWHERE
        shared, place = self._transport.share(num_bytes)
        return shared.view(rule.dtype), place

    def _attach(self) -> None:
        """Map the new segments of the other workers on this node. Collective over the group.

        Residuals on a device return to the node's memory, since the next plan may give their chunks another delegate.
        """
        while self.encoders:
            self.encoders.popitem()[1].residual()
        new = [each for each in self._segments if each.memory is None]
        has_residuals = self._client.config.compression.error_feedback and len(self._nodes) > 1
        holds_residuals = has_residuals and self._client.rank == self._node[0]
        row: list[float] = []
        for each in new:
            if holds_residuals and each.rule.codec != "none" and each.residual is None:
                each.residual, each.residual_place = self._allocate(each.rule)
            row += [*each.place, *(each.residual_place if holds_residuals else _NOWHERE)]
        rows = self._client.gather_group([*row, 0.0], "the other workers to plan the exchange")[:, :-1]
        places = rows.astype(np.int64).reshape(len(rows), len(new), 2, len(_NOWHERE))
        local = places[[self._members.index(rank) for rank in self._node]].tolist()
        for number, each in enumerate(new):
            gradients = [
                each.gradient if rank == self._client.rank else self._map(each, Place(*published[number][0]))
                for rank, published in zip(self._node, local, strict=True)
            ]
            residual = each.residual if holds_residuals else None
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
            self.encoders = self._member.configure(plan, memory)
            self._channel.finish(handle)

        self._transport.call(configure)
        self._client.control.wait("the progress thread to install the plan", handles=(handle,))
        self._client.gather_group([0.0], "the other workers to install the plan")


def _own_memory(rank: int) -> int:
    return rank
