"""The hop within a rack: a chunk's relay sums the rack's parts, so that one copy crosses the uplink each way.

    delegates of the rack ──▶ relay ──▶ aggregator, the relay of some rack ──▶ relay ──▶ delegates of the rack

The relay encodes its sum as an aggregator would its reply, with a residual of its own, and passes the reply on as it
is. Progress thread only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from hpcps.exchange.aggregator import Aggregator, Slot
from hpcps.exchange.payload import Format, push_format
from hpcps.exchange.plan import ExchangePlan
from hpcps.transport.base import Bytes
from hpcps.transport.tags import Stream

__all__ = ["Relay"]


@dataclass(slots=True, eq=False)
class _Crossing:
    """A rack's sum on its way; the reply comes into the same buffer."""

    slot: Slot
    buffer: Bytes
    reply: Bytes | None = None


class Relay(Aggregator):
    """One rank's share of its rack's sums.

    Attributes:
        add_above: gives number and payload of a chunk to this rank's own aggregator.
    """

    streams = Stream.RACK_PUSH, Stream.RACK_PUT
    reply_stream = Stream.RACK_REPLY
    add_above: Callable[[int, Bytes], None]

    def configure(self, plan: ExchangePlan) -> None:
        self._crossing: deque[_Crossing] = deque()
        self._own: deque[_Crossing] = deque()
        """Those of them that this rank's own aggregator sums, which replies in order."""
        super().configure(plan)

    def on_reply(self, _: int, payload: Bytes) -> None:
        """Take the next reply of this rank's own aggregator, whose memory may be reused afterwards."""
        crossing = self._own.popleft()
        crossing.buffer[: payload.size] = payload
        self._pass_on(crossing, payload.size)

    def _numbers(self, plan: ExchangePlan) -> list[int]:
        return [number for number, chunk in enumerate(plan.chunks) if self._transport.rank in chunk.relays]

    def _parts(self, plan: ExchangePlan, number: int) -> dict[int, Format]:
        chunk = plan.chunks[number]
        nodes = plan.racks[chunk.relays.index(self._transport.rank)]
        return {plan.delegate(node, number): push_format(plan, chunk, node) for node in nodes}

    def _on_sum(self, slot: Slot, payload: Bytes, buffer: Bytes) -> None:
        crossing, rank, target = _Crossing(slot, buffer), self._transport.rank, slot.chunk.aggregator
        self._crossing.append(crossing)
        if target == rank:
            self._own.append(crossing)
            self.add_above(slot.number, slot.reply.open(payload, rank))
            return
        self._transport.read(target, Stream.REPLY, buffer, partial(self._came_back, crossing))
        self._transport.write(target, Aggregator.streams[self._plan.is_put(rank, target)], payload)
        self._traffic.note_sent(payload.size, raw_bytes=slot.raw_bytes)

    def _came_back(self, crossing: _Crossing, size: int) -> None:
        self._traffic.received_bytes += size
        self._pass_on(crossing, size)

    def _pass_on(self, crossing: _Crossing, size: int) -> None:
        """Replies of several aggregators come in any order, and delegates read them in the plan's."""
        crossing.reply = crossing.buffer[:size]
        while self._crossing and (reply := self._crossing[0].reply) is not None:
            first = self._crossing.popleft()
            self._send(first.slot, reply, first.buffer)
