"""Encodes and decodes control messages. Every field is validated before a message is handled.

A grouping is run-length coded: every worker gets the groups, so a plain list would cost W² bytes in all.
"""

from __future__ import annotations

import itertools

import msgspec
from msgspec.structs import replace

from hpcps.errors import version_error
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.control_base import ControlMessage, control_decoder

__all__ = ["decode_control", "encode_control"]

_ENCODER = msgspec.msgpack.Encoder(enc_hook=lambda value: value.item())  # numpy scalars
_MAX_RANKS = 1 << 20

_latest: list[list[list[int]]] = [[], []]
"""The last groups that were packed, and the result: the coordinator passes the same list for every worker."""


def encode_control(message: ControlMessage) -> bytes:
    """Encode a message as MessagePack."""
    if isinstance(message, BatchAssignment) and message.groups:
        message = replace(message, groups=[], group_runs=_pack_groups(message.groups))
    return _ENCODER.encode(message)


def decode_control(data: bytes) -> ControlMessage:
    """Decode and validate a message. The module that defines its type must have been imported.

    Raises:
        ProtocolError: the type is unknown, or a field is missing, of the wrong type or out of range.
    """
    try:
        message = control_decoder().decode(data)
        if isinstance(message, BatchAssignment) and message.group_runs:
            return replace(message, groups=_unpack_groups(message.group_runs), group_runs=[])
        return message
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise version_error(f"cannot read a control message of {len(data)} bytes: {error}") from error


def _pack_groups(groups: list[list[int]]) -> list[list[int]]:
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


def _unpack_groups(packed: list[list[int]]) -> list[list[int]]:
    """The inverse of `_pack_groups`.

    Raises:
        ValueError: the lists do not describe groups.
    """
    runs, sizes = (list(zip(each[::2], each[1::2], strict=True)) for each in packed)
    num_ranks = sum(count for _, count in runs)
    if not sum(max(1, size) * repeats for size, repeats in sizes) == num_ranks <= _MAX_RANKS:
        raise ValueError("field group_runs has sizes that do not add up to its ranks")
    ranks = itertools.chain.from_iterable(range(first, first + count) for first, count in runs)
    return [list(itertools.islice(ranks, size)) for size, repeats in sizes for _ in range(repeats)]
