"""The messages about embedding rows, and the order in which a server handles them. Holds no ids or values.

    a step     is applied once the gradients of all members of a group have arrived, in the order of the group's clock
    a lookup   sees all steps that the requesting worker has made, so one group trains like a single process. A worker
               that knows its next ids prefetches their rows, and later refreshes those that a step has changed

Steps of different groups are applied in order of arrival.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec

from hpcps.protocol.messages import BulkKind, read_head
from hpcps.protocol.table_spec import RowInit

__all__ = [
    "NUM_PARTS",
    "Clock",
    "RowGradients",
    "RowProtocol",
    "RowRequest",
    "RowResponse",
    "TableCall",
    "pack_rows",
    "unpack_rows",
]

NUM_PARTS = 256
"""Parts of a table on a server. The id alone determines which part holds a row."""

Token: TypeAlias = Any
"""The runtime's opaque handle of a received message."""


class Clock(NamedTuple):
    """A worker's place: the generation of its grouping, its group, and the group's pushes in that generation."""

    generation: int
    group: int
    step: int


class RowRequest(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Worker to server: look up rows.

    Args:
        number: identifies the request in its response.
        clock: the steps that the rows must include.
        counts: number of ids per table, in the order of ``banks.py``; the ids follow.
        prefetch: the rows are needed after future steps; those that change until then will be refreshed.
        refresh: send only the rows that changed since the last response with the same number; no ids follow.
        exact: bypass the table's codec.
        stored_only: the tables that give zeros for an id without a stored row.
    """

    number: int
    clock: Clock
    counts: list[int]
    prefetch: bool = False
    refresh: bool = False
    exact: bool = False
    stored_only: tuple[int, ...] = ()


class RowResponse(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Server to worker: the requested rows, in the order of the request; or the result of a `TableCall`.

    Args:
        number: number of the request.
        changed: for a refresh, the number of rows per bank, whose indices in the request precede the rows; else empty.
        busy_s: seconds that the server has spent on rows since the job began.
        num_rows: rows that it has looked up or updated in that time.
        num_stored: rows that it stores; in response to a call, those of that table.
        initial: in response to a call, the seed and standard deviation of the table's other rows.
        num_steps: in response to a call, the steps that the table has made.
    """

    number: int
    changed: list[int] = []
    busy_s: float = 0.0
    num_rows: int = 0
    num_stored: int = 0
    initial: RowInit | None = None
    num_steps: int = 0


class RowGradients(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Worker to server: the worker's contribution to a step.

    Args:
        clock: the step, from 1 in each generation.
        num_members: size of the group; every member sends one message.
        share_frac: the group's fraction of the global batch.
        counts: number of ids per table, in the order of ``banks.py``; the ids and then the gradients follow.
        touched: per table, whether this member has any gradients, on this or another server.
        num_steps: steps that the member's script has made. Of the members with gradients, the one with the most
            decides the options.
        options: the numeric optimizer options of each table, by name.
        continues: this is a further round of the previous step, with other rows; see ``rounds.py``.
    """

    clock: Clock
    num_members: int
    share_frac: float
    counts: list[int]
    touched: list[bool]
    num_steps: int
    options: list[dict[str, float]]
    continues: bool = False


class TableCall(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Any other request to a server, which handles it on arrival. Ids in a body are int64, and precede the floats.

        list         respond with the stored ids of some ``parts``
        read_state   the same, followed by their optimizer state
        write        set the rows in the body
        begin_load   the rows that are written until ``end_load`` replace all; ``initial`` generates any others
        clear_state  give all rows a new optimizer state, and the table ``num_steps``
        write_state  set the optimizer state in the body
        hold         keep the table as it is now, unless that is done; ``put_back`` returns all tables to that state
        migrate      switch to the partition in the body, for some ``parts`` of all tables; respond once that is done
        restore      from another server: rows that migrate, with their state; ``migrated`` follows the last ones

    Args:
        action: one of these.
        number: identifies the request in its response; 0: there is none.
        table: the number of the table.
        parts: the first and the number of consecutive parts.
    """

    action: Literal[
        "list", "read_state", "write", "begin_load", "end_load", "clear_state", "write_state", "hold", "put_back",
        "migrate", "restore", "migrated",
    ]  # fmt: skip
    number: int = 0
    table: int = 0
    parts: tuple[int, int] = (0, 0)
    initial: RowInit | None = None
    num_steps: int = 0


RowHeader: TypeAlias = RowRequest | RowGradients | RowResponse | TableCall


def pack_rows(header: RowHeader) -> bytes:
    """Encode the head of a bulk message."""
    return bytes([BulkKind.ROWS]) + msgspec.msgpack.encode(header)


def unpack_rows(head: bytes) -> Any:
    """Decode what `pack_rows` wrote.

    Raises:
        ProtocolError: a field is missing or has the wrong type.
    """
    return read_head(head[1:], RowHeader)


class RowProtocol:
    """Orders the steps and lookups on one server."""

    def __init__(self) -> None:
        self._num_applied: Counter[tuple[int, ...]] = Counter()
        """Steps, by generation and group."""
        self._parts: dict[tuple[int, ...], dict[int, Token]] = {}
        """The members' pending gradients, by clock and rank."""
        self._requests: list[tuple[Clock, Token]] = []

    def on_gradients(self, part: RowGradients, rank: int, token: Token) -> Iterator[list[Token]]:
        """Add a member's gradients. Yields the tokens of each step that is now complete, in rank order."""
        group = part.clock[:2]
        self._parts.setdefault(part.clock, {})[rank] = token
        while len(self._parts.get(clock := (*group, self._num_applied[group] + 1), ())) == part.num_members:
            self._num_applied[group] += 1
            yield [token for _, token in sorted(self._parts.pop(clock).items())]

    def on_request(self, request: RowRequest, token: Token) -> None:
        """Queue a lookup; see `take_ready`."""
        self._requests.append((request.clock, token))

    def take_ready(self) -> list[Token]:
        """Remove and return the lookups that can be served now, oldest first."""
        ready = [token for clock, token in self._requests if clock.step <= self._num_applied[clock[:2]]]
        self._requests = [
            (clock, token) for clock, token in self._requests if clock.step > self._num_applied[clock[:2]]
        ]
        return ready

    def waiting(self) -> list[Token]:
        """The tokens of all pending gradients and lookups."""
        parts = [token for parts in self._parts.values() for token in parts.values()]
        return parts + [token for _, token in self._requests]
