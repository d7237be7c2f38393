"""Worker-side client of embedding tables, whose rows are partitioned over the servers.

ask     ids of all tables ──▶ each server: its own ──▶ rows
push    ids and gradients ──▶ each server, which steps once all members of the group have pushed
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.comm.channel import Array, BulkMessage, Bytes, RequestHandle
from hpcps.compression.spec import Codec
from hpcps.core.units import MiB
from hpcps.embedding.load_monitor import RowLoadMonitor
from hpcps.embedding.partition import RowPartition, first_cut
from hpcps.embedding.priority import Ids, RowTurns, Turns
from hpcps.embedding.protocol import (
    NUM_PARTS,
    NewCut,
    RowGradients,
    RowRequest,
    RowResponse,
    RowValues,
    pack_rows,
    unpack_rows,
)
from hpcps.embedding.row_codec import codec_of_gradients, decode_rows, encode_ids, encode_rows, rows_bytes
from hpcps.embedding.table_spec import TableSpec
from hpcps.protocol.control import AskMove
from hpcps.worker.client import WorkerClient

__all__ = ["Ids", "Rows"]

_Places: TypeAlias = list[list[npt.NDArray[np.intp]]]
"""By server and table: where some of its ids stand among all of that table, rising."""

_MOVING_BYTES, _MOVING_FRAC = 64 * MiB, 0.01
"""Values of rows that are looked through at a time for another cut; where memory has a bound, a part of that."""


@dataclass(slots=True, kw_only=True)
class _Asked:
    """A request, whose rows are put into their places as they come.

    Args:
        num_missing: answers.
        places: of the ids.
        rows: by table.
        exact: they come without a codec.
    """

    num_missing: int
    places: _Places = field(default_factory=list)
    rows: dict[int, Array] = field(default_factory=dict)
    exact: bool = False


class Rows:
    """Embedding tables as one worker sees them.

    Args:
        client: this worker's end.
        tables: all tables of the job.
    """

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self._client = client
        self._tables = tuple(tables)
        self._servers = client.roles.servers
        self._clock = (-1, 0)
        """Generation, and pushes that this worker has made in it."""
        self._num_steps = 0
        self._turns = RowTurns(client, tables)
        facts = client.control.facts
        self._cut = first_cut([facts[server].bytes_per_s for server in sorted(facts)] or [1.0])
        self._better: RowPartition | None = None
        """That the workers shall meet for."""
        counts = len(self._servers) > 1 and client.rank == client.roles.workers[0]
        self._watch = RowLoadMonitor(client.config.routing, len(self._servers)) if counts else None
        self._num_asked = 0
        self._asked: dict[int, _Asked] = {}
        """By number of the request."""
        self._early: dict[int, Mapping[int, Ids]] = {}
        """By request: ids whose rows may change before they are needed."""
        self._renewed: dict[int, tuple[int, int]] = {}
        """By early request: this worker's clock when it asked for what has changed since."""
        client.control.on_bulk = self._on_bulk

    def begin(self) -> None:
        """Tell the servers who has which rows. One worker does, before anyone asks."""
        self._give(self._cut)

    def look_up(self, ids: Mapping[int, Ids], *, exact: bool = False) -> dict[int, Array]:
        """Rows of some tables, by their numbers, after all steps of this worker."""
        return self.take(self.ask(ids, exact=exact))

    def ask(self, ids: Mapping[int, Ids], *, early: bool = False, exact: bool = False) -> int:
        """Ask for rows; returns the number of the request.

        Args:
            ids: of some tables, by their numbers.
            early: they are needed after steps that are still to come; ids of each table rise.
            exact: as the servers have them, without the digits that a codec takes.
        """
        places = self._spread(ids)
        rows = {
            table: np.empty((own.size, self._tables[table].dim), np.float32) for table, own in ids.items() if own.size
        }
        number = self._number(_Asked(num_missing=len(self._servers), places=places, rows=rows, exact=exact))
        self._request(number, ids, places, early=early)
        if early:
            self._early[number] = ids
        return number

    def _renew(self, number: int, *, early: bool = False) -> None:
        """Ask for what has changed of an early request's rows: for the last time, unless it is still early."""
        if number not in self._renewed:
            self._asked[number].num_missing += len(self._servers)
            self._request(number, {}, self._spread({}), early=early, again=True)
            if not early:
                self._renewed[number] = self._clock

    def take(self, number: int) -> dict[int, Array]:
        """The rows of a request, by table, in the order of its ids, after all steps of this worker; waits for them."""
        if number in self._early:
            self._renew(number)
        ids, clock = self._early.pop(number, {}), self._renewed.pop(number, self._clock)
        found = self._wait(number)
        self._generation()
        return found if clock == self._clock else self.look_up(ids)

    def _request(
        self, number: int, ids: Mapping[int, Ids], places: _Places, *, early: bool = False, again: bool = False
    ) -> None:
        for rank, of_tables in zip(self._servers, places, strict=True):
            said = RowRequest(
                number=number,
                generation=self._generation(),
                group=self._client.group.index,
                clock=self._clock[1],
                counts=[own.size for own in of_tables],
                early=early,
                again=again,
                exact=self._asked[number].exact,
            )
            self._client.channel.bulk_parts(rank, pack_rows(said), self._encode_ids(ids, of_tables))

    def _number(self, asked: _Asked) -> int:
        """That of a new request."""
        self._num_asked += 1
        self._asked[self._num_asked] = asked
        return self._num_asked

    def _give(self, cut: RowPartition) -> None:
        """Let the servers give each other what is theirs by another cut; returns when all have it."""
        num_stored = self._watch.num_stored if self._watch is not None else 0
        num_bytes = 4 * num_stored * max(spec.dim for spec in self._tables)
        most_bytes = _MOVING_FRAC * self._client.config.tables.memory_bytes or _MOVING_BYTES
        for parts in np.array_split(np.arange(NUM_PARTS), min(1 + int(num_bytes / most_bytes), NUM_PARTS)):
            number = self._number(_Asked(num_missing=len(self._servers)))
            head = pack_rows(NewCut(number=number, ends=list(cut.ends), parts=parts.tolist()))
            for rank in self._servers:
                self._client.channel.bulk_parts(rank, head, [])
            self._wait(number)

    def _wait(self, number: int) -> dict[int, Array]:
        """The rows of a request, once all servers have answered."""
        asked = self._asked[number]
        self._client.control.wait("rows of embedding tables", until=lambda: not asked.num_missing)
        return self._asked.pop(number).rows

    def tell_wanted(self) -> list[RequestHandle]:
        """Begin to tell the group which rows are needed after its next step. Collective over it."""
        return self._turns.tell(self._early)

    def push(
        self,
        gradients: Mapping[int, tuple[Ids, Array]],
        *,
        share_frac: float,
        num_steps: int,
        options: Sequence[Mapping[str, float]],
        renews: bool = False,
    ) -> None:
        """This member's part of its group's step; all members push one, also without any row.

        Args:
            gradients: by table, ids and a row of gradients for each; the members' parts add up to the group's mean.
            share_frac: the group's part of a full global batch.
            num_steps: that the script made.
            options: numbers of the optimizer, by table.
            renews: no other step comes before what was asked for early is needed, so let that come first of all.
        """
        self._generation()
        self._num_steps += 1
        touched = [table in gradients for table in range(len(self._tables))]
        codecs = [codec_of_gradients(spec.codec) for spec in self._tables]
        num_members = len(self._client.group.workers)
        ids = {table: own for table, (own, _) in gradients.items()}
        cut = self._turns.cut(ids, self._early) if renews else None
        turns = cut or Turns(1, {}, self._early.keys() if renews else ())
        for turn in range(turns.num_wanted + (cut is not None)):
            places = self._spread(ids, {table: own == turn for table, own in turns.of_ids.items()})
            before, self._clock = self._clock, (self._clock[0], self._clock[1] + 1)
            for rank, of_tables in zip(self._servers, places, strict=True):
                said = RowGradients(
                    generation=self._clock[0],
                    group=self._client.group.index,
                    clock=self._clock[1],
                    num_members=num_members,
                    share_frac=share_frac,
                    counts=[own.size for own in of_tables],
                    touched=touched,
                    num_steps=num_steps,
                    options=[dict(each) for each in options],
                    goes_on=turn > 0,
                )
                self._send_rows(rank, said, given=gradients, places=of_tables, codecs=codecs)
            if turn == turns.num_wanted:  # with rows that the news are not about
                self._renewed |= {number: self._clock for number, clock in self._renewed.items() if clock == before}
            else:
                for number in self._early.keys() & turns.requests:
                    self._renew(number, early=turn + 1 < turns.num_wanted)
        if self._watch is not None and self._better is None:
            self._better, reason = self._watch.end_step(self._cut)
            if self._better is not None:
                self._client.control.send_to_coordinator(
                    AskMove(rank=self._client.rank, generation=self._clock[0], reason=reason)
                )

    def move(self) -> None:
        """Let rows go where the first worker wants them. Collective over the workers, whose steps all count."""
        if len(self._servers) == 1:
            return
        if self._better is not None:
            self._give(self._better)
        ends = np.array((self._better or self._cut).ends, np.float64)
        self._client.broadcast(ends)
        if self._better is not None and self._watch is not None:
            self._watch.begin()
        self._cut, self._better = RowPartition(ends.astype(int).tolist()), None

    def load(self, table: int, ids: Ids, values: Array) -> None:
        """Give rows values, while nobody asks; see ``settle``."""
        codecs = [Codec.NONE] * len(self._tables)
        for rank, of_tables in zip(self._servers, self._spread({table: ids}), strict=True):
            said = RowValues(counts=[own.size for own in of_tables])
            self._send_rows(rank, said, given={table: (ids, values)}, places=of_tables, codecs=codecs)

    def meet(self) -> None:
        """Wait until the servers have all that any worker gave them. Collective over the workers."""
        self.settle()
        self._client.meet("the other workers to give embedding tables their rows")

    def settle(self) -> None:
        """Wait until all steps of this worker's group count."""
        self.look_up({})

    def _generation(self) -> int:
        """That of the grouping in force; its steps are counted anew."""
        generation = self._client.grouping.generation
        if generation != self._clock[0]:
            self._clock = generation, 0
        return generation

    def _spread(self, ids: Mapping[int, Ids], only: Mapping[int, npt.NDArray[np.bool_]] | None = None) -> _Places:
        """Places of the ids whose rows each server has: of all, or only of some."""
        none, num_servers = np.empty(0, np.intp), len(self._servers)
        found = [[none] * len(self._tables) for _ in self._servers]
        for table, wanted in ids.items():
            owners = self._cut.owners(wanted) if num_servers > 1 else np.zeros(wanted.size, np.uint8)
            for server in range(num_servers):
                is_own = owners == server
                found[server][table] = np.flatnonzero(is_own & only[table] if only else is_own)
        return found

    def _encode_ids(self, ids: Mapping[int, Ids], places: Sequence[npt.NDArray[np.intp]]) -> list[Bytes]:
        return [encode_ids(_some(ids[table], places[table]), self._tables[table].num_rows) for table in sorted(ids)]

    def _send_rows(
        self,
        rank: int,
        said: RowGradients | RowValues,
        *,
        given: Mapping[int, tuple[Ids, Array]],
        places: Sequence[npt.NDArray[np.intp]],
        codecs: Sequence[Codec],
    ) -> None:
        """Send a server the ids and rows at some places, by table; rows without a codec are copied once."""
        ids = self._encode_ids({table: own for table, (own, _) in given.items()}, places)
        sizes = {table: rows_bytes(codecs[table], places[table].size, self._tables[table].dim) for table in given}
        at = sum(own.size for own in ids)
        body, then = self._client.channel.borrow(rank, at + sum(sizes.values()))
        if ids:
            np.concatenate(ids, out=body[:at])
        for table, size in sorted(sizes.items()):
            rows, own, dim, part = given[table][1], places[table], self._tables[table].dim, body[at : at + size]
            if codecs[table] is Codec.NONE and own.size < len(rows):  # without "clip" numpy would go by way of a copy
                rows.take(own, axis=0, out=part.view(np.float32).reshape(-1, dim), mode="clip")
            else:
                part[:] = encode_rows(codecs[table], _some(rows, own).ravel(), dim)
            at += size
        self._client.channel.bulk(rank, pack_rows(said), body, then=then)

    def _on_bulk(self, bulk: BulkMessage) -> None:
        """A server's answer; that with what has changed comes after the first."""
        answer: RowResponse = unpack_rows(bulk.head)
        asked, server = self._asked[answer.number], self._servers.index(bulk.source)
        at = 4 * sum(answer.changed)
        changed = bulk.body[:at].view(np.uint32)
        for table in sorted(asked.rows):
            spec, own = self._tables[table], asked.places[server][table]
            if answer.changed:
                own, changed = own.take(changed[: answer.changed[table]]), changed[answer.changed[table] :]
            codec = Codec.NONE if asked.exact else spec.codec
            end = at + rows_bytes(codec, own.size, spec.dim)
            _put(asked.rows[table], own, decode_rows(codec, bulk.body[at:end], own.size, spec.dim))
            at = end
        asked.num_missing -= 1
        if self._watch is not None and answer.num_rows:
            self._watch.hear(server, answer)
        bulk.release()


def _put(rows: Array, places: npt.NDArray[np.intp], flat: Array) -> None:
    """Write those at some places, which rise; a row as one element, which is three times as fast."""
    if places.size == len(rows):
        rows.reshape(-1)[:] = flat
    else:
        whole = f"V{rows[0].nbytes}"
        rows.view(whole).put(places, flat.view(whole))


def _some(rows: Array, places: npt.NDArray[np.intp]) -> Array:
    """Those at some places, which rise."""
    return rows if places.size == len(rows) else rows.take(places, axis=0)
