"""Wire formats of pushes and pull responses. Every received field is validated here.

A push is one frame:

    | header, 128 B | options, float64 | presence, 1 B per piece | payload |

The payload is the group's mean gradient of one shard, the change of its values by local steps, or its initial values.
It is encoded with ``codec``; ``weight`` is the number of samples behind it. Every frame gets one response:

    | response header, 32 B | the shard's values, or their encoded delta from an earlier response |

All fields are little-endian. Nothing is unpickled or evaluated.
"""

from __future__ import annotations

import dataclasses
import enum
import struct
from dataclasses import dataclass
from typing import Annotated

import msgspec

from hpcps.core.codecs import Codec
from hpcps.errors import ProtocolError, version_error
from hpcps.protocol.control_base import Natural, NonNegative

__all__ = [
    "CURRENT",
    "ResponseHeader",
    "FULL",
    "FrameShape",
    "HEADER_BYTES",
    "Kind",
    "MAGIC",
    "Mark",
    "PROTOCOL_VERSION",
    "BulkKind",
    "PushHeader",
]

MAGIC = 0x48505331
"""First field of every frame; reads "1SPH" in memory."""
PROTOCOL_VERSION = 4
HEADER_BYTES = 128
FULL = -1
"""The ``base_version`` of a response that carries full values."""

CURRENT = -1
"""The ``base_version`` of a change whose base all groups have agreed on: it is not stale, whatever its version."""

_LAYOUT = struct.Struct("<IHBB iiiii i qqq ddd qqqq ??")


class Kind(enum.IntEnum):
    """The type of a frame."""

    INIT = 1
    GRADIENT = 2
    ASK = 3
    """A pull without a push."""


class Mark(enum.IntFlag):
    """The presence byte of a piece in a push of local steps. A frozen piece has none of these."""

    TRAINED = 1
    """The payload is a change, or only its residual."""
    MOVED = 2
    """The group's optimizer has changed the piece, so the outer optimizer acts on it."""
    VALUES = 4
    """The payload has the values themselves."""
    REPLACES = 8
    """With those values, other groups' changes are discarded."""


class BulkKind(enum.IntEnum):
    """The type of a bulk message: the first byte of its header."""

    SHARD = 1
    FRAME = 2
    FILE = 3
    ROW_REQUEST = 4
    ROW_GRADIENTS = 5
    ROW_VALUES = 6
    ROWS = 7
    ROW_CUT = 8
    STATE = 9
    SAVED_STATE = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class PushHeader:
    """The header of one frame.

    Args:
        kind: initial values, a gradient or a pull.
        codec: encoding of the payload.
        key: shard that the payload belongs to.
        route_epoch: route epoch in which, as far as the sender knows, the shard moved to its current server.
        generation: generation of the sender's grouping.
        group: index of the sender's group, below ``num_groups``.
        num_groups: number of groups in that generation.
        sender: world rank of the sender.
        clock: step of the group, from 1; 0 for initial values, and the sequence number for a pull.
        since_clock: the group's first step in this generation, from 1.
        base_version: version of the parameters that the gradient was computed on.
        weight: number of samples (or tokens) that the payload averages, 0 or more.
        share_frac: the group's fraction of the global batch, 0 to 1.
        sample_cost: mean cost of the payload's samples relative to the dataset's mean; 1 if unknown.
        numel: elements of the shard.
        meta_bytes: size of options and presence.
        payload_bytes: size of the payload.
        checksum: checksum of the payload; 0 if checksums are off.
        is_change: the payload is a change from local steps, and ``clock`` counts the pushes of this shard alone.
        assigns: some pieces of that change have `Mark.VALUES`; it is not compressed.
    """

    kind: Kind
    codec: Codec = Codec.NONE
    key: Natural
    route_epoch: int
    generation: Natural
    group: Natural
    num_groups: int
    sender: Natural
    clock: Natural
    since_clock: int = 1
    base_version: int
    weight: NonNegative
    share_frac: Annotated[float, msgspec.Meta(ge=0, le=1)]
    sample_cost: NonNegative = 1.0
    numel: Natural
    meta_bytes: Natural
    payload_bytes: Natural
    checksum: int = 0
    is_change: bool = False
    assigns: bool = False

    def pack(self) -> bytes:
        """Serialize the header to ``HEADER_BYTES`` bytes."""
        head = _LAYOUT.pack(MAGIC, PROTOCOL_VERSION, *(getattr(self, name) for name in _NAMES))
        return head.ljust(HEADER_BYTES, b"\0")

    @staticmethod
    def unpack(data: bytes) -> PushHeader:
        """Parse and validate a header.

        Raises:
            ProtocolError: the data is too short, has the wrong magic or version, or a field is out of range.
        """
        try:
            magic, version, *fields = _LAYOUT.unpack_from(data)
            if (magic, version) != (MAGIC, PROTOCOL_VERSION):
                raise ValueError(f"got magic {magic:#x} version {version}, need {MAGIC:#x} version {PROTOCOL_VERSION}")
            header = msgspec.convert(dict(zip(_NAMES, fields, strict=True)), PushHeader)
            if not header._is_consistent():
                raise ValueError(f"the fields of {header} contradict each other")
        except (struct.error, msgspec.ValidationError, ValueError) as error:
            raise version_error(f"cannot read a push header: {error}", op="push") from error
        return header

    def _is_consistent(self) -> bool:
        return (
            self.group < self.num_groups
            and (not self.assigns or (self.is_change and self.codec is Codec.NONE))
            and (1 <= self.since_clock <= self.clock if self.kind is Kind.GRADIENT else self.codec is Codec.NONE)
        )


_NAMES = tuple(field.name for field in dataclasses.fields(PushHeader))
"""The fields are declared in wire order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponseHeader:
    """The header of the response to a frame.

    Args:
        kind: kind of the frame.
        key: the shard whose values follow; the response to initial values carries none.
        clock: clock of the frame.
        version: version of the values.
        codec: codec of a delta. With full values, any codec but none announces that deltas from them may follow.
        base_version: version of the response that the delta applies to; ``FULL`` for full values.
        is_predicted: the values are extrapolated from the master weights of this version (``server/lookahead.py``).
    """

    kind: Kind
    key: int
    clock: int
    version: int
    codec: Codec = Codec.NONE
    base_version: int = FULL
    is_predicted: bool = False

    def pack(self) -> bytes:
        """Serialize the header."""
        age = 0 if self.base_version == FULL else self.version - self.base_version
        kind = self.kind | _PREDICTED * self.is_predicted
        return _RESPONSE_LAYOUT.pack(MAGIC, PROTOCOL_VERSION, kind, self.codec, self.key, age, self.clock, self.version)

    @staticmethod
    def unpack(data: bytes) -> ResponseHeader:
        """Parse and validate a header.

        Raises:
            ProtocolError: the data has the wrong length, magic or version, or a field is out of range.
        """
        try:
            magic, protocol_version, kind, codec, key, age, clock, version = _RESPONSE_LAYOUT.unpack(data)
            fits = min(key, clock, version - age) >= 0 and (not age or codec != Codec.NONE)
            if (magic, protocol_version) == (MAGIC, PROTOCOL_VERSION) and fits:
                base = version - age if age else FULL
                return ResponseHeader(
                    kind=Kind(kind & ~_PREDICTED),
                    is_predicted=kind >= _PREDICTED,
                    key=key,
                    clock=clock,
                    version=version,
                    codec=Codec(codec),
                    base_version=base,
                )
        except (struct.error, ValueError):
            pass
        raise version_error(f"cannot read a response header: got {data!r}", op="response")


_PREDICTED = 0x80
_RESPONSE_LAYOUT = struct.Struct("<IHBB iI qq")


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameShape:
    """The sizes that a receiver needs to parse the frames of one shard safely.

    Args:
        num_options: float64 option values (parameter groups times numeric options).
        num_pieces: pieces of the shard, with one presence byte each.
    """

    num_options: int
    num_pieces: int

    @property
    def meta_bytes(self) -> int:
        """Size of options and presence."""
        return 8 * self.num_options + self.num_pieces

    def pack_meta(self, options: tuple[float, ...], presence: bytes) -> bytes:
        """Serialize options and presence."""
        if len(options) != self.num_options or len(presence) != self.num_pieces:
            raise ProtocolError(
                f"cannot pack a frame: got {len(options)} options and {len(presence)} presence bytes, need"
                f" {self.num_options} and {self.num_pieces}; the number of optimizer options changed"
            )
        return struct.pack(f"<{self.num_options}d", *options) + presence

    def unpack_meta(self, meta: bytes) -> tuple[tuple[float, ...], bytes]:
        """Parse the options and presence of a frame.

        Raises:
            ProtocolError: ``meta`` is too short for this shape.
        """
        if len(meta) < self.meta_bytes:
            raise ProtocolError(
                f"cannot read a frame: got {len(meta)} bytes of options, need {self.meta_bytes}; the sender's model"
                " differs"
            )
        options = struct.unpack_from(f"<{self.num_options}d", meta)
        return options, bytes(meta[8 * self.num_options : self.meta_bytes])
