"""The messages about embedding rows, and the order in which a server handles them. Holds no ids or values.

    a step     is applied once the gradients of all members of a group have arrived, in the order of the group's clock
    a lookup   sees all steps that the requesting worker has made, so one group trains like a single process. A worker
               that knows its next ids prefetches their rows, and later refreshes those that a step has changed

Steps of different groups are applied in order of arrival.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec

from hpcps.errors import ProtocolError
from hpcps.protocol.control_base import ControlMessage, Natural, NonNegative, Sender
from hpcps.protocol.messages import BulkKind
from hpcps.protocol.table_spec import RowInit

__all__ = [
    "NUM_PARTS",
    "BeginTableLoad",
    "EndTableLoad",
    "Repartition",
    "RowResponse",
    "RowGradients",
    "RowProtocol",
    "RowRequest",
    "RowValues",
    "TableLoadAck",
    "is_row_message",
    "pack_rows",
    "unpack_rows",
]

NUM_PARTS = 256
"""Parts of a table on a server. The id alone determines which part holds a row."""

Token: TypeAlias = Any
"""The runtime's opaque handle of a received message."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RowRequest:
    """Worker to server: look up rows.

    Args:
        number: identifies the request in its response.
        generation: generation of the worker's grouping.
        group: the worker's group.
        clock: steps of the group that the worker has made in this generation.
        counts: number of ids per table, in the order of ``banks.py``; the ids follow.
        prefetch: the rows are needed after future steps; those that change until then will be refreshed.
        refresh: send only the rows that changed since the prefetch with the same number; no ids follow.
        exact: bypass the table's codec.
        stored_only: the tables that give zeros for an id without a stored row.
        listed: a table, and the first and the number of some of its parts, whose stored ids replace the rows.
    """

    number: int
    generation: int
    group: int
    clock: int
    counts: list[int]
    prefetch: bool = False
    refresh: bool = False
    exact: bool = False
    stored_only: tuple[int, ...] = ()
    listed: tuple[int, int, int] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RowResponse:
    """Server to worker: the requested rows, in the order of the request.

    Args:
        number: number of the request.
        changed: for a refresh, the number of rows per bank, whose indices in the request precede the rows; else empty.
        busy_s: seconds that the server has spent on rows since the job began.
        num_rows: rows that it has looked up or updated in that time.
        num_stored: rows that it stores; in response to ``listed``, those of that table.
        initial: in response to ``listed``, the seed and standard deviation of the table's other rows.
    """

    number: int
    changed: list[int]
    busy_s: float = 0.0
    num_rows: int = 0
    num_stored: int = 0
    initial: RowInit | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RowGradients:
    """Worker to server: the worker's contribution to a step.

    Args:
        generation: generation of the worker's grouping.
        group: the worker's group.
        clock: the step, from 1 in each generation.
        num_members: size of the group; every member sends one message.
        share_frac: the group's fraction of the global batch.
        counts: number of ids per table, in the order of ``banks.py``; the ids and then the gradients follow.
        touched: per table, whether this member has any gradients, on this or another server.
        num_steps: steps that the member's script has made. Of the members with gradients, the one with the most
            decides the options.
        options: the numeric optimizer options of each table, by name.
    """

    generation: int
    group: int
    clock: int
    num_members: int
    share_frac: float
    counts: list[int]
    touched: list[bool]
    num_steps: int
    options: list[dict[str, float]]


@dataclass(frozen=True, slots=True, kw_only=True)
class RowValues:
    """Row values, either set by a script or migrating from one server to another.

    Args:
        counts: number of ids per table; the ids and then the values follow, table by table.
        is_migration: the rows migrate, so each table's values are followed by their optimizer state.
    """

    counts: list[int]
    is_migration: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Repartition:
    """First worker to server, while no worker uses rows: switch to a new partition.

    The server responds once it has received its new rows.

    Args:
        number: identifies the request in its response.
        ends: the end of each server's range, see `hpcps.embedding.partition.RowPartition`.
        parts: the consecutive parts of each table that migrate now; further requests cover the others.
    """

    number: int
    ends: list[int]
    parts: list[int]


class BeginTableLoad(ControlMessage, frozen=True, kw_only=True):
    """First worker to every server: the rows that follow replace all stored rows of a table.

    Args:
        rank: world rank of the worker.
        table: the number of the table.
        seed: the new seed of all other rows, as text because it may be any int64; empty: they stay as they are.
        scale: their new standard deviation.
    """

    rank: Natural
    table: Natural
    seed: str
    scale: NonNegative


class EndTableLoad(ControlMessage, frozen=True, kw_only=True):
    """First worker to every server: all rows since `BeginTableLoad` have arrived."""

    rank: Natural
    table: Natural


class TableLoadAck(ControlMessage, frozen=True, kw_only=True):
    """Server to first worker: the response to either message, which rows might otherwise overtake."""

    sender = Sender.SERVER

    server: Natural


_KINDS = {
    BulkKind.ROW_REQUEST: RowRequest,
    BulkKind.ROW_GRADIENTS: RowGradients,
    BulkKind.ROW_VALUES: RowValues,
    BulkKind.ROWS: RowResponse,
    BulkKind.ROW_CUT: Repartition,
}
_ENCODER = msgspec.msgpack.Encoder()
_DECODERS: dict[BulkKind, msgspec.msgpack.Decoder[Any]] = {
    kind: msgspec.msgpack.Decoder(header) for kind, header in _KINDS.items()
}
_KIND_OF = {header: kind for kind, header in _KINDS.items()}


def is_row_message(kind: BulkKind) -> bool:
    """True for the bulk messages about rows that a server receives."""
    return kind in _KINDS and kind is not BulkKind.ROWS


def pack_rows(header: RowRequest | RowGradients | RowValues | RowResponse | Repartition) -> bytes:
    """Encode the head of a bulk message."""
    return bytes([_KIND_OF[type(header)]]) + _ENCODER.encode(header)


def unpack_rows(head: bytes) -> Any:
    """Decode what `pack_rows` wrote.

    Raises:
        ProtocolError: a field is missing or has the wrong type.
    """
    try:
        return _DECODERS[BulkKind(head[0])].decode(head[1:])
    except (ValueError, KeyError, IndexError) as error:
        raise ProtocolError(
            f"cannot decode an embedding message: {error!r}; run the same hpcps on every rank", op="rows"
        ) from error


class RowProtocol:
    """Orders the steps and lookups on one server."""

    def __init__(self) -> None:
        self._clocks: dict[tuple[int, int], int] = {}
        """The number of applied steps, by generation and group."""
        self._parts: dict[tuple[int, int, int], dict[int, Token]] = {}
        """The members' pending gradients, by (generation, group, clock) and rank."""
        self._requests: list[tuple[RowRequest, Token]] = []

    def on_gradients(self, part: RowGradients, rank: int, token: Token) -> Iterator[list[Token]]:
        """Add a member's gradients. Yields the tokens of each step that is now complete, in rank order."""
        group = part.generation, part.group
        self._parts.setdefault((*group, part.clock), {})[rank] = token
        while len(parts := self._parts.get((*group, self._clocks.get(group, 0) + 1), {})) == part.num_members:
            self._clocks[group] = self._clocks.get(group, 0) + 1
            del self._parts[(*group, self._clocks[group])]
            yield [parts[member] for member in sorted(parts)]

    def on_request(self, request: RowRequest, token: Token) -> None:
        """Queue a lookup; see `take_ready`."""
        self._requests.append((request, token))

    def take_ready(self) -> list[Token]:
        """Remove and return the lookups that can be served now, oldest first."""
        ready = [token for request, token in self._requests if self._is_ready(request)]
        self._requests = [pair for pair in self._requests if not self._is_ready(pair[0])]
        return ready

    def waiting(self) -> list[Token]:
        """The tokens of all pending gradients and lookups."""
        parts = [token for parts in self._parts.values() for token in parts.values()]
        return parts + [token for _, token in self._requests]

    def _is_ready(self, request: RowRequest) -> bool:
        return self._clocks.get((request.generation, request.group), 0) >= request.clock
