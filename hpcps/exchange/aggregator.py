"""The middle of the two hops, the same on servers and workers: take every node's part of a chunk, reply with the sum.

Parts come in the plan's order from each sender, and replies leave in it, so no message needs a header. Reads for the
next gradient are posted while this one ends: an aggregator does not know where steps begin. Progress thread only.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from hpcps import native
from hpcps.codec.device import DEVICE_CODECS
from hpcps.exchange.devices import PendingReply, ReplyEncoder, ReplyShape
from hpcps.exchange.payload import Format, push_format, reply_format
from hpcps.exchange.plan import Chunk, ExchangePlan
from hpcps.exchange.traffic import Traffic
from hpcps.transport.base import NO_BYTES, Array, Bytes, Transport
from hpcps.transport.in_order import InOrder
from hpcps.transport.tags import Stream
from hpcps.transport.timeline import Timeline

__all__ = ["Aggregator"]

_READS_AHEAD = 10
"""Reads that are posted for each sender. It shares its bytes in flight among all aggregators, so more gain nothing."""


@dataclass(slots=True, eq=False)
class _Slot:
    """A chunk that is summed here."""

    number: int
    chunk: Chunk
    dtype: np.dtype[np.floating]
    formats: list[Format]
    codecs: list[int]
    reply: Format
    targets: list[int]
    """Delegates of the other nodes, beginning with another one for each chunk."""
    parts: list[Bytes]
    """By node."""
    borrowed: list[Bytes]
    num_missing: int
    residual: Any = None
    """An array of the host, or of the device once that has encoded a reply; None: there is none."""
    device: ReplyEncoder | None = None
    """Sums and encodes it; None: the host does."""

    @property
    def shape(self) -> ReplyShape:
        return ReplyShape(self.chunk.end - self.chunk.begin, self.codecs, self.reply.spec)

    def host_residual(self) -> Array:
        """Zeros where there is none."""
        if self.residual is None:
            return np.zeros(self.chunk.end - self.chunk.begin, self.dtype)
        if self.device is None or isinstance(self.residual, np.ndarray):
            return np.asarray(self.residual)
        return self.device.fetch(self.residual)


class Aggregator:
    """One rank's share of the sums.

    Args:
        transport: this rank's end.
        traffic: counts its bytes.
        timeline: notes its work.
        on_reply: takes number and payload of a chunk's sum where this rank is a delegate itself.

    Attributes:
        device: may sum and encode the compressed chunks of the next plans.
    """

    def __init__(
        self, transport: Transport, *, traffic: Traffic, timeline: Timeline, on_reply: Callable[[int, Bytes], None]
    ) -> None:
        self._transport = transport
        self._traffic = traffic
        self._timeline = timeline
        self._on_reply = on_reply
        self._replies = InOrder(transport)
        self.device: ReplyEncoder | None = None
        self._slots: dict[int, _Slot] = {}
        self._turns: Iterator[_Slot] = iter(())
        self._next: _Slot | None = None
        self._own_node = -1
        self._feedback = True
        self._weights: list[float] = []
        self._free: list[Bytes] = []
        self._buffer_bytes = 0
        self._total: Bytes = NO_BYTES

    def configure(self, plan: ExchangePlan) -> None:
        """Follow another plan; no gradient is under way, and residuals begin at zero."""
        self._transport.cancel_reads(Stream.PUSH)
        rank, nodes = self._transport.rank, range(len(plan.nodes))
        self._own_node = next((node for node in nodes if rank in plan.nodes[node]), -1)
        self._feedback, self._weights = plan.error_feedback, [1.0] * len(nodes)
        self._slots = {number: self._make_slot(plan, number) for number in plan.aggregated_by(rank)}
        slots = list(self._slots.values())
        encoded = [slot for slot in slots if slot.reply.spec.codec in DEVICE_CODECS and slot.dtype == np.float32]
        if encoded and self.device is not None and self.device.accepts([slot.shape for slot in encoded]):
            for slot in encoded:
                slot.device = self.device
        self._turns = itertools.cycle(slots)
        self._next = next(self._turns, None)
        self._buffer_bytes = max((each.num_bytes for slot in slots for each in (*slot.formats, slot.reply)), default=0)
        self._total = np.empty(max(map(_raw_bytes, slots), default=0), np.uint8)
        self._free = []
        expected: dict[tuple[int, int], list[_Slot]] = {}
        for slot, node in itertools.product(slots, nodes):
            if node != self._own_node:
                expected.setdefault((node, plan.delegate(node, slot.number)), []).append(slot)
        for (node, source), coming in expected.items():
            turns = itertools.cycle(coming)
            for _ in coming[:_READS_AHEAD]:
                self._expect(node, source, turns)

    def add_own(self, number: int, payload: Bytes) -> None:
        """Take the part of this rank's node, which stays as it is until the reply."""
        self._add(self._slots[number], self._own_node, payload)

    def residuals(self, segment: int) -> Bytes:
        """The residuals of this rank's chunks of a segment, one after the other; empty: there are none."""
        slots = self._of(segment)
        if all(slot.residual is None for slot in slots):
            return NO_BYTES
        return np.concatenate([slot.host_residual() for slot in slots]).view(np.uint8)

    def set_residuals(self, segment: int, values: Bytes) -> None:
        """The reverse."""
        at = 0
        for slot in self._of(segment):
            own = values[at : at + _raw_bytes(slot)]
            slot.residual = own.copy().view(slot.dtype) if own.any() else None
            at += own.size

    def _of(self, segment: int) -> list[_Slot]:
        return [slot for slot in self._slots.values() if slot.chunk.segment == segment]

    def _make_slot(self, plan: ExchangePlan, number: int) -> _Slot:
        chunk, num_nodes = plan.chunks[number], len(plan.nodes)
        formats = [push_format(plan, chunk, node) for node in range(num_nodes)]
        order = ((number + step) % num_nodes for step in range(num_nodes))
        return _Slot(
            number=number,
            chunk=chunk,
            dtype=np.dtype(plan.segments[chunk.segment].dtype),
            formats=formats,
            codecs=[each.codec for each in formats],
            reply=reply_format(plan, chunk),
            targets=[plan.delegate(node, number) for node in order if node != self._own_node],
            parts=[NO_BYTES] * num_nodes,
            borrowed=[],
            num_missing=num_nodes,
        )

    def _borrow(self) -> Bytes:
        return self._free.pop() if self._free else np.empty(self._buffer_bytes, np.uint8)

    def _expect(self, node: int, source: int, turns: Iterator[_Slot]) -> None:
        buffer = self._borrow()
        self._transport.read(source, Stream.PUSH, buffer, partial(self._came, node, source, turns, next(turns), buffer))

    def _came(self, node: int, source: int, turns: Iterator[_Slot], slot: _Slot, buffer: Bytes, size: int) -> None:
        self._traffic.received_bytes += size
        slot.borrowed.append(buffer)
        self._add(slot, node, slot.formats[node].open(buffer[:size], source))
        self._expect(node, source, turns)

    def _add(self, slot: _Slot, node: int, payload: Bytes) -> None:
        slot.parts[node] = payload
        slot.num_missing -= 1
        while self._next is not None and self._next.num_missing == 0:
            complete, self._next = self._next, next(self._turns)
            self._reply(complete)

    def _reply(self, slot: _Slot) -> None:
        began_s, buffer = time.monotonic(), self._borrow()
        if slot.residual is None and slot.reply.is_lossy and self._feedback:
            slot.residual = slot.host_residual()
        pending = None if slot.device is None else _start_on(slot.device, slot)
        payload = self._sum(slot, buffer) if pending is None else NO_BYTES
        self._free += slot.borrowed
        slot.borrowed, slot.num_missing = [], len(slot.parts)
        self._traffic.note_sum(len(slot.parts) * _raw_bytes(slot), time.monotonic() - began_s)
        self._timeline.add("apply", began_s, what="a sum of gradients")
        if pending is None:
            self._replies.call(partial(self._send, slot, payload, buffer))
        else:
            self._replies.call(
                lambda: self._send(slot, slot.reply.seal(pending.payload(), buffer), buffer), when=pending.is_done
            )

    def _send(self, slot: _Slot, payload: Bytes, buffer: Bytes) -> None:
        """Reply to all nodes; the buffer is free when they have the payload."""
        free, num_left = self._free, len(slot.targets)

        def taken() -> None:
            nonlocal num_left
            num_left -= 1
            if num_left == 0:
                free.append(buffer)

        for target in slot.targets:
            self._transport.write(target, Stream.REPLY, payload, taken)
        self._traffic.note_sent(len(slot.targets) * payload.size, raw_bytes=len(slot.targets) * _raw_bytes(slot))
        if self._own_node >= 0:
            self._on_reply(slot.number, payload)

    def _sum(self, slot: _Slot, out: Bytes) -> Bytes:
        """The payload of the reply."""
        in_place = slot.reply.is_plain and slot.residual is None
        total = (out if in_place else self._total)[: _raw_bytes(slot)]
        native.decode_accumulate(total.view(slot.dtype), slot.parts, slot.codecs, self._weights, assign=True)
        if in_place:
            return total
        payload, _ = slot.reply.encode(total.view(slot.dtype), out, slot.residual)
        if not slot.reply.is_lossy:
            slot.residual = None
        return payload


def _raw_bytes(slot: _Slot) -> int:
    return (slot.chunk.end - slot.chunk.begin) * slot.dtype.itemsize


def _start_on(device: ReplyEncoder, slot: _Slot) -> PendingReply | None:
    """None: the device is full. The host makes this reply, with the same bits, and the next one tries again."""
    try:
        if isinstance(slot.residual, np.ndarray):
            slot.residual = device.put(slot.residual)
        return device.start(slot.number, slot.shape, slot.parts, slot.residual)
    except MemoryError:
        slot.residual = None if slot.residual is None else slot.host_residual()
        return None
