"""Fields and byte layout of what crosses the wire. Every field that comes off it is checked here.

A push is one frame:

    | header, 128 B | options, float64 | presence, 1 B a piece | payload |

The payload is the group's mean gradient of one shard (or its first values), encoded as ``codec`` says;
``weight`` says how many samples it stands for. Every frame gets one answer:

    | answer's head, 32 B | the shard's values, or their encoded difference from an earlier answer |

Words are little-endian. Nothing is unpickled or evaluated.
"""

from __future__ import annotations

import dataclasses
import enum
import struct
from dataclasses import dataclass

from hpcps.compression.spec import Codec
from hpcps.errors import ProtocolError

__all__ = [
    "ResponseHeader",
    "FULL",
    "FrameShape",
    "HEADER_BYTES",
    "Kind",
    "MAGIC",
    "PROTOCOL_VERSION",
    "BulkKind",
    "PushHeader",
]

MAGIC = 0x48505331
"""Reads "1SPH" in memory: first field of every frame."""
PROTOCOL_VERSION = 3
HEADER_BYTES = 128
FULL = -1
"""The ``base_version`` of an answer with full values."""

_LAYOUT = struct.Struct("<IHBB iiiii i qqq ddd qqqq")


class Kind(enum.IntEnum):
    """What a frame is for."""

    INIT = 1
    GRADIENT = 2
    ASK = 3
    """Nothing but the wish for an answer."""


class BulkKind(enum.IntEnum):
    """What a parcel holds: the first byte of its head."""

    SHARD = 1
    FRAME = 2
    FILE = 3
    ROW_REQUEST = 4
    ROW_GRADIENTS = 5
    ROW_VALUES = 6
    ROWS = 7
    ROW_CUT = 8
    STATE = 9


@dataclass(frozen=True, slots=True, kw_only=True)
class PushHeader:
    """The header of one frame.

    Args:
        kind: first values or a gradient.
        codec: encoding of the payload.
        key: shard that the payload belongs to.
        route_epoch: epoch of the route in which the shard came to the server that the sender knows of.
        generation: generation of the sender's grouping.
        group: index of the sender's group, below ``num_groups``.
        num_groups: groups of that generation.
        sender: world rank of the sender.
        clock: step of the group, from 1; first values have 0, a question its number.
        since_clock: the group's first step in this generation, from 1.
        base_version: version of the parameters that the gradient was computed on.
        weight: samples (or tokens) that the payload is the mean of, 0 or more.
        share_frac: the group's part of a full global batch, 0 to 1.
        sample_cost: mean cost of a sample of the payload, in units of a mean sample of the data; 1 where unknown.
        numel: elements of the shard.
        meta_bytes: bytes of options and presence.
        payload_bytes: bytes of the payload.
        checksum: of the payload, 0 where none was asked for.
    """

    kind: Kind
    codec: Codec = Codec.NONE
    key: int
    route_epoch: int
    generation: int
    group: int
    num_groups: int
    sender: int
    clock: int
    since_clock: int = 1
    base_version: int
    weight: float
    share_frac: float
    sample_cost: float = 1.0
    numel: int
    meta_bytes: int
    payload_bytes: int
    checksum: int = 0

    def pack(self) -> bytes:
        """The header as ``HEADER_BYTES`` bytes."""
        head = _LAYOUT.pack(MAGIC, PROTOCOL_VERSION, *(getattr(self, name) for name in _NAMES))
        return head.ljust(HEADER_BYTES, b"\0")

    @staticmethod
    def unpack(data: bytes) -> PushHeader:
        """Read and check a header.

        Raises:
            ProtocolError: too short, wrong magic or version, or a field out of its range.
        """
        if len(data) < _LAYOUT.size:
            raise ProtocolError(
                f"cannot read a push header: got {len(data)} bytes, need {_LAYOUT.size}; the sender's frame is cut"
            )
        magic, version, *fields = _LAYOUT.unpack_from(data)
        if magic != MAGIC or version != PROTOCOL_VERSION:
            raise ProtocolError(
                f"cannot read a push header: got magic {magic:#x} version {version}, need {MAGIC:#x} version"
                f" {PROTOCOL_VERSION}; run the same hpcps on every rank"
            )
        values = dict(zip(_NAMES, fields, strict=True))
        try:
            values["kind"], values["codec"] = Kind(values["kind"]), Codec(values["codec"])
        except ValueError as error:
            raise ProtocolError(f"cannot read a push header: {error}; run the same hpcps on every rank") from error
        header = PushHeader(**values)
        header._check()
        return header

    def _check(self) -> None:
        counts = (self.key, self.generation, self.group, self.sender, self.clock, self.numel, self.meta_bytes)
        fine = (
            min(counts) >= 0
            and self.group < self.num_groups
            and 0 <= self.weight < float("inf")
            and 0 <= self.share_frac <= 1
            and 0 <= self.sample_cost < float("inf")
            and self.payload_bytes >= 0
            and (1 <= self.since_clock <= self.clock if self.kind is Kind.GRADIENT else self.codec is Codec.NONE)
        )
        if not fine:
            raise ProtocolError(
                f"cannot accept a push header: {self} has a field out of range; run the same hpcps on every rank",
                rank=self.sender,
                key=self.key,
                op="push",
            )


_NAMES = (
    "kind",
    "codec",
    "key",
    "route_epoch",
    "generation",
    "group",
    "num_groups",
    "sender",
    "clock",
    "since_clock",
    "base_version",
    "weight",
    "share_frac",
    "sample_cost",
    "numel",
    "meta_bytes",
    "payload_bytes",
    "checksum",
)
assert {field.name for field in dataclasses.fields(PushHeader)} == set(_NAMES)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResponseHeader:
    """The head of the answer to a frame.

    Args:
        kind: of the frame.
        key: the shard whose values follow; the answer to first values has none.
        clock: of the frame.
        version: of the values.
        codec: of a difference. With full values, any but none says that differences from them may follow.
        base_version: of the answer that the difference is to be added to; ``FULL``: it is none.
        is_predicted: the values are ahead of the master weights of this version (``server/lookahead.py``).
    """

    kind: Kind
    key: int
    clock: int
    version: int
    codec: Codec = Codec.NONE
    base_version: int = FULL
    is_predicted: bool = False

    def pack(self) -> bytes:
        """The head as bytes."""
        age = 0 if self.base_version == FULL else self.version - self.base_version
        kind = self.kind | _PREDICTED * self.is_predicted
        return _ANSWER.pack(MAGIC, PROTOCOL_VERSION, kind, self.codec, self.key, age, self.clock, self.version)

    @staticmethod
    def unpack(data: bytes) -> ResponseHeader:
        """Read and check a head.

        Raises:
            ProtocolError: of another length, magic or version, or a field out of its range.
        """
        try:
            magic, protocol_version, kind, codec, key, age, clock, version = _ANSWER.unpack(data)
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
        raise ProtocolError(
            f"cannot read the head of an answer: got {data!r}; run the same hpcps on every rank", op="answer"
        )


_PREDICTED = 0x80
_ANSWER = struct.Struct("<IHBB iI qq")


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameShape:
    """Sizes of the frames of one shard: all that a receiver needs to cut one up safely.

    Args:
        num_options: float64 option words (parameter groups times numeric options).
        num_pieces: pieces of the shard, one presence byte each.
        payload_bytes: largest payload.
    """

    num_options: int
    num_pieces: int
    payload_bytes: int

    @property
    def meta_bytes(self) -> int:
        """Bytes of options and presence."""
        return 8 * self.num_options + self.num_pieces

    def pack_meta(self, options: tuple[float, ...], presence: bytes) -> bytes:
        """Options and presence."""
        if len(options) != self.num_options or len(presence) != self.num_pieces:
            raise ProtocolError(
                f"cannot pack a frame: got {len(options)} options and {len(presence)} presence bytes, need"
                f" {self.num_options} and {self.num_pieces}; the optimizer's options changed in number"
            )
        return struct.pack(f"<{self.num_options}d", *options) + presence

    def unpack_meta(self, meta: bytes) -> tuple[tuple[float, ...], bytes]:
        """Options and presence of a frame.

        Raises:
            ProtocolError: the bytes are fewer than this shape needs.
        """
        if len(meta) < self.meta_bytes:
            raise ProtocolError(
                f"cannot read a frame: got {len(meta)} bytes of options, need {self.meta_bytes}; the sender's plan"
                " differs"
            )
        options = struct.unpack_from(f"<{self.num_options}d", meta)
        return options, bytes(meta[8 * self.num_options : self.meta_bytes])
