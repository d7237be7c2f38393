"""One rank's endpoint of the two-hop exchange, and the requests with which a group's first worker configures them.

Servers need nothing else: their progress thread serves requests and sums chunks, independently of the main thread.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

import msgspec
import numpy as np

from hpcps.compression.encoder import Device
from hpcps.errors import version_error
from hpcps.exchange.aggregator import Aggregator
from hpcps.exchange.member import Member
from hpcps.exchange.plan import ExchangePlan
from hpcps.exchange.wire import AGGREGATOR_HOP, RELAY_HOP, Wire
from hpcps.transport.base import NO_BYTES, Bytes, Message, Transport
from hpcps.transport.probe import Bandwidth, LinkProbe, flood
from hpcps.transport.tags import Tag
from hpcps.transport.timeline import Timeline

__all__ = ["Endpoint", "GetResiduals", "Install", "Measure", "ReadClock", "Request", "SetResiduals"]


class Install(msgspec.Struct, frozen=True, tag=True):
    """Aggregate according to this plan from now on."""

    plan: ExchangePlan


class Measure(msgspec.Struct, frozen=True, tag=True):
    """Request the `Bandwidth`, as MessagePack, that the rank receives from these senders at once."""

    senders: Sequence[int]
    piece_bytes: int
    seconds: float


class ReadClock(msgspec.Struct, frozen=True, tag=True):
    """Request the rank's wall clock, as a float64."""


class GetResiduals(msgspec.Struct, frozen=True, tag=True):
    """Request the error-feedback residuals of a segment: those of the responses, or those of the rack's sums."""

    segment: int
    of_relay: bool = False


class SetResiduals(msgspec.Struct, frozen=True, tag=True):
    """Replace the residuals by the message body; an empty body clears them."""

    segment: int
    of_relay: bool = False


class _Flood(msgspec.Struct, frozen=True, tag=True):
    piece_bytes: int
    seconds: float


class _Response(msgspec.Struct, frozen=True, tag=True):
    """The response to a request; the message body is the result."""


Request: TypeAlias = Install | Measure | ReadClock | GetResiduals | SetResiduals
_Respond: TypeAlias = Callable[[Bytes], None]
_DECODER = msgspec.msgpack.Decoder(tuple[int, Request | _Flood | _Response])


class Endpoint:
    """The exchange on one rank."""

    def __init__(self, transport: Transport, *, timeline: Timeline) -> None:
        self._transport = transport
        self.wire = Wire(transport)
        self.member = Member(self.wire)
        self._sums = Aggregator(self.wire, AGGREGATOR_HOP, timeline=timeline)
        self._relay = Aggregator(self.wire, RELAY_HOP, timeline=timeline)
        self._numbers = itertools.count()
        self._waiting: dict[int, _Respond] = {}
        transport.handlers[Tag.REQUEST] = self._on_incoming

    def use_device(self, device: Device | None) -> None:
        """Offer the device the chunks that this rank sums, starting with the next plan. Thread-safe."""
        self._sums.device = device

    def request(self, rank: int, request: Request, body: Bytes, respond: _Respond) -> None:
        """Send a request to any rank, including this one. Thread-safe; ``respond`` runs on the progress thread."""
        if rank == self._transport.rank:
            self._transport.call(partial(self._serve, request, body, respond))
            return
        number = next(self._numbers)
        self._waiting[number] = respond
        self._transport.call(partial(self._send, rank, number, request, body))

    def _send(self, rank: int, number: int, message: Request | _Flood | _Response, body: Bytes = NO_BYTES) -> None:
        self._transport.send(rank, Tag.REQUEST, msgspec.msgpack.encode((number, message)), body)

    def _on_incoming(self, incoming: Message) -> None:
        try:
            number, message = _DECODER.decode(incoming.head)
        except msgspec.DecodeError as error:
            raise version_error(
                f"cannot read a request of rank {incoming.source}: {error}", rank=self._transport.rank, op="exchange"
            ) from error
        body = incoming.body.copy()
        incoming.release()
        if isinstance(message, _Response):
            self._waiting.pop(number)(body)
        elif isinstance(message, _Flood):
            flood(self._transport, incoming.source, piece_bytes=message.piece_bytes, seconds=message.seconds)
        else:
            self._serve(message, body, partial(self._send, incoming.source, number, _Response()))

    def _serve(self, request: Request, body: Bytes, respond: _Respond) -> None:
        match request:
            case Install(plan):
                self.wire.has_checksums = plan.checksum
                self._sums.configure(plan)
                self._relay.configure(plan)
                if self._transport.rank in plan.in_flight_bytes:
                    self._transport.limit_writes(plan.in_flight_bytes[self._transport.rank])
                respond(NO_BYTES)
            case GetResiduals(segment, of_relay):
                respond((self._relay if of_relay else self._sums).residuals(segment))
            case SetResiduals(segment, of_relay):
                (self._relay if of_relay else self._sums).set_residuals(segment, body)
                respond(NO_BYTES)
            case ReadClock():
                respond(np.array([time.time()]).view(np.uint8))
            case Measure():
                self._measure(request, respond)

    def _measure(self, request: Measure, respond: _Respond) -> None:
        def done(link: Bandwidth) -> None:
            respond(np.frombuffer(msgspec.msgpack.encode(link), np.uint8))

        if stated := self._transport.declared_bytes_per_s(request.senders):
            done(Bandwidth(stated))
            return
        size = request.piece_bytes
        LinkProbe(self._transport, request.senders, piece_bytes=size, seconds=request.seconds, done=done)
        for sender in request.senders:
            self._send(sender, 0, _Flood(size, request.seconds))
