"""The aggregator of the two-hop exchange, on servers and workers: it sums the nodes' parts of a chunk and responds.

Each sender's parts and all responses follow plan order, so messages need no header. The aggregator does not know where
steps begin: it posts reads for the next gradient while the current one finishes. Runs on the progress thread only.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcps.compression import dispatch
from hpcps.compression.device import DEVICE_CODECS
from hpcps.exchange.devices import PendingResponse, ResponseEncoder, ResponseShape
from hpcps.exchange.payload import AGGREGATOR_HOP, Format, Traffic, push_format, response_format
from hpcps.exchange.plan import Chunk, ExchangePlan
from hpcps.transport.base import NO_BYTES, Array, Bytes, Transport
from hpcps.transport.in_order import InOrder
from hpcps.transport.timeline import Timeline

__all__ = ["Aggregator", "Slot"]

_SUM = "a sum of gradients"
_READS_AHEAD = 10
"""Reads posted per sender. A sender splits its in-flight bytes among all aggregators, so more would not help."""


@dataclass(slots=True, eq=False)
class Slot:
    """A chunk that this rank sums."""

    number: int
    chunk: Chunk
    dtype: np.dtype[np.floating]
    sources: list[int]
    """World ranks that contribute a part, in summation order; may include this rank."""
    formats: list[Format]
    codecs: list[int]
    response: Format
    targets: list[int]
    """The other sources, rotated by chunk number."""
    parts: list[Bytes]
    """Indexed like ``sources``."""
    borrowed: list[Bytes]
    num_missing: int
    residual: Any = None
    """A host array, a device array once the device has encoded a response, or None."""
    device: ResponseEncoder | None = None
    """Sums and encodes the chunk; None for the host."""

    @property
    def raw_bytes(self) -> int:
        return (self.chunk.end - self.chunk.begin) * self.dtype.itemsize

    @property
    def shape(self) -> ResponseShape:
        return ResponseShape(self.chunk.end - self.chunk.begin, self.codecs, self.response.spec)

    def host_residual(self) -> Array:
        """Return the residual on the host, or zeros if there is none."""
        if self.residual is None:
            return np.zeros(self.chunk.end - self.chunk.begin, self.dtype)
        if self.device is None or isinstance(self.residual, np.ndarray):
            return np.asarray(self.residual)
        return self.device.fetch(self.residual)


class _Sender(NamedTuple):
    """One sender: its position in the sums, and an endless cycle over the chunks that it contributes to."""

    position: int
    source: int
    slots: Iterator[Slot]


class Aggregator:
    """Sums the chunks that the plan assigns to this rank.

    Args:
        transport: this rank's transport.
        traffic: byte counters.
        timeline: records the summation times.
        on_response: receives the number and payload of a chunk's sum if this rank contributes to it.

    Attributes:
        device: may sum and encode the compressed chunks of later plans.
    """

    hop = AGGREGATOR_HOP

    def __init__(
        self, transport: Transport, *, traffic: Traffic, timeline: Timeline, on_response: Callable[[int, Bytes], None]
    ) -> None:
        self._transport = transport
        self._traffic = traffic
        self._timeline = timeline
        self._on_response = on_response
        self._responses = InOrder(transport)
        self.device: ResponseEncoder | None = None
        self._slots: dict[int, Slot] = {}
        self._slot_cycle: Iterator[Slot] = iter(())
        self._next: Slot | None = None
        self._free: list[Bytes] = []
        self._buffer_bytes = 0
        self._total: Bytes = NO_BYTES

    def configure(self, plan: ExchangePlan) -> None:
        """Switch to a new plan and reset the residuals. No gradient may be in flight."""
        self._transport.cancel_reads(self.hop.push)
        self._plan = plan
        self._slots = {number: self._make_slot(plan, number) for number in self._numbers(plan)}
        slots = list(self._slots.values())
        encoded = [slot for slot in slots if slot.response.spec.codec in DEVICE_CODECS and slot.dtype == np.float32]
        if encoded and self.device is not None and self.device.accepts([slot.shape for slot in encoded]):
            for slot in encoded:
                slot.device = self.device
        self._free = []
        self._start_reads(plan, slots)

    def add_own(self, number: int, payload: Bytes) -> None:
        """Add the part of this rank's node. The payload must not change until the response."""
        slot = self._slots[number]
        self._add(slot, slot.sources.index(self._transport.rank), payload)

    def residuals(self, segment: int) -> Bytes:
        """Return the concatenated residuals of this rank's chunks of a segment; empty if there are none."""
        slots = self._slots_of(segment)
        if all(slot.residual is None for slot in slots):
            return NO_BYTES
        return np.concatenate([slot.host_residual() for slot in slots]).view(np.uint8)

    def set_residuals(self, segment: int, values: Bytes) -> None:
        """Restore what `residuals` returned."""
        at = 0
        for slot in self._slots_of(segment):
            own = values[at : at + slot.raw_bytes]
            slot.residual = own.copy().view(slot.dtype) if own.any() else None
            at += own.size

    def _start_reads(self, plan: ExchangePlan, slots: list[Slot]) -> None:
        self._slot_cycle = itertools.cycle(slots)
        self._next = next(self._slot_cycle, None)
        self._buffer_bytes = max(
            (each.num_bytes for slot in slots for each in (*slot.formats, slot.response)), default=0
        )
        self._total = np.empty(max((slot.raw_bytes for slot in slots), default=0), np.uint8)
        rank = self._transport.rank
        expected = dict[tuple[int, int], list[Slot]]()
        for slot in slots:
            for position, source in enumerate(slot.sources):
                if source != rank:
                    expected.setdefault((position, source), []).append(slot)
        for (position, source), sender_slots in expected.items():
            sender = _Sender(position, source, itertools.cycle(sender_slots))
            for _ in sender_slots[:_READS_AHEAD]:
                self._post_read(sender)

    def _slots_of(self, segment: int) -> list[Slot]:
        return [slot for slot in self._slots.values() if slot.chunk.segment == segment]

    def _numbers(self, plan: ExchangePlan) -> list[int]:
        """Return the numbers of the chunks that this rank sums."""
        return plan.aggregated_by(self._transport.rank)

    def _parts(self, plan: ExchangePlan, number: int) -> dict[int, Format]:
        """Return the format of each part of a chunk, by world rank in summation order."""
        chunk = plan.chunks[number]
        if chunk.relays:
            return dict.fromkeys(chunk.relays, response_format(plan, chunk))
        return {plan.delegate(node, number): push_format(plan, chunk, node) for node in range(len(plan.nodes))}

    def _make_slot(self, plan: ExchangePlan, number: int) -> Slot:
        chunk = plan.chunks[number]
        parts = self._parts(plan, number)
        sources = list(parts)
        first = number % len(parts)
        return Slot(
            number=number,
            chunk=chunk,
            dtype=np.dtype(plan.segments[chunk.segment].dtype),
            sources=sources,
            formats=list(parts.values()),
            codecs=[each.codec for each in parts.values()],
            response=response_format(plan, chunk),
            targets=[rank for rank in sources[first:] + sources[:first] if rank != self._transport.rank],
            parts=[NO_BYTES] * len(parts),
            borrowed=[],
            num_missing=len(parts),
        )

    def _borrow(self) -> Bytes:
        return self._free.pop() if self._free else np.empty(self._buffer_bytes, np.uint8)

    def _post_read(self, sender: _Sender) -> None:
        buffer = self._borrow()
        self._transport.read(
            sender.source, self.hop.push, buffer, partial(self._on_received, sender, next(sender.slots), buffer)
        )

    def _on_received(self, sender: _Sender, slot: Slot, buffer: Bytes, size: int) -> None:
        self._traffic.received_bytes += size
        slot.borrowed.append(buffer)
        self._add(slot, sender.position, slot.formats[sender.position].open(buffer[:size], sender.source))
        self._post_read(sender)

    def _add(self, slot: Slot, position: int, payload: Bytes) -> None:
        slot.parts[position] = payload
        slot.num_missing -= 1
        while self._next is not None and self._next.num_missing == 0:
            complete = self._next
            self._next = next(self._slot_cycle)
            self._respond(complete)

    def _respond(self, slot: Slot) -> None:
        began_s = time.monotonic()
        buffer = self._borrow()
        if slot.residual is None and slot.response.is_lossy and self._plan.error_feedback:
            slot.residual = slot.host_residual()
        pending = None if slot.device is None else _start_on(slot.device, slot)
        payload = self._sum(slot, buffer) if pending is None else NO_BYTES
        self._free += slot.borrowed
        slot.borrowed, slot.num_missing = [], len(slot.parts)
        self._timeline.add("apply", began_s, what=_SUM)
        if pending is None:
            self._responses.call(partial(self._on_sum, slot, payload, buffer))
        else:
            self._responses.call(
                lambda: self._on_sum(slot, slot.response.seal(pending.payload(), buffer), buffer), when=pending.is_done
            )

    def _on_sum(self, slot: Slot, payload: Bytes, buffer: Bytes) -> None:
        self._send(slot, payload, buffer)

    def _send(self, slot: Slot, payload: Bytes, buffer: Bytes) -> None:
        """Send the response to all nodes and free the buffer once they have received it."""
        free = self._free
        num_left = len(slot.targets)

        def on_sent() -> None:
            nonlocal num_left
            num_left -= 1
            if num_left == 0:
                free.append(buffer)

        # An empty response still tells a sender that it may push this chunk of the next gradient.
        sent = NO_BYTES if self._plan.is_sharded else payload
        for target in slot.targets:
            self._transport.write(target, self.hop.response, sent, on_sent)
        if sent.size:
            self._traffic.note_sent(len(slot.targets) * sent.size, raw_bytes=len(slot.targets) * slot.raw_bytes)
        if len(slot.targets) < len(slot.sources):
            self._on_response(slot.number, payload)
        if not slot.targets:
            free.append(buffer)

    def _sum(self, slot: Slot, out: Bytes) -> Bytes:
        """Sum the parts and return the response payload."""
        in_place = slot.response.is_plain and slot.residual is None
        total = (out if in_place else self._total)[: slot.raw_bytes]
        weights = [1.0] * len(slot.parts)
        dispatch.decode_accumulate(total.view(slot.dtype), slot.parts, slot.codecs, weights, assign=True)
        if in_place:
            return total
        payload, _ = slot.response.encode(total.view(slot.dtype), out, slot.residual)
        if not slot.response.is_lossy:
            slot.residual = None
        return payload


def _start_on(device: ResponseEncoder, slot: Slot) -> PendingResponse | None:
    """Return None if the device is out of memory: the host makes this response, bit-identical, and the next retries."""
    try:
        if isinstance(slot.residual, np.ndarray):
            slot.residual = device.put(slot.residual)
        return device.start(slot.number, slot.shape, slot.parts, slot.residual)
    except MemoryError:
        slot.residual = None if slot.residual is None else slot.host_residual()
        return None
