"""Validates a received push frame against its shard and splits it into its parts."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.comm.channel import Bytes, Message
from hpcps.core.codecs import Codec
from hpcps.errors import ProtocolError
from hpcps.kernels import checksum
from hpcps.protocol.messages import HEADER_BYTES, FrameShape, Kind, PushHeader

__all__ = ["Frame", "parse_frame"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """A validated frame, which the state machine sees as an opaque token.

    Args:
        header: the parsed header.
        head: the header and options as received.
        options: the optimizer's numeric options.
        presence: one byte per piece of the shard.
        message: the received message, whose body is the payload.
    """

    header: PushHeader
    head: bytes
    options: tuple[float, ...]
    presence: bytes
    message: Message

    @property
    def payload(self) -> Bytes:
        """The encoded gradient."""
        return self.message.body


def parse_frame(
    header: PushHeader, head: bytes, message: Message, *, shape: FrameShape, raw_bytes: int, rank: int
) -> Frame:
    """Parse a frame with a payload, received by ``rank`` for a shard of ``raw_bytes``.

    Raises:
        ProtocolError: its sizes do not match the shard, or its checksum does not match its payload.
    """
    payload = message.body
    encoded = header.codec is not Codec.NONE and header.kind is Kind.GRADIENT
    fits = header.payload_bytes <= raw_bytes if encoded else header.payload_bytes == raw_bytes
    if header.payload_bytes != payload.size or not fits:
        problem = (
            f"{payload.size} payload bytes of codec {header.codec.name.lower()}, header says {header.payload_bytes},"
            f" need {'at most ' if encoded else ''}{raw_bytes}; build the same model on every rank"
        )
    elif header.checksum and checksum(payload) != header.checksum:
        problem = "its checksum does not fit its payload; check for faulty memory or network hardware"
    else:
        options, presence = shape.unpack_meta(head[HEADER_BYTES:])
        return Frame(header=header, head=head, options=options, presence=presence, message=message)
    raise ProtocolError(
        f"cannot accept a push of shard {header.key} from rank {header.sender}: {problem}",
        rank=rank,
        key=header.key,
        op="push",
    )
