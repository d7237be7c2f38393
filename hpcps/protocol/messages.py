"""The frames about a shard, and the responses to them. Their types validate every received field.

    head   | `BulkKind.FRAME`, 1 B | the frame as MessagePack |
    body   a payload, or arrays in the layout of `pack_arrays`

A frame goes to the server on which its sender believes the shard to be, and follows the shard from there.
Nothing is unpickled or evaluated.
"""

from __future__ import annotations

import enum
import functools
from typing import Annotated, Any

import msgspec

from hpcps.core.codecs import Codec
from hpcps.errors import version_error
from hpcps.protocol.arrays import Array, Bytes, Description, unpack_arrays
from hpcps.protocol.control_base import Natural, NonNegative

__all__ = [
    "CURRENT",
    "FULL",
    "PUSH_RESIDUAL",
    "RESIDUAL",
    "VALUES",
    "BulkKind",
    "Download",
    "Frame",
    "Kind",
    "Mark",
    "Pull",
    "PushHeader",
    "ResponseHeader",
    "Upload",
    "WithArrays",
    "read_head",
]

FULL = -1
"""The ``base_version`` of a response that carries full values."""
CURRENT = -1
"""The ``base_version`` of a change whose base all groups have agreed on: it is not stale, whatever its version."""

VALUES = "values"
RESIDUAL = "residual/"
PUSH_RESIDUAL = f"{RESIDUAL}pushes"
"""Selects a checkpoint's residual of the pushes, without those of the group's sum."""

_ENCODER = msgspec.msgpack.Encoder(enc_hook=lambda value: value.item())  # numpy scalars
_decoder = functools.cache(msgspec.msgpack.Decoder)


class Kind(enum.IntEnum):
    """What a response responds to."""

    GRADIENT = 1
    ASK = 2
    """A `Pull`."""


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
    """The type of a push or a bulk message: the first byte of its head."""

    FRAME = 2
    FILE = 3
    ROWS = 7


def read_head(head: bytes, kind: Any) -> Any:
    """Parse MessagePack into a struct, or into one of a union of frames.

    Raises:
        ProtocolError: a field is missing, of the wrong type or out of range.
    """
    try:
        return _decoder(kind).decode(head)
    except (ValueError, RecursionError) as error:
        raise version_error(f"cannot read a header of {len(head)} bytes: {error}") from error


class Frame(msgspec.Struct, frozen=True, kw_only=True, array_like=True, tag=True):
    """A message about the shard ``key``, from the world rank ``sender``."""

    key: Natural
    sender: Natural

    def pack(self) -> bytes:
        """Return the head of the message."""
        return bytes([BulkKind.FRAME]) + _ENCODER.encode(self)


class PushHeader(Frame, frozen=True, kw_only=True):
    """The body is a group's mean gradient of the shard, or its change by local steps. Each push gets one response.

    Args:
        codec: encoding of the payload.
        generation: generation of the sender's grouping.
        group: index of the sender's group, below ``num_groups``.
        num_groups: number of groups in that generation.
        clock: step of the group, from 1.
        since_clock: the group's first step in this generation, from 1.
        base_version: version of the parameters that the gradient was computed on.
        weight: number of samples (or tokens) that the payload averages.
        share_frac: the group's fraction of the global batch.
        sample_cost: mean cost of the payload's samples relative to the dataset's mean; 1 if unknown.
        numel: elements of the shard.
        payload_bytes: size of the payload.
        checksum: checksum of the payload; 0 if checksums are off.
        is_change: the payload is a change from local steps, and ``clock`` counts the pushes of this shard alone.
        assigns: some pieces of that change have `Mark.VALUES`; it is not compressed.
        options: the optimizer's numeric options, by parameter group; none for a change.
        presence: one byte per piece of the shard: whether it has a gradient, or its `Mark`.
    """

    codec: Codec = Codec.NONE
    generation: Natural
    group: Natural
    num_groups: Natural
    clock: Natural
    since_clock: Natural = 1
    base_version: int
    weight: NonNegative = 0.0
    share_frac: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    sample_cost: NonNegative = 1.0
    numel: Natural
    payload_bytes: Natural
    checksum: int = 0
    is_change: bool = False
    assigns: bool = False
    options: tuple[float, ...] = ()
    presence: bytes = b""

    def __post_init__(self) -> None:
        may_assign = self.is_change and self.codec is Codec.NONE
        if not (self.group < self.num_groups and 1 <= self.since_clock <= self.clock and self.assigns <= may_assign):
            raise ValueError(f"the fields of {self} contradict each other")


class Pull(Frame, frozen=True, kw_only=True):
    """Requests the newest values for the sender's group. ``clock`` counts its pulls."""

    clock: Natural


class Download(Frame, frozen=True, kw_only=True):
    """Requests the optimizer state for the sender alone, in a `StateResponse`.

    ``wants`` is ``values`` for the parameters and the sum of a resumed checkpoint's residuals (``owed``) as well,
    or the name of a residual for only that.
    """

    wants: str = ""


class WithArrays(Frame, frozen=True, kw_only=True):
    """A frame whose body has named arrays."""

    described: Description

    def arrays(self, body: Bytes) -> dict[str, Array]:
        """Return the arrays as views of the body; raise ProtocolError if it does not match them."""
        try:
            return unpack_arrays(*self.described, body)
        except ValueError as error:
            raise version_error(f"cannot read the arrays of shard {self.key}: {error}", key=self.key) from error


class Upload(WithArrays, frozen=True, kw_only=True):
    """Replaces the shard's ``values``, or else its optimizer state. An empty `StateResponse` acknowledges it.

    Args:
        is_held: the workers have these values too, so before the first update they remain version 0.
        location: the arrays go into the file of this checkpoint instead, without an acknowledgement.
    """

    is_held: bool = False
    location: str = ""


class ResponseHeader(msgspec.Struct, frozen=True, array_like=True):
    """The body has a shard's values, or their encoded delta from an earlier response.

    Args:
        kind: kind of the frame.
        key: the shard.
        clock: clock of the frame.
        version: version of the values.
        codec: codec of a delta. With full values, any codec but none announces that deltas from them may follow.
        base_version: version of the response that the delta applies to; ``FULL`` for full values.
        is_predicted: the values are extrapolated from the master weights of this version (``server/lookahead.py``).
    """

    kind: Kind
    key: Natural
    clock: Natural
    version: Natural
    codec: Codec = Codec.NONE
    base_version: int = FULL
    is_predicted: bool = False

    def __post_init__(self) -> None:
        if self.base_version != FULL and (self.codec is Codec.NONE or not 0 <= self.base_version < self.version):
            raise ValueError(f"the fields of {self} contradict each other")

    def pack(self) -> bytes:
        """Return the head of the message."""
        return _ENCODER.encode(self)
