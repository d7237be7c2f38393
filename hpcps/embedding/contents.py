"""Reads and writes whole tables from a worker: initial rows, ``state_dict`` and ``load_state_dict``."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.checkpoint.keyed_rows import KeyedRows
from hpcps.comm.channel import Array
from hpcps.core.units import MiB, format_bytes
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.lookups import Lookups
from hpcps.embedding.modules import ANY_ID
from hpcps.embedding.protocol import BeginTableLoad, EndTableLoad, TableLoadAck
from hpcps.embedding.specs import TrainedTable
from hpcps.embedding.weight import CHUNK_ROWS, concat_chunks, iter_chunks, iter_ids
from hpcps.errors import ConfigError, DataError
from hpcps.kernels import checksum
from hpcps.torch.gradient.hooks import StepHooks
from hpcps.torch.step.steps import Steps
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["TableContents"]

logger = logging.getLogger(__name__)

_LOGGED_READ_BYTES = 256 * MiB


class TableContents(StepHooks):
    """The part of `Tables` that handles whole tables."""

    def __init__(self, tables: Sequence[TrainedTable], steps: Steps, loop: TrainingLoop) -> None:
        frozen = [number for number, table in enumerate(tables) if not table.is_trained]
        self._tables = tuple(tables)
        self._rows = CachedRows(loop.client, [table.spec for table in tables], frozen)
        self._steps = steps
        self._loop = loop
        self._metrics = loop.metrics
        loop.join_loads = self.join_loads
        self.loaded: dict[int, int] = {}
        """By table, the digest of the rows that this worker has sent to the servers since the last step."""
        self.is_over = False
        self.is_excluded = False
        self.max_matrix_bytes = loop.config.tables.state_dict_bytes
        modules = [table.module for table in tables]
        self._with_first_values = modules.copy()
        self._lookups = Lookups(self._rows, modules, loop.metrics, advises=loop.worker.worker_index == 0)

    def load(self) -> None:
        """Send the first worker's initial rows to the servers. Collective over the workers."""
        if not self._tables:
            return
        is_first = self._loop.worker.worker_index == 0
        if is_first:
            self._rows.send_partition()
        for number, table in enumerate(self._tables):
            if not is_first:
                table.module.first_values = None
            elif table.module.first_values is not None:
                self._write(number, table.module.first_values)
            elif (padding := table.module.padding_idx) is not None:
                self._rows.load(number, np.array([padding]), np.zeros((1, table.spec.dim), np.float32))
        self._rows.barrier()

    def check_step(self, optimizer_index: int) -> None:
        """Free the initial rows at the first gradient, after which no further optimizer resets the servers."""
        self.loaded.clear()
        while self._with_first_values and self._steps.num_gradients:
            self._with_first_values.pop().release_first_values()

    def placeholders(self) -> list[torch.Tensor]:
        """Return the weight of each table."""
        return [table.module.weight for table in self._tables]

    def before_load(self) -> None:
        """Wait until no worker uses rows, and forget those that this one has. Collective over the workers."""
        if self._tables:
            self._lookups.cancel()
            self._rows.barrier()
            self._rows.invalidate()

    def seeded(self) -> list[bool]:
        """Return for each table whether evaluation gives seeded values to ids without a row, and not zeros."""
        return [table.spec.num_rows != ANY_ID or not table.module._has_moved for table in self._tables]

    def note_loaded(self, table: int, *, is_seeded: bool) -> None:
        """Record that the servers have read a table's rows from a file."""
        own = self._tables[table]
        own.module._has_moved = own.is_trained or own.spec.num_rows != ANY_ID or not is_seeded

    def read_all(self, table: int) -> KeyedRows:
        """Return a copy of the stored rows. Not collective.

        Raises:
            ConfigError: the servers have shut down, and `before_close` has not kept the rows.
        """
        own = self._tables[table]
        spec = own.spec
        self._check_open(table)
        self._metrics.pause()
        ids, initial = self._rows.list_stored(table)
        if (num_bytes := 4 * ids.size * spec.dim) > _LOGGED_READ_BYTES:
            logger.info("reading all %s of table %r from the servers into TMPDIR", format_bytes(num_bytes), spec.name)
        pieces = (self._rows.look_up({table: some}, exact=True)[table] for some in iter_ids(ids))
        rows = concat_chunks(pieces, (ids.size, spec.dim))
        self._metrics.resume()
        if self.seeded()[table]:
            return KeyedRows(torch.from_numpy(ids), rows, initial)
        return KeyedRows(torch.from_numpy(ids), rows, training_initial=initial if own.is_trained else None)

    def before_close(self) -> None:
        """Give the tables their rows, so that the script can save and use its model after the job.

        The first worker reads at most ``tables.state_dict_bytes``, and so do all others together. Trained rows that
        no checkpoint has would be lost, so the first worker reads all of those.
        """
        num_bytes = sum(4 * each.spec.dim * self._rows.count_stored(at) for at, each in enumerate(self._tables))
        worker = self._loop.worker
        fits = num_bytes * (worker.num_workers - 1 if worker.worker_index else 1) <= self.max_matrix_bytes
        if not fits and (worker.worker_index or self._loop.export_command or not self._steps.num_steps):
            return
        try:
            for number, table in enumerate(self._tables):
                table.module.hold_rows(self.read_all(number))
        except OSError as error:  # most scripts never use them, so the job has not failed
            logger.warning("the embedding tables lose their rows with the job: cannot write to TMPDIR: %s", error)

    def write_all(self, table: int, rows: torch.Tensor | KeyedRows) -> None:
        """Replace all rows with the first worker's, which the servers have on return.

        Collective over the workers; the others may be in `join_loads`.

        Raises:
            DataError: the first worker does not load this table.
        """
        if not all(hook.admits_edit() for hook in self._loop.hooks):
            return
        if self._begin_load(table, is_seeded=isinstance(rows, KeyedRows) and rows.initial is not None) != table:
            raise DataError(
                f"cannot load table {self._tables[table].spec.name!r} at rank {self._loop.client.rank}: the first"
                " worker does not, and only its rows count; call load_state_dict on all workers"
            )
        self._metrics.pause()
        if self._loop.worker.worker_index == 0:
            self._write(table, rows)
            if not self._steps.num_gradients:  # a further optimizer would reset the servers
                self._tables[table].module.keep_rows(rows)
        self._rows.barrier()
        self._metrics.resume()

    def join_loads(self) -> None:
        """Take part in the loads that the first worker makes alone before it gets here. Collective over the workers."""
        while self._tables and self._begin_load(-1) >= 0:
            self._rows.barrier()

    @contextlib.contextmanager
    def excluded(self) -> Iterator[None]:
        """Omit the rows from the ``state_dict`` of modules: the servers add them to a checkpoint."""
        self.is_excluded = True
        try:
            yield
        finally:
            self.is_excluded = False

    def _check_open(self, table: int) -> None:
        if self.is_over:
            raise ConfigError(
                f"cannot read the rows of table {self._tables[table].spec.name!r}: the job is over, and they were too"
                " large to keep on this worker; use the model inside 'with hpcps.init()', or "
                + (f"export it: {self._loop.export_command}" if self._loop.export_command else "only if job.is_first")
            )

    def _begin_load(self, table: int, *, is_seeded: bool = False) -> int:
        """Return the table that the first worker loads, or -1, once no worker uses rows. Collective."""
        self._loop.before_collective("loads the rows of a table, waits at a barrier or ends training")
        # The coordinator compares the waypoints first. Otherwise the gather could pair with another worker's job.sum.
        self._loop.client.barrier()
        table, seeded = map(int, self._loop.client.gather([table, is_seeded], "the first worker's load")[0])
        if table >= 0:
            self.before_load()
            self.note_loaded(table, is_seeded=bool(seeded))
        return table

    def _write(self, table: int, given: Any) -> None:
        if not isinstance(given, KeyedRows):
            pieces = enumerate(iter_chunks(given))
            self._send(table, ((index * CHUNK_ROWS + np.arange(len(piece)), piece) for index, piece in pieces))
            return
        rank = self._loop.client.rank
        seed, scale = given.initial or given.training_initial or ("", 0.0)
        self._tell_servers(BeginTableLoad(rank=rank, table=table, seed=str(seed), scale=scale))
        self._send(table, given.chunks(CHUNK_ROWS))
        self._tell_servers(EndTableLoad(rank=rank, table=table))

    def _send(self, table: int, chunks: Iterable[tuple[Array, Array]]) -> None:
        """Send each chunk while the servers store the previous one, and wait until they have all."""
        pending = self._rows.request({})
        self.loaded[table] = hash((table,))
        for ids, rows in chunks:
            self._rows.load(table, ids, rows)
            self.loaded[table] = hash((self.loaded[table], checksum(rows.reshape(-1).view(np.uint8))))
            self._rows.wait(pending)
            pending = self._rows.request({})
        self._rows.wait(pending)

    def _tell_servers(self, message: BeginTableLoad | EndTableLoad) -> None:
        client = self._loop.client
        acks: list[TableLoadAck] = []
        client.control.register(TableLoadAck, acks.append)
        client.control.send_to_servers(message)
        client.control.wait("the servers to load a table", until=lambda: len(acks) == len(client.roles.servers))
