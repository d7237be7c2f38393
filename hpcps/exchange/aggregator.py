"""The aggregator of the two-hop exchange, on servers and workers: it sums the nodes' parts of a chunk and responds.

    delegates ──▶ aggregator ──▶ delegates
    delegates of a rack ──▶ relay ──▶ aggregator, the relay of some rack ──▶ relay ──▶ delegates of the rack

A relay is an aggregator that pushes its sum onward, and responds with what comes back. Only one copy then crosses an
uplink in each direction. Each sender's parts and all responses follow plan order, so messages need no header. The
aggregator does not know where steps begin: it posts reads for the next gradient while the current one finishes. Runs on
the progress thread only.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from hpcps.compression.accumulator import Accumulator
from hpcps.compression.encoder import DEVICE_CODECS, Device, Encoder
from hpcps.core.codecs import Codec
from hpcps.exchange.plan import Chunk, ExchangePlan
from hpcps.exchange.wire import AGGREGATOR_HOP, RELAY_HOP, Hop, Wire
from hpcps.transport.base import NO_BYTES, Array, Bytes
from hpcps.transport.chunking import countdown
from hpcps.transport.in_order import InOrder
from hpcps.transport.timeline import Timeline

__all__ = ["Aggregator"]

_SUM = "a sum of gradients"
_READS_AHEAD = 10
"""Reads posted per sender. A sender splits its in-flight bytes among all aggregators, so more would not help."""


@dataclass(slots=True, eq=False, kw_only=True)
class _Slot:
    """A chunk that this rank sums."""

    chunk: Chunk
    raw_bytes: int
    encoder: Encoder
    codecs: list[Codec]
    """Those of the parts."""
    most_bytes: int
    """The size of the largest part or sum."""
    parts: dict[int, Bytes]
    """By the world rank that contributes each, in summation order; may include this rank."""
    targets: list[int]
    """The same ranks, rotated by chunk number, with this one last."""
    num_arrived: int = 0
    borrowed: list[Bytes] = field(default_factory=list)
    response: Bytes | None = None
    """On a relay, what has come back and waits for earlier chunks."""
    device: Device | None = None
    """Sums and encodes the chunk; None for the host."""


class Aggregator:
    """Sums the chunks that the plan assigns to this rank on one hop.

    Args:
        wire: this rank's streams.
        hop: `RELAY_HOP` for a relay.
        timeline: records the summation times.

    Attributes:
        device: may sum and encode the compressed chunks of later plans.
    """

    def __init__(self, wire: Wire, hop: Hop, *, timeline: Timeline) -> None:
        self.device: Device | None = None
        self._wire = wire
        self._rank = wire.transport.rank
        self._hop = hop
        self._timeline = timeline
        self._sums = InOrder(wire.transport)
        self._relayed: deque[tuple[_Slot, Bytes]] = deque()
        self._slots: list[_Slot] = []

    def configure(self, plan: ExchangePlan) -> None:
        """Switch to a new plan and reset the residuals. No gradient may be in flight."""
        self._wire.cancel_reads(self._hop.push)
        self._is_sharded = plan.is_sharded
        slots = self._slots = list(self._make_slots(plan))
        encoded = [slot for slot in slots if slot.encoder.spec.codec in DEVICE_CODECS]
        largest = max((slot.raw_bytes * (len(slot.parts) + 1) for slot in encoded), default=0)
        total = sum(slot.raw_bytes for slot in encoded)
        if self.device is not None and self.device.should_sum(residual_bytes=total, chunk_bytes=largest):
            for slot in encoded:
                slot.device = self.device
        self._waiting = deque(slots)
        self._free: list[Bytes] = []
        self._buffer_bytes = max((slot.most_bytes for slot in slots), default=0)
        self._total = np.empty(max((slot.raw_bytes for slot in slots), default=0), np.uint8)
        expected = dict[int, list[_Slot]]()
        for slot in slots:
            for source in slot.parts:
                expected.setdefault(source, []).append(slot)
        for source, own in expected.items():
            cycle = itertools.cycle(own)
            for _ in own[:_READS_AHEAD]:
                self._post_read(source, cycle)

    def residuals(self, segment: int) -> Bytes:
        """Return the concatenated residuals of this rank's chunks of a segment; empty if there are none."""
        found = {slot: slot.encoder.residual() for slot in self._slots if slot.chunk.segment == segment}
        if all(each is None for each in found.values()):
            return NO_BYTES
        return np.concatenate(
            [
                np.zeros(slot.raw_bytes, np.uint8) if each is None else each.view(np.uint8)
                for slot, each in found.items()
            ]
        )

    def set_residuals(self, segment: int, values: Bytes) -> None:
        """Restore what `residuals` returned."""
        for slot in self._slots:
            if slot.chunk.segment == segment:
                slot.encoder.set_residual(values[: slot.raw_bytes].copy().view(slot.encoder.dtype))
                values = values[slot.raw_bytes :]

    def _make_slots(self, plan: ExchangePlan) -> Iterator[_Slot]:
        for number, chunk in enumerate(plan.chunks):
            if parts := plan.parts(number, self._rank, as_relay=self._hop is RELAY_HOP):
                dtype = plan.segments[chunk.segment].dtype
                itemsize = np.dtype(dtype).itemsize
                encoder = Encoder(plan.response_codec(chunk), chunk.numel, dtype, feedback=plan.error_feedback)
                first = number % len(parts)
                yield _Slot(
                    chunk=chunk,
                    raw_bytes=chunk.numel * itemsize,
                    encoder=encoder,
                    codecs=[spec.codec for spec in parts.values()],
                    most_bytes=max(spec.wire_bytes(chunk.numel, itemsize) for spec in {encoder.spec, *parts.values()}),
                    parts=dict.fromkeys(parts, NO_BYTES),
                    targets=sorted([*parts][first:] + [*parts][:first], key=self._rank.__eq__),
                )

    def _borrow(self) -> Bytes:
        return self._free.pop() if self._free else np.empty(self._buffer_bytes, np.uint8)

    def _post_read(self, source: int, slots: Iterator[_Slot]) -> None:
        buffer = NO_BYTES if source == self._rank else self._borrow()
        self._wire.read(source, self._hop.push, buffer, partial(self._on_part, source, slots, next(slots), buffer))

    def _on_part(self, source: int, slots: Iterator[_Slot], slot: _Slot, buffer: Bytes, payload: Bytes) -> None:
        """The payload does not change until its sender has the response."""
        if buffer.size:
            slot.borrowed.append(buffer)
        slot.parts[source] = payload
        slot.num_arrived += 1
        self._post_read(source, slots)
        while (first := self._waiting[0]).num_arrived == len(first.parts):
            self._waiting.rotate(-1)
            first.num_arrived = 0
            self._sum(first)

    def _sum(self, slot: _Slot) -> None:
        began_s = time.monotonic()
        encoder = slot.encoder
        buffer = self._borrow()
        total = (buffer if encoder.is_plain else self._total)[: slot.raw_bytes].view(encoder.dtype)
        is_done = None if slot.device is None else _begin_on(slot.device, slot)
        if is_done is None:
            _add_parts(slot, out=total)
            send = partial(self._on_sum, slot, buffer, encoder.encode(total, buffer).payload)
        else:
            send = partial(self._on_device_sum, slot, buffer, total)
        self._free += slot.borrowed
        slot.borrowed = []
        self._timeline.add("apply", began_s, what=_SUM)
        self._sums.call(send, when=is_done)

    def _on_device_sum(self, slot: _Slot, buffer: Bytes, unused: Array) -> None:
        self._on_sum(slot, buffer, slot.encoder.encode(unused).payload)

    def _on_sum(self, slot: _Slot, buffer: Bytes, payload: Bytes) -> None:
        if self._hop is AGGREGATOR_HOP:
            self._respond(slot, buffer, payload)
            return
        self._relayed.append((slot, buffer))
        above = slot.chunk.aggregator
        self._wire.read(above, AGGREGATOR_HOP.response, buffer, partial(self._on_response, slot, buffer))
        self._wire.write(above, AGGREGATOR_HOP.push, payload, raw_bytes=slot.raw_bytes)

    def _on_response(self, slot: _Slot, buffer: Bytes, payload: Bytes) -> None:
        """Forward responses in plan order, which delegates expect; different aggregators respond in any order."""
        slot.response = buffer[: payload.size]
        slot.response[:] = payload  # numpy skips this if it is there already
        while self._relayed and (response := self._relayed[0][0].response) is not None:
            first, own = self._relayed.popleft()
            first.response = None
            self._respond(first, own, response)

    def _respond(self, slot: _Slot, buffer: Bytes, payload: Bytes) -> None:
        """Send the response to all senders, and free the buffer once they have received it."""
        on_sent = countdown(len(slot.targets), partial(self._free.append, buffer))
        for target in slot.targets:
            # An empty response still tells a sender that it may push this chunk of the next gradient.
            sent = NO_BYTES if self._is_sharded and target != self._rank else payload
            self._wire.write(target, self._hop.response, sent, on_sent, raw_bytes=slot.raw_bytes)


def _add_parts(slot: _Slot, device: Device | None = None, *, out: Array | None = None) -> Array | None:
    total = Accumulator(slot.encoder.numel, slot.encoder.dtype, device, out=out)
    for part, codec in zip(slot.parts.values(), slot.codecs, strict=True):
        total.add(part, 1.0, codec=codec)
    return total.flush()


def _begin_on(device: Device, slot: _Slot) -> Callable[[], bool] | None:
    """Return None if the device is out of memory: the host makes this response, bit-identical, and the next retries."""
    with contextlib.suppress(MemoryError), device.aside():
        slot.encoder.begin(_add_parts(slot, device), device)
        return device.record()
    return None
