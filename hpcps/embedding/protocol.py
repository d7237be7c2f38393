"""Rows of embedding tables: who may see which step, and what is said about them. Knows no ids and no numbers.

    a step     counts once the parts of all members of a group are here, in the order of the group's clock
    rows       are those after all steps that who asks has made: so one group trains as one process does. Who knows
               the next ids gets their rows early, and then those again that a step has changed meanwhile

Steps of different groups count in the order in which they come.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, TypeAlias

import msgspec

from hpcps.errors import ProtocolError
from hpcps.protocol.messages import BulkKind

__all__ = [
    "NUM_PARTS",
    "NewCut",
    "RowResponse",
    "RowGradients",
    "RowProtocol",
    "RowRequest",
    "RowValues",
    "is_about_rows",
    "pack_rows",
    "unpack_rows",
]

NUM_PARTS = 256
"""Of a table on a server; an id alone decides which has its row."""

Token: TypeAlias = Any
"""The runtime's own handle of what came."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RowRequest:
    """Worker to server: the rows of these ids, please.

    Args:
        number: of the request, for its answer.
        generation: generation of the worker's grouping.
        group: its group.
        clock: steps of the group that the worker has made in this generation.
        counts: ids of each table, which follow one table after the other.
        early: they are needed after steps that are still to come; what those change is asked for then.
        again: it was asked early before, by the same number: only its rows that have changed, please; no ids follow.
        exact: the rows are to come as they are, whatever the table's codec.
    """

    number: int
    generation: int
    group: int
    clock: int
    counts: list[int]
    early: bool = False
    again: bool = False
    exact: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RowResponse:
    """Server to worker: rows, of one table after the other.

    Args:
        number: of the request.
        changed: where that was asked again: rows of each table, whose places among its ids come first; else empty.
        busy_s: seconds that the server has worked on rows since the job began.
        num_rows: rows that it looked up and stepped meanwhile.
        num_stored: rows that it stores.
    """

    number: int
    changed: list[int]
    busy_s: float = 0.0
    num_rows: int = 0
    num_stored: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RowGradients:
    """Worker to server: its part of a step.

    Args:
        generation: generation of the worker's grouping.
        group: its group.
        clock: the step, from 1 in each generation.
        num_members: members of the group, each of which sends a part.
        share_frac: the group's part of a full global batch.
        counts: ids of each table; ids and then gradients follow, one table after the other.
        touched: of each table, whether this member has gradients of any row, also on other servers.
        num_steps: that the member's script made: of all, the options of the one with the most count.
        options: the optimizer's numbers for each table, by name.
        goes_on: it has more rows of the step before, whose first ones the worker needed soon.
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
    goes_on: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RowValues:
    """Values of some rows: those that a script gives, or those that go from one server to another.

    Args:
        counts: ids of each table; ids and then values follow, one table after the other.
        moved: the rows are trained: after a table's values comes what its optimizer remembers of them.
    """

    counts: list[int]
    moved: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCut:
    """First worker to server, while nobody else uses rows: who has which from now on; answer once yours are here.

    Args:
        number: of the request, for its answer.
        ends: where the piece of each server ends, see `hpcps.embedding.partition.RowCut`.
        parts: of each table, whose rows go now; the others follow by more requests.
    """

    number: int
    ends: list[int]
    parts: list[int]


_KINDS = {
    BulkKind.ROW_REQUEST: RowRequest,
    BulkKind.ROW_GRADIENTS: RowGradients,
    BulkKind.ROW_VALUES: RowValues,
    BulkKind.ROWS: RowResponse,
    BulkKind.ROW_CUT: NewCut,
}
_ENCODER = msgspec.msgpack.Encoder()
_DECODERS: dict[BulkKind, msgspec.msgpack.Decoder[Any]] = {
    kind: msgspec.msgpack.Decoder(said) for kind, said in _KINDS.items()
}
_KIND_OF = {said: kind for kind, said in _KINDS.items()}


def is_about_rows(kind: BulkKind) -> bool:
    """True for parcels to servers about rows."""
    return kind in _KINDS and kind is not BulkKind.ROWS


def pack_rows(said: RowRequest | RowGradients | RowValues | RowResponse | NewCut) -> bytes:
    """The head of a parcel."""
    return bytes([_KIND_OF[type(said)]]) + _ENCODER.encode(said)


def unpack_rows(head: bytes) -> Any:
    """Read what `pack_rows` wrote.

    Raises:
        ProtocolError: something is missing or of the wrong type.
    """
    try:
        return _DECODERS[BulkKind(head[0])].decode(head[1:])
    except (ValueError, KeyError, IndexError) as error:
        raise ProtocolError(
            f"cannot read what a rank says of embedding tables: {error!r}; run the same hpcps on every rank", op="rows"
        ) from error


class RowProtocol:
    """The order of steps and requests on one server."""

    def __init__(self) -> None:
        self._clocks: dict[tuple[int, int], int] = {}
        """By generation and group: steps that count."""
        self._parts: dict[tuple[int, int, int], dict[int, Token]] = {}
        """By generation, group and clock: what members sent, by rank."""
        self._requests: list[tuple[RowRequest, Token]] = []

    def on_gradients(self, part: RowGradients, rank: int, token: Token) -> Iterator[list[Token]]:
        """A member's part of a step is here. Gives the parts of each step that counts now, in the order of ranks."""
        group = part.generation, part.group
        self._parts.setdefault((*group, part.clock), {})[rank] = token
        while len(parts := self._parts.get((*group, self._clocks.get(group, 0) + 1), {})) == part.num_members:
            self._clocks[group] = self._clocks.get(group, 0) + 1
            del self._parts[(*group, self._clocks[group])]
            yield [parts[member] for member in sorted(parts)]

    def on_request(self, request: RowRequest, token: Token) -> None:
        """A worker wants rows; see ``take_ready``."""
        self._requests.append((request, token))

    def take_ready(self) -> list[Token]:
        """Requests that can be answered by now, oldest first."""
        ready = [token for request, token in self._requests if self._sees_all(request)]
        self._requests = [pair for pair in self._requests if not self._sees_all(pair[0])]
        return ready

    def waiting(self) -> list[Token]:
        """All that still waits for others."""
        parts = [token for parts in self._parts.values() for token in parts.values()]
        return parts + [token for _, token in self._requests]

    def _sees_all(self, request: RowRequest) -> bool:
        return self._clocks.get((request.generation, request.group), 0) >= request.clock
