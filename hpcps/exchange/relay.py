"""The intra-rack hop: a chunk's relay sums the rack's parts, so only one copy crosses the uplink in each direction.

    delegates of the rack ──▶ relay ──▶ aggregator, the relay of some rack ──▶ relay ──▶ delegates of the rack

The relay encodes its sum like an aggregator's response, with its own residual, and forwards the response unchanged.
Runs on the progress thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from hpcps.exchange.aggregator import Aggregator, Slot
from hpcps.exchange.payload import AGGREGATOR_HOP, RELAY_HOP, Format, push_format
from hpcps.exchange.plan import ExchangePlan
from hpcps.transport.base import Bytes

__all__ = ["Relay"]


@dataclass(slots=True, eq=False)
class _PendingSum:
    """A rack's sum that was pushed to the aggregator; the response is received into the same buffer."""

    slot: Slot
    buffer: Bytes
    response: Bytes | None = None


class Relay(Aggregator):
    """Sums the chunks of its rack that the plan assigns to this rank.

    Attributes:
        add_above: passes a chunk's number and payload to the aggregator on this rank.
    """

    hop = RELAY_HOP
    add_above: Callable[[int, Bytes], None]

    def configure(self, plan: ExchangePlan) -> None:
        self._pending: deque[_PendingSum] = deque()
        self._own: deque[_PendingSum] = deque()
        """The subset that goes to the aggregator on this rank, which responds in order."""
        super().configure(plan)

    def on_response(self, _: int, payload: Bytes) -> None:
        """Receive the next response of the aggregator on this rank. The caller may reuse the payload afterwards."""
        pending = self._own.popleft()
        pending.buffer[: payload.size] = payload
        self._forward(pending, payload.size)

    def _numbers(self, plan: ExchangePlan) -> list[int]:
        return [number for number, chunk in enumerate(plan.chunks) if self._transport.rank in chunk.relays]

    def _parts(self, plan: ExchangePlan, number: int) -> dict[int, Format]:
        chunk = plan.chunks[number]
        nodes = plan.racks[chunk.relays.index(self._transport.rank)]
        return {plan.delegate(node, number): push_format(plan, chunk, node) for node in nodes}

    def _on_sum(self, slot: Slot, payload: Bytes, buffer: Bytes) -> None:
        pending = _PendingSum(slot, buffer)
        rank = self._transport.rank
        target = slot.chunk.aggregator
        self._pending.append(pending)
        if target == rank:
            self._own.append(pending)
            self.add_above(slot.number, slot.response.open(payload, rank))
            return
        self._transport.read(target, AGGREGATOR_HOP.response, buffer, partial(self._on_response_received, pending))
        self._transport.write(target, AGGREGATOR_HOP.push, payload)
        self._traffic.note_sent(payload.size, raw_bytes=slot.raw_bytes)

    def _on_response_received(self, pending: _PendingSum, size: int) -> None:
        self._traffic.received_bytes += size
        self._forward(pending, size)

    def _forward(self, pending: _PendingSum, size: int) -> None:
        """Forward responses in plan order, which delegates expect; different aggregators respond in any order."""
        pending.response = pending.buffer[:size]
        while self._pending and (response := self._pending[0].response) is not None:
            first = self._pending.popleft()
            self._send(first.slot, response, first.buffer)
