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
from typing import Any, NamedTuple

import numpy as np

from hpcps import kernels
from hpcps.compression.device import DEVICE_CODECS
from hpcps.exchange.devices import PendingReply, ReplyEncoder, ReplyShape
from hpcps.exchange.payload import Format, push_format, reply_format
from hpcps.exchange.plan import Chunk, ExchangePlan
from hpcps.exchange.traffic import Traffic
from hpcps.transport.base import NO_BYTES, Array, Bytes, Transport
from hpcps.transport.in_order import InOrder
from hpcps.transport.tags import Stream
from hpcps.transport.timeline import Timeline

__all__ = ["Aggregator", "Slot"]

_READS_AHEAD = 10
"""Reads that are posted for each sender. It shares its bytes in flight among all aggregators, so more gain nothing."""


@dataclass(slots=True, eq=False)
class Slot:
    """A chunk that is summed here."""

    number: int
    chunk: Chunk
    dtype: np.dtype[np.floating]
    sources: list[int]
    """World ranks that have a part, in the order of the sum; this rank may be one."""
    formats: list[Format]
    codecs: list[int]
    reply: Format
    targets: list[int]
    """The other sources, beginning with another one for each chunk."""
    parts: list[Bytes]
    """By source."""
    borrowed: list[Bytes]
    num_missing: int
    residual: Any = None
    """An array of the host, or of the device once that has encoded a reply; None: there is none."""
    device: ReplyEncoder | None = None
    """Sums and encodes it; None: the host does."""

    @property
    def raw_bytes(self) -> int:
        return (self.chunk.end - self.chunk.begin) * self.dtype.itemsize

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


class _Line(NamedTuple):
    """What comes from one rank: its place in the sums, and the chunks that it has a part of, over and over."""

    place: int
    source: int
    stream: Stream
    turns: Iterator[Slot]


class Aggregator:
    """One rank's share of the sums.

    Args:
        transport: this rank's end.
        traffic: counts its bytes.
        timeline: notes its work.
        on_reply: takes number and payload of a chunk's sum where this rank has a part itself.

    Attributes:
        device: may sum and encode the compressed chunks of the next plans.
    """

    streams = Stream.PUSH, Stream.PUT
    """Of parts that come as messages, and through a window."""
    reply_stream = Stream.REPLY

    def __init__(
        self, transport: Transport, *, traffic: Traffic, timeline: Timeline, on_reply: Callable[[int, Bytes], None]
    ) -> None:
        self._transport = transport
        self._traffic = traffic
        self._timeline = timeline
        self._on_reply = on_reply
        self._replies = InOrder(transport)
        self.device: ReplyEncoder | None = None
        self._slots: dict[int, Slot] = {}
        self._turns: Iterator[Slot] = iter(())
        self._next: Slot | None = None
        self._feedback = True
        self._free: list[Bytes] = []
        self._buffer_bytes = 0
        self._total: Bytes = NO_BYTES

    def configure(self, plan: ExchangePlan) -> None:
        """Follow another plan; no gradient is under way, and residuals begin at zero."""
        for stream in self.streams:
            self._transport.cancel_reads(stream)
        self._plan, self._feedback = plan, plan.error_feedback
        self._slots = {number: self._make_slot(plan, number) for number in self._numbers(plan)}
        slots = list(self._slots.values())
        encoded = [slot for slot in slots if slot.reply.spec.codec in DEVICE_CODECS and slot.dtype == np.float32]
        if encoded and self.device is not None and self.device.accepts([slot.shape for slot in encoded]):
            for slot in encoded:
                slot.device = self.device
        self._turns = itertools.cycle(slots)
        self._next = next(self._turns, None)
        self._buffer_bytes = max((each.num_bytes for slot in slots for each in (*slot.formats, slot.reply)), default=0)
        self._total = np.empty(max((slot.raw_bytes for slot in slots), default=0), np.uint8)
        self._free = []
        rank, expected = self._transport.rank, dict[tuple[int, int], list[Slot]]()
        for slot in slots:
            for place, source in enumerate(slot.sources):
                if source != rank:
                    expected.setdefault((place, source), []).append(slot)
        for (place, source), coming in expected.items():
            line = _Line(place, source, self.streams[plan.is_put(source, rank)], itertools.cycle(coming))
            for _ in coming[:_READS_AHEAD]:
                self._expect(line)

    def add_own(self, number: int, payload: Bytes) -> None:
        """Take the part of this rank's node, which stays as it is until the reply."""
        slot = self._slots[number]
        self._add(slot, slot.sources.index(self._transport.rank), payload)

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
            own = values[at : at + slot.raw_bytes]
            slot.residual = own.copy().view(slot.dtype) if own.any() else None
            at += own.size

    def _of(self, segment: int) -> list[Slot]:
        return [slot for slot in self._slots.values() if slot.chunk.segment == segment]

    def _numbers(self, plan: ExchangePlan) -> list[int]:
        """Of the chunks that are summed here."""
        return plan.aggregated_by(self._transport.rank)

    def _parts(self, plan: ExchangePlan, number: int) -> dict[int, Format]:
        """By world rank, in the order of the sum: how its part of a chunk comes."""
        chunk = plan.chunks[number]
        if chunk.relays:
            return dict.fromkeys(chunk.relays, reply_format(plan, chunk))
        return {plan.delegate(node, number): push_format(plan, chunk, node) for node in range(len(plan.nodes))}

    def _make_slot(self, plan: ExchangePlan, number: int) -> Slot:
        chunk, parts = plan.chunks[number], self._parts(plan, number)
        sources, first = list(parts), number % len(parts)
        return Slot(
            number=number,
            chunk=chunk,
            dtype=np.dtype(plan.segments[chunk.segment].dtype),
            sources=sources,
            formats=list(parts.values()),
            codecs=[each.codec for each in parts.values()],
            reply=reply_format(plan, chunk),
            targets=[rank for rank in sources[first:] + sources[:first] if rank != self._transport.rank],
            parts=[NO_BYTES] * len(parts),
            borrowed=[],
            num_missing=len(parts),
        )

    def _borrow(self) -> Bytes:
        return self._free.pop() if self._free else np.empty(self._buffer_bytes, np.uint8)

    def _expect(self, line: _Line) -> None:
        buffer = self._borrow()
        self._transport.read(line.source, line.stream, buffer, partial(self._came, line, next(line.turns), buffer))

    def _came(self, line: _Line, slot: Slot, buffer: Bytes, size: int) -> None:
        self._traffic.received_bytes += size
        slot.borrowed.append(buffer)
        self._add(slot, line.place, slot.formats[line.place].open(buffer[:size], line.source))
        self._expect(line)

    def _add(self, slot: Slot, place: int, payload: Bytes) -> None:
        slot.parts[place] = payload
        slot.num_missing -= 1
        while self._next is not None and self._next.num_missing == 0:
            complete, self._next = self._next, next(self._turns)
            self._reply(complete)

    def _reply(self, slot: Slot) -> None:
        began_s, buffer = time.monotonic(), self._borrow()
        if slot.residual is None and slot.reply.is_lossy and self._feedback:
            slot.residual = slot.host_residual()
        pending = None if slot.device is None else _start_on(slot.device, slot)
        payload = self._sum(slot, buffer) if pending is None else NO_BYTES
        self._free += slot.borrowed
        slot.borrowed, slot.num_missing = [], len(slot.parts)
        self._traffic.note_sum(len(slot.parts) * slot.raw_bytes, time.monotonic() - began_s)
        self._timeline.add("apply", began_s, what="a sum of gradients")
        if pending is None:
            self._replies.call(partial(self._on_sum, slot, payload, buffer))
        else:
            self._replies.call(
                lambda: self._on_sum(slot, slot.reply.seal(pending.payload(), buffer), buffer), when=pending.is_done
            )

    def _on_sum(self, slot: Slot, payload: Bytes, buffer: Bytes) -> None:
        self._send(slot, payload, buffer)

    def _send(self, slot: Slot, payload: Bytes, buffer: Bytes) -> None:
        """Reply to all nodes; the buffer is free when they have the payload."""
        free, num_left = self._free, len(slot.targets)

        def taken() -> None:
            nonlocal num_left
            num_left -= 1
            if num_left == 0:
                free.append(buffer)

        for target in slot.targets:
            self._transport.write(target, self.reply_stream, payload, taken)
        self._traffic.note_sent(len(slot.targets) * payload.size, raw_bytes=len(slot.targets) * slot.raw_bytes)
        if len(slot.targets) < len(slot.sources):
            self._on_reply(slot.number, payload)
        if not slot.targets:
            free.append(buffer)

    def _sum(self, slot: Slot, out: Bytes) -> Bytes:
        """The payload of the reply."""
        in_place = slot.reply.is_plain and slot.residual is None
        total = (out if in_place else self._total)[: slot.raw_bytes]
        kernels.decode_accumulate(total.view(slot.dtype), slot.parts, slot.codecs, [1.0] * len(slot.parts), assign=True)
        if in_place:
            return total
        payload, _ = slot.reply.encode(total.view(slot.dtype), out, slot.residual)
        if not slot.reply.is_lossy:
            slot.residual = None
        return payload


def _start_on(device: ReplyEncoder, slot: Slot) -> PendingReply | None:
    """None: the device is full. The host makes this reply, with the same bits, and the next one tries again."""
    try:
        if isinstance(slot.residual, np.ndarray):
            slot.residual = device.put(slot.residual)
        return device.start(slot.number, slot.shape, slot.parts, slot.residual)
    except MemoryError:
        slot.residual = None if slot.residual is None else slot.host_residual()
        return None
