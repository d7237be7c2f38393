"""A server's rows of embedding tables: looked up for whoever asks, stepped with what the workers push."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcps import kernels
from hpcps.checkpoint.reader import Saved
from hpcps.comm.channel import Array, BulkMessage, Bytes, Channel
from hpcps.compression.spec import Codec
from hpcps.core.emulation import EmulatedDevice, Pace
from hpcps.embedding.admission import Admission, visits_spec
from hpcps.embedding.partition import RowPartition, first_cut
from hpcps.embedding.protocol import (
    NewCut,
    RowGradients,
    RowProtocol,
    RowRequest,
    RowResponse,
    RowValues,
    pack_rows,
    unpack_rows,
)
from hpcps.embedding.row_codec import (
    codec_of_gradients,
    decode_ids,
    decode_rows,
    encode_ids,
    encode_rows,
    ids_bytes,
    rows_bytes,
)
from hpcps.embedding.snapshot import RowSnapshot
from hpcps.embedding.table_spec import TableSpec
from hpcps.errors import ProtocolError

__all__ = ["Rows"]

_NUMBERS = {
    "sgd": ("lr",),
    "adagrad": ("lr", "lr_decay", "eps", "initial_accumulator_value"),
    "sparse_adam": ("lr", "beta1", "beta2", "eps"),
}
"""Numbers of the optimizer that a rule takes."""
_NUM_STATES = {"sgd": 0, "adagrad": 1, "sparse_adam": 2}
"""What it remembers of each number of a row."""
_PIECE_ROWS = 1 << 16
"""That are read from a file at a time: a table may be larger than memory."""
_SAVED = ("ids", "values", "state", "steps", "seed", "scale")


@dataclass(frozen=True, slots=True)
class _Came:
    """What a rank says of rows: their ids by table, and what it has of them."""

    bulk: BulkMessage
    said: Any
    ids: list[Array]
    payloads: list[Bytes]


class _Early:
    """An early request, and what has changed since it was answered.

    Args:
        ids: by table; they rise.
    """

    def __init__(self, ids: list[Array]) -> None:
        self.ids = ids
        self._changed = [np.zeros(own.size, bool) for own in ids]

    def note(self, touched: list[Array]) -> None:
        """A step changed these rows, by table."""
        for own, changed, some in zip(self.ids, self._changed, touched, strict=True):
            places = np.empty_like(some)
            kernels.find_ids(own, some, places)
            changed[places.compress(places >= 0)] = True

    def places(self) -> list[Array]:
        """Where the changed ones stand, by table."""
        return [np.flatnonzero(changed) for changed in self._changed]


class Rows:
    """The rows of one server.

    Args:
        channel: the server's channel.
        server: index of this server.
        tables: all tables of the job.
        memory: that rows share; None: it has no bound.
        folder: on the disk that has what is beyond it.
        device: an emulated one, whose unit of work is a byte; None: the real one.
        clock: seconds, rising.
    """

    def __init__(
        self,
        channel: Channel,
        server: int,
        tables: Sequence[TableSpec],
        *,
        memory: kernels.RowMemory | None = None,
        folder: str = "",
        device: EmulatedDevice | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._channel = channel
        self._server = server
        watched = tables if any(spec.comes_and_goes for spec in tables) else ()
        self._specs = [*tables, *map(visits_spec, watched)]
        """Tables of the job, and then one for each that says when its ids were there."""
        self._memory, self._folder = memory, folder
        self._tables = [_make(spec, memory) for spec in self._specs]
        self._num_steps = [0] * len(self._specs)
        self._protocol = RowProtocol()
        self._early: dict[tuple[int, int], _Early] = {}
        """By worker and number of the request."""
        self._read: list[dict[str, Array]] = []
        self._cut = first_cut([1.0] * len(channel.servers))
        self._asked_cut: tuple[int, int] | None = None
        """Worker and number of the request for a cut that other servers still have rows for."""
        self._num_givers = 0
        """Servers whose rows for the newest cut are here."""
        self._device, self._pace, self._clock = device, Pace(clock=clock), clock
        self._busy_s, self._num_rows = 0.0, 0

    def take(self, bulk: BulkMessage) -> None:
        """A worker wants rows, or has gradients or first values of some; or another server gives rows away."""
        began_s, num_bytes = self._clock(), bulk.body.size
        said = unpack_rows(bulk.head)
        if isinstance(said, NewCut):
            self._asked_cut = bulk.source, said.number
            self._give(RowPartition(said.ends), said.parts)
            bulk.release()
        else:
            self._take(said, bulk)
        if self._asked_cut is not None and self._num_givers == len(self._channel.servers) - 1:
            (worker, number), self._asked_cut, self._num_givers = self._asked_cut, None, 0
            self._send(worker, RowResponse(number=number, changed=[]), [])
        if self._device is not None:
            self._pace.fill(began_s, self._device.seconds(max(self._num_steps), num_bytes))
        self._busy_s += self._clock() - began_s

    def _take(self, said: Any, bulk: BulkMessage) -> None:
        try:
            came = self._open(said, bulk)
        except ValueError as error:
            raise ProtocolError(
                f"cannot take what rank {bulk.source} says of embedding tables: {error}; run the same hpcps on every"
                " rank",
                rank=self._channel.rank,
                op="rows",
            ) from error
        if isinstance(said, RowValues):
            self._load(came)
        elif isinstance(said, RowRequest):
            self._protocol.on_request(said, came)
        else:
            for parts in self._protocol.on_gradients(said, bulk.source, came):
                self._step(parts)
        for request in self._protocol.take_ready():
            self._answer(request)

    def _open(self, said: Any, bulk: BulkMessage) -> _Came:
        """Cut up a body: every length is checked before."""
        counts: list[int] = said.counts + [0] * (len(self._specs) - len(said.counts))
        sizes = [_size(said, spec, count) for spec, count in zip(self._specs, counts, strict=True)]
        sizes = [ids_bytes(count, spec.num_rows) for spec, count in zip(self._specs, counts, strict=True)] + sizes
        if min(counts, default=0) < 0 or bulk.body.size != sum(sizes):
            raise ValueError(f"got {bulk.body.size} bytes for {counts} ids, need {sum(sizes)}")
        parts = np.split(bulk.body, np.cumsum(sizes)[:-1])
        ids = [decode_ids(part, spec.num_rows) for part, spec in zip(parts, self._specs, strict=False)]
        return _Came(bulk, said, ids, parts[len(ids) :])

    def _step(self, parts: Sequence[_Came]) -> None:
        """All parts of a group's step are here."""
        said: RowGradients = max((part.said for part in parts), key=lambda said: said.num_steps)
        touched = [list(part.ids) for part in parts]
        for index, has_some in enumerate(zip(*(part.said.touched for part in parts), strict=True)):
            table, spec = self._tables[index], self._specs[index]
            if not any(has_some):
                continue
            self._num_steps[index] += not said.goes_on
            numbers = {name: said.options[index][name] for name in _NUMBERS[spec.rule]}
            factor = said.share_frac
            if spec.rule != "sgd":  # the size of its steps does not follow that of the gradient
                numbers |= {"lr": factor * numbers["lr"], "step": self._num_steps[index]}
                factor = 1.0
            ids = [part.ids[index] for part in parts]
            codec = codec_of_gradients(spec.codec)
            payloads = zip((part.payloads[index] for part in parts), ids, strict=True)
            gradients = [decode_rows(codec, payload, own.size, spec.dim) for payload, own in payloads]
            if spec.comes_and_goes:
                visits = Admission(spec, self._tables[index + len(said.touched)], self._num_steps[index])
                ids, gradients = visits.admit(ids, gradients)
                touched[0][index] = np.concatenate([touched[0][index], visits.forget(table)])
            table.step(ids, gradients, factor, numbers)
            self._num_rows += sum(own.size for own in ids)
        for part, of_tables in zip(parts, touched, strict=True):
            for early in self._early.values():
                early.note(of_tables)
            part.bulk.release()

    def _load(self, came: _Came) -> None:
        for table, spec, ids, payload in zip(self._tables, self._specs, came.ids, came.payloads, strict=True):
            values, state = np.split(payload.view(np.float32), [ids.size * spec.dim])
            if came.said.moved:
                table.restore(ids, values, state)
            else:
                table.write(ids, values, spec.first_state)
        self._num_givers += came.said.moved
        came.bulk.release()

    def _give(self, cut: RowPartition, parts: Sequence[int]) -> None:
        """Give the other servers what is theirs by another cut, of some parts of each table."""
        self._cut = cut
        all_ids = [np.concatenate([table.touched(part) for part in parts]) for table in self._tables]
        owners = [cut.owners(ids) for ids in all_ids]
        for server, rank in enumerate(self._channel.servers):
            if server == self._server:
                continue
            leaving = [ids[own == server] for ids, own in zip(all_ids, owners, strict=True)]
            sent = [encode_ids(ids, spec.num_rows) for ids, spec in zip(leaving, self._specs, strict=True)]
            for table, spec, ids in zip(self._tables, self._specs, leaving, strict=True):
                sent += _read(table, spec, ids)
                table.forget(ids)
            self._send(rank, RowValues(counts=[ids.size for ids in leaving], moved=True), sent)

    def close(self) -> None:
        """The job is over: give back what lies in the workers' memory."""
        for came in self._protocol.waiting():
            came.bulk.release()

    # --- checkpoints -------------------------------------------------------------------------------

    def copy(self) -> RowSnapshot:
        """Begin a copy of all rows that have changed, and of how often tables were stepped.

        Raises:
            OSError: there is no room for it.
        """
        about = {}
        for index, spec in enumerate(self._specs):
            about[f"tables/{index}/steps"] = np.array([self._num_steps[index]])
            about[f"tables/{index}/seed"] = np.array([spec.seed])
            about[f"tables/{index}/scale"] = np.array([spec.scale])
        sizes = [(spec.dim, spec.dim * _NUM_STATES[spec.rule]) for spec in self._specs]
        tables = [(table, *widths) for table, widths in zip(self._tables, sizes, strict=True)]
        return RowSnapshot(tables, about, self._folder)

    def read(self, saved: Saved) -> None:
        """Read this server's rows from a checkpoint, of however many servers.

        Raises:
            StorageError: a file is damaged.
        """
        self._read = saved.tables() if self._tables else []

    def resume_from(self) -> None:
        """Go on from what was read."""
        of_servers, self._read = self._read, []
        for index, spec in enumerate(self._specs if of_servers else ()):
            if f"{index}/seed" not in of_servers[0]:
                break  # nobody noted when ids were there
            seed, scale = (of_servers[0][f"{index}/{word}"][0] for word in ("seed", "scale"))
            self._specs[index] = dataclasses.replace(spec, seed=int(seed), scale=float(scale))
            table = self._tables[index] = _make(self._specs[index], self._memory)
            for arrays in of_servers:
                ids, values, state, steps, *_ = (arrays[f"{index}/{name}"] for name in _SAVED)
                own = np.flatnonzero(self._cut.owners(ids) == self._server)
                for some in np.array_split(own, own.size // _PIECE_ROWS + 1):
                    table.restore(ids[some], _rows(values, ids.size, some), _rows(state, ids.size, some))
                self._num_steps[index] = int(steps[0])

    # --- inside ------------------------------------------------------------------------------------

    def _answer(self, request: _Came) -> None:
        said: RowRequest = request.said
        ids, places = request.ids, [np.empty(0, np.int64)]
        if said.again:
            early = self._early.pop((request.bulk.source, said.number))
            places = early.places()
            ids = [own[there] for own, there in zip(early.ids, places, strict=True)]
        if said.early:
            self._early[request.bulk.source, said.number] = _Early(early.ids if said.again else ids)
        wanted = [
            (table, own, spec.dim, Codec.NONE if said.exact else spec.codec)
            for table, own, spec in zip(self._tables, ids, self._specs, strict=True)
        ]
        sizes = [4 * some.size for some in places] + [rows_bytes(codec, own.size, dim) for _, own, dim, codec in wanted]
        body, then = self._channel.borrow(request.bulk.source, sum(sizes))
        parts = iter(np.split(body, np.cumsum(sizes)[:-1]))
        for some, part in zip(places, parts, strict=False):
            part.view(np.uint32)[:] = some
        for (table, own, dim, codec), part in zip(wanted, parts, strict=True):
            rows = part.view(np.float32) if codec is Codec.NONE else np.empty(own.size * dim, np.float32)
            table.look_up(own, rows)
            if codec is not Codec.NONE:
                part[:] = encode_rows(codec, rows, dim)
        self._num_rows += sum(own.size for own in ids)
        request.bulk.release()
        answer = RowResponse(
            number=said.number,
            changed=[own.size for own in ids[: len(said.counts)]] if said.again else [],
            busy_s=self._busy_s,
            num_rows=self._num_rows,
            num_stored=sum(table.num_touched for table in self._tables),
        )
        self._channel.bulk(request.bulk.source, pack_rows(answer), body, then=then)

    def _send(self, rank: int, said: RowResponse | RowValues, arrays: Sequence[Array]) -> None:
        self._channel.bulk_parts(rank, pack_rows(said), arrays)


def _size(said: RowRequest | RowGradients | RowValues, spec: TableSpec, count: int) -> int:
    """Bytes that come for so many ids of a table, besides them."""
    if isinstance(said, RowRequest):
        return 0
    if isinstance(said, RowGradients):
        return rows_bytes(codec_of_gradients(spec.codec), count, spec.dim)
    return 4 * count * spec.dim * (1 + said.moved * _NUM_STATES[spec.rule])


def _read(table: kernels.RowTable, spec: TableSpec, ids: Array) -> tuple[Array, Array]:
    """Values of stored rows, and what the optimizer remembers of them."""
    values = np.empty(ids.size * spec.dim, np.float32)
    state = np.empty(_NUM_STATES[spec.rule] * values.size, np.float32)
    table.read(ids, values, state)
    return values, state


def _make(spec: TableSpec, memory: kernels.RowMemory | None) -> kernels.RowTable:
    return kernels.RowTable(spec.num_rows, spec.dim, seed=spec.seed, scale=spec.scale, rule=spec.rule, memory=memory)


def _rows(flat: Array, num_rows: int, some: Array) -> Array:
    """Some rows of a flat matrix, flat."""
    rows: Array = flat.reshape(num_rows, -1)[some].reshape(-1) if flat.size else flat
    return rows
