"""Reads and writes whole tables from a worker: initial rows, ``state_dict`` and ``load_state_dict``."""

from __future__ import annotations

import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.checkpoint.keyed_rows import KeyedRows
from hpcps.comm.channel import Array
from hpcps.core.units import MiB, format_bytes
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.modules import ANY_ID
from hpcps.embedding.protocol import BeginTableLoad, EndTableLoad, TableLoadAck
from hpcps.embedding.specs import TrainedTable
from hpcps.embedding.state import TableState
from hpcps.embedding.weight import CHUNK_ROWS, concat_chunks, iter_chunks
from hpcps.protocol.table_spec import TableSpec
from hpcps.torch.gradient.hooks import StepHooks
from hpcps.torch.step.steps import Steps
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["TableContents"]

logger = logging.getLogger(__name__)

_LOGGED_READ_BYTES = 256 * MiB


class TableContents(StepHooks, ABC):
    """The part of `Tables` that handles whole tables."""

    def __init__(self, tables: Sequence[TrainedTable], steps: Steps, loop: TrainingLoop) -> None:
        frozen = [number for number, table in enumerate(tables) if not table.is_trained]
        self._tables = tuple(tables)
        self._rows = CachedRows(loop.client, [table.spec for table in tables], frozen)
        self._steps = steps
        self._loop = loop
        self._metrics = loop.metrics
        self.is_over = False
        self._is_excluded = False
        self._warned: set[str] = set()
        self._with_first_values = [table.module for table in tables]

    def load(self) -> None:
        """Send the first worker's initial rows to the servers. Collective over the workers."""
        if not self._tables:
            return
        is_first = self._loop.worker.worker_index == 0
        if is_first:
            self._rows.send_partition()
        for number, table in enumerate(self._tables if is_first else ()):
            given = table.module.first_values
            padding = table.module.padding_idx
            if given is not None:
                self._write(number, given)
            elif padding is not None:
                self._rows.load(number, np.array([padding]), np.zeros((1, table.spec.dim), np.float32))
        self._rows.barrier()
        for table in self._tables if not is_first else ():
            table.module.first_values = None

    def check_step(self, optimizer_index: int) -> None:
        """Free the initial rows at the first gradient, after which no further optimizer resets the servers."""
        while self._with_first_values and self._steps.num_gradients:
            self._with_first_values.pop().release_first_values()

    def placeholders(self) -> list[torch.Tensor]:
        """Return the weight of each table."""
        return [table.module.weight for table in self._tables]

    def before_load(self) -> None:
        """Wait until no worker uses rows, and forget those that this one has. Collective over the workers."""
        if self._tables:
            self._drop_prefetched()
            self._rows.barrier()
            self._rows.invalidate()

    def seeded(self) -> list[bool]:
        """Return for each table whether evaluation gives seeded values to ids without a row, and not zeros."""
        return [table.spec.num_rows != ANY_ID or not table.module._has_moved for table in self._tables]

    def note_loaded(self, table: int, *, is_seeded: bool) -> None:
        """Record that the servers have read a table's rows from a file."""
        own = self._tables[table]
        own.module._has_moved = own.is_trained or own.spec.num_rows != ANY_ID or not is_seeded

    def read_all(self, table: int) -> torch.Tensor | None:
        """Return all rows for a module's ``state_dict``; or None, with a warning, if that is not possible."""
        spec = self._tables[table].spec
        if self._is_excluded:
            return None
        num_bytes = 4 * spec.num_rows * spec.dim
        if why := self._why_no_matrix(spec, num_bytes):
            self.warn(f"the state of the model lacks the rows of table {spec.name!r}: {why}")
            return None
        if num_bytes > _LOGGED_READ_BYTES:
            logger.info("reading all %s of table %r from the servers into TMPDIR", format_bytes(num_bytes), spec.name)
        pieces = (
            self._rows.look_up({table: np.arange(begin, min(begin + CHUNK_ROWS, spec.num_rows))}, exact=True)[table]
            for begin in range(0, spec.num_rows, CHUNK_ROWS)
        )
        self._metrics.pause()
        matrix = concat_chunks(pieces, (spec.num_rows, spec.dim))
        self._metrics.resume()
        return matrix

    def write_all(self, table: int, module: TableState, rows: torch.Tensor | KeyedRows | None) -> None:
        """Replace all rows with the first worker's; None only warns. Collective over the workers."""
        name = self._tables[table].spec.name
        if rows is None or module is not self._tables[table].module:
            why = "a copy of a model has no rows of its own" if rows is not None else "the loaded state lacks them"
            self.warn(f"the rows of table {name!r} stay as they are: {why}")
            return
        self._loop.before_collective(f"loads the rows of table {name!r}")
        self._loop.client.end_of_data()
        self._metrics.pause()
        self.before_load()
        self.note_loaded(table, is_seeded=isinstance(rows, KeyedRows) and rows.initial is not None)
        if self._loop.worker.worker_index == 0:
            self._write(table, rows)
            if not self._steps.num_gradients:  # a further optimizer would reset the servers
                module.keep_rows(rows)
        self._rows.barrier()
        self._metrics.resume()

    @contextlib.contextmanager
    def excluded(self) -> Iterator[None]:
        """Omit the rows from the ``state_dict`` of modules: the servers add them to a checkpoint."""
        self._is_excluded = True
        try:
            yield
        finally:
            self._is_excluded = False

    def warn(self, text: str) -> None:
        """Log a warning once."""
        if text not in self._warned and not self._is_excluded:
            self._warned.add(text)
            logger.warning("%s", text)

    def _write(self, table: int, given: Any) -> None:
        if not isinstance(given, KeyedRows):
            pieces = enumerate(iter_chunks(given))
            self._send(table, ((index * CHUNK_ROWS + np.arange(len(piece)), piece) for index, piece in pieces))
            return
        rank = self._loop.client.rank
        seed, scale = given.initial or ("", 0.0)
        self._tell_servers(BeginTableLoad(rank=rank, table=table, seed=str(seed), scale=scale))
        self._send(table, given.chunks(CHUNK_ROWS))
        self._tell_servers(EndTableLoad(rank=rank, table=table))

    def _send(self, table: int, chunks: Iterable[tuple[Array, Array]]) -> None:
        """Send each chunk while the servers store the previous one, and wait until they have all."""
        pending = self._rows.request({})
        for ids, rows in chunks:
            self._rows.load(table, ids, rows)
            self._rows.wait(pending)
            pending = self._rows.request({})
        self._rows.wait(pending)

    def _tell_servers(self, message: BeginTableLoad | EndTableLoad) -> None:
        client = self._loop.client
        acks: list[TableLoadAck] = []
        client.control.register(TableLoadAck, acks.append)
        client.control.send_to_servers(message)
        client.control.wait("the servers to load a table", until=lambda: len(acks) == len(client.roles.servers))

    def _why_no_matrix(self, spec: TableSpec, num_bytes: int) -> str:
        if self.is_over:
            return "the job is over, and its servers have shut down; call state_dict() inside 'with hpcps.init()'"
        max_bytes = self._loop.config.tables.state_dict_bytes
        remedy = "save the job with --checkpoint-dir, and get the rows from hpcps ckpt export"
        if spec.num_rows == ANY_ID:
            return f"it takes any id; {remedy}"
        if spec.expire_after:
            return f"they expire; {remedy}"
        sizes = f"they have {format_bytes(num_bytes)}, tables.state_dict_bytes is {format_bytes(max_bytes)}"
        return f"{sizes}; raise that, or {remedy}" if num_bytes > max_bytes else ""

    @abstractmethod
    def _drop_prefetched(self) -> None:
        """Forget all rows that were requested in advance."""
