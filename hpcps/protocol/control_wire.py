"""Encodes and decodes control messages. Every field and the sender are validated before a message is handled.

A grouping is run-length coded: every worker gets the groups, so a plain list would cost W² bytes in all.
"""

from __future__ import annotations

import functools
import itertools
import math
import operator
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import msgspec

from hpcps.errors import version_error
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.control_base import MESSAGE_TYPES, ControlMessage, Sender

__all__ = ["check_sender", "decode_control", "encode_control", "pack_groups", "unpack_groups"]

_ENCODER = msgspec.msgpack.Encoder(enc_hook=lambda value: value.item())  # numpy scalars
_DECODER = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_SIGNED = ("sums", "cost_weights", "agreement", "options")
"""Fields that may be negative. Sums of logged values and optimizer hyperparameters need not even be finite."""
_PARALLEL = (("logged", "sums", "weights"), ("keys", "pushes"), ("keys", "servers"))
"""Lists that have equal lengths if a message has all of them."""
_MAX_INT = 1 << 62
"""Large enough for any count or size, and small enough for floating-point arithmetic."""
MAX_RANKS = 1 << 20

_latest: list[list[list[int]]] = [[], []]
"""The last groups that were packed, and the result: the coordinator passes the same list for every worker."""


@dataclass(frozen=True, slots=True)
class _Schema:
    """The decoder of one message type, and the fields to validate."""

    decoder: msgspec.msgpack.Decoder[ControlMessage]
    non_negative: list[str]
    parallel: list[tuple[str, ...]]
    scalars: Callable[[ControlMessage], tuple[float, ...]] | None
    """Reads the non-negative numbers; None if there are too few for that to pay, or if lists are nested."""
    lists: list[str]

    def is_in_range(self, message: ControlMessage) -> bool:
        """Check all numbers at once, for the frequent messages; False if one needs a closer look."""
        if self.scalars is None:
            return False
        numbers = list(self.scalars(message))
        for name in self.lists:
            numbers += getattr(message, name)
        return min(numbers) >= 0 and sum(numbers) <= _MAX_INT  # a NaN makes the sum fail


@functools.cache
def _schema(name: str) -> _Schema:
    cls: Any = MESSAGE_TYPES[name]
    types = {field.name: str(field.type) for field in fields(cls)}
    numeric = [name for name, kind in types.items() if ("int" in kind or "float" in kind) and name not in _SIGNED]
    scalars = [name for name in numeric if types[name] in ("int", "float")]
    lists = [name for name in numeric if types[name] in ("list[int]", "list[float]")]
    is_flat = len(scalars) > 1 and len(scalars) + len(lists) == len(numeric)
    return _Schema(
        msgspec.msgpack.Decoder(cls),
        numeric,
        [names for names in _PARALLEL if types.keys() >= set(names)],
        operator.attrgetter(*scalars) if is_flat else None,
        lists,
    )


def encode_control(message: ControlMessage) -> bytes:
    """Encode a message as MessagePack."""
    if isinstance(message, BatchAssignment) and message.groups:
        message = replace(message, groups=[], group_runs=pack_groups(message.groups))
    return _ENCODER.encode((type(message).__name__, message))


def decode_control(data: bytes) -> ControlMessage:
    """Decode and validate a message. The module that defines its type must have been imported.

    Raises:
        ProtocolError: the type is unknown, or a field is missing, of the wrong type or out of range.
    """
    try:
        name, body = _DECODER.decode(data)
        schema = _schema(name)
        message = schema.decoder.decode(body)
        for field in () if schema.is_in_range(message) else schema.non_negative:
            if not _in_range(value := getattr(message, field)):
                raise ValueError(f"field {field} is {value}, need finite numbers of 0 or more")
        for names in schema.parallel:
            if len({len(getattr(message, each)) for each in names}) > 1:
                raise ValueError(f"fields {', '.join(names)} differ in length")
        if not all(map(math.isfinite, (*getattr(message, "cost_weights", ()), getattr(message, "agreement", 0.0)))):
            raise ValueError("field cost_weights or agreement is not finite")
        if len(getattr(message, "timed", ())) % 2:
            raise ValueError("field timed has an odd length, need pairs")
        if isinstance(message, BatchAssignment) and message.group_runs:
            return replace(message, groups=unpack_groups(message.group_runs), group_runs=[])
        return message
    except (ValueError, KeyError, RecursionError) as error:
        raise version_error(f"cannot read a control message of {len(data)} bytes: {error}") from error


def _in_range(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_in_range, value))
    return 0 <= value <= _MAX_INT if isinstance(value, int) else 0 <= value < math.inf


def check_sender(message: ControlMessage, source: int, *, servers: Sequence[int], workers: Container[int]) -> None:
    """Check that a message came from the rank that its `Sender` allows.

    Args:
        message: the received message.
        source: world rank that sent it.
        servers: world ranks of the servers.
        workers: world ranks of the workers.

    Raises:
        ProtocolError: only another rank may send it, or the source is not part of the job.
    """
    if message.sender is Sender.COORDINATOR:
        allowed: int | None = servers[0]
    elif message.sender is Sender.SERVER:
        index = getattr(message, "server", len(servers))
        allowed = servers[index] if index < len(servers) else None
    elif message.sender is Sender.RANK_OR_SERVER and source in servers:
        allowed = source
    else:
        allowed = getattr(message, "rank", source)
    if allowed != source or not (source in servers or source in workers):
        raise version_error(
            f"cannot accept {type(message).__name__} from rank {source}: only rank {allowed} may send it", rank=source
        )


def pack_groups(groups: list[list[int]]) -> list[list[int]]:
    """Return two flat lists of pairs: (first rank, number of consecutive ranks), and (group size, repeats)."""
    known, packed = _latest
    if known is not groups:
        ranks = enumerate(itertools.chain.from_iterable(groups))
        runs = [list(run) for _, run in itertools.groupby(ranks, lambda pair: pair[1] - pair[0])]
        packed = [
            [number for run in runs for number in (run[0][1], len(run))],
            [number for size, same in itertools.groupby(map(len, groups)) for number in (size, len(list(same)))],
        ]
        _latest[:] = groups, packed
    return packed


def unpack_groups(packed: list[list[int]]) -> list[list[int]]:
    """The inverse of `pack_groups`.

    Raises:
        ValueError: the lists do not describe groups.
    """
    runs, sizes = (list(zip(each[::2], each[1::2], strict=True)) for each in packed)
    num_ranks = sum(count for _, count in runs)
    if not sum(max(1, size) * repeats for size, repeats in sizes) == num_ranks <= MAX_RANKS:
        raise ValueError("field group_runs has sizes that do not add up to its ranks")
    ranks = itertools.chain.from_iterable(range(first, first + count) for first, count in runs)
    return [list(itertools.islice(ranks, size)) for size, repeats in sizes for _ in range(repeats)]
