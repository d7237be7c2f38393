"""Control messages as bytes: every field is checked, and who sent it, before anybody acts on it."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any, get_args

import msgspec

from hpcps.checkpoint.messages import Gather, Held, Paused, Place, Recovered, Restore, Restored, Saved, Whole, Written
from hpcps.errors import ProtocolError
from hpcps.protocol.control import (
    AskTrace,
    BarrierLeave,
    BatchAssignment,
    ControlMessage,
    DecodeCosts,
    Memory,
    Move,
    Moved,
    OptimizerStateRequest,
    RouteChange,
    ServerFacts,
    ServerLoad,
    SyncLevel,
)

__all__ = ["check_sender", "decode_control", "encode_control"]

_ENCODER = msgspec.msgpack.Encoder(enc_hook=lambda value: value.item())  # numpy's numbers
_DECODER = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_DECODERS: dict[str, msgspec.msgpack.Decoder[ControlMessage]] = {
    cls.__name__: msgspec.msgpack.Decoder(cls) for cls in get_args(ControlMessage)
}
_FREE = ("sums", "cost_weights", "agreement", "options")
"""Fields of any sign. The sums of what a script logs, and an optimizer's numbers, need not even be finite."""
_FIELDS = {cls: {field.name: str(field.type) for field in dataclasses.fields(cls)} for cls in get_args(ControlMessage)}
_COUNTS = {
    cls: [name for name, kind in fields.items() if name not in _FREE and ("int" in kind or "float" in kind)]
    for cls, fields in _FIELDS.items()
}
"""Fields whose numbers are finite and 0 or more."""
_TOGETHER = (("logged", "sums", "weights"), ("keys", "pushes"), ("keys", "servers"), ("codecs", "elem_s"))
_SAME_LENGTH = {cls: [names for names in _TOGETHER if fields.keys() >= set(names)] for cls, fields in _FIELDS.items()}
"""Lists of one message that belong together."""
_OF_COORDINATOR = (
    BatchAssignment, BarrierLeave, RouteChange, SyncLevel, Move, AskTrace, Recovered, Restore, Gather, Whole, Place,
    Saved,
)  # fmt: skip
"""What the coordinator alone says."""
_LARGEST = 1 << 62
"""Of whole numbers: any count or size fits, and arithmetic in floats does."""


def encode_control(message: ControlMessage) -> bytes:
    """A message as MessagePack."""
    return _ENCODER.encode((type(message).__name__, message))


def decode_control(data: bytes) -> ControlMessage:
    """Read and check a message.

    Raises:
        ProtocolError: an unknown type, or a field that is missing, of the wrong type or out of range.
    """
    try:
        name, fields = _DECODER.decode(data)
        message = _DECODERS[name].decode(fields)
        for field in _COUNTS[type(message)]:
            if not _in_range(getattr(message, field)):
                raise ValueError(f"field {field} is {getattr(message, field)}, need finite numbers of 0 or more")
        for names in _SAME_LENGTH[type(message)]:
            if len({len(getattr(message, each)) for each in names}) > 1:
                raise ValueError(f"fields {', '.join(names)} differ in length")
        if not all(map(math.isfinite, (*getattr(message, "cost_weights", ()), getattr(message, "agreement", 0.0)))):
            raise ValueError("field cost_weights or agreement is not finite")
        if len(getattr(message, "timed", ())) % 2:
            raise ValueError("field timed has an odd length, need pairs")
        return message
    except (ValueError, KeyError, RecursionError) as error:
        raise ProtocolError(
            f"cannot read a control message of {len(data)} bytes: {error}; run the same hpcps on every rank"
        ) from error


def _in_range(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_in_range, value))
    return 0 <= value <= _LARGEST if isinstance(value, int) else 0 <= value < math.inf


def check_sender(message: ControlMessage, source: int, *, servers: Sequence[int], workers: Sequence[int]) -> None:
    """Refuse a message that speaks for somebody else, a decision that the coordinator did not take among them.

    Args:
        message: what came; one that names no sender is anybody's of the job.
        source: world rank that it came from.
        servers: world ranks of the servers.
        workers: world ranks of the workers.

    Raises:
        ProtocolError: it was for another rank to say.
    """
    if isinstance(message, _OF_COORDINATOR):
        named: object = servers[0]
    elif isinstance(message, ServerFacts | ServerLoad | Moved | DecodeCosts | Held | Written | Restored):
        named = servers[message.server] if message.server < len(servers) else None
    elif isinstance(message, OptimizerStateRequest | Memory | Paused) and source in servers:
        named = source  # for a worker, or on its behalf
    else:
        named = getattr(message, "rank", source)
    if named != source or source not in (*servers, *workers):
        raise ProtocolError(
            f"cannot accept {type(message).__name__} from rank {source}: it is for rank {named} to say; run the same"
            " hpcps on every rank",
            rank=source,
        )
