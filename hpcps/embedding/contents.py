"""Reads and writes whole tables from a worker: initial rows, ``state_dict`` and ``load_state_dict``."""

from __future__ import annotations

import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.core.units import format_bytes
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.modules import ANY_ID
from hpcps.embedding.specs import TrainedTable
from hpcps.embedding.state import TableState
from hpcps.embedding.weight import CHUNK_ROWS, concat_chunks, iter_chunks
from hpcps.protocol.table_spec import TableSpec
from hpcps.torch.gradient.hooks import StepHooks
from hpcps.torch.step.steps import Steps
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["TableContents"]

logger = logging.getLogger(__name__)


class TableContents(StepHooks, ABC):
    """The part of `Tables` that no step uses; that class documents the arguments."""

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

    def read_all(self, table: int) -> torch.Tensor | None:
        """Return all rows for a module's ``state_dict``; or None, with a warning, if that is not possible."""
        spec = self._tables[table].spec
        if self._is_excluded:
            return None
        if why := self._why_no_matrix(spec):
            self.warn(f"the state of the model lacks the rows of table {spec.name!r}: {why}")
            return None
        pieces = (
            self._rows.look_up({table: np.arange(begin, min(begin + CHUNK_ROWS, spec.num_rows))}, exact=True)[table]
            for begin in range(0, spec.num_rows, CHUNK_ROWS)
        )
        self._metrics.pause()
        matrix = concat_chunks(pieces, (spec.num_rows, spec.dim))
        self._metrics.resume()
        return matrix

    def write_all(self, table: int, module: TableState, matrix: torch.Tensor) -> None:
        """Replace all rows with the first worker's matrix. Collective over the workers."""
        name = self._tables[table].spec.name
        if not matrix.numel() or module is not self._tables[table].module:
            why = "a copy of a model has none of its own" if matrix.numel() else "the loaded state lacks them"
            self.warn(f"the rows of table {name!r} stay as they are: {why}")
            return
        self._loop.before_collective(f"loads the rows of table {name!r}")
        self._loop.client.end_of_data()
        self._metrics.pause()
        self._drop_prefetched()
        self._rows.barrier()
        if self._loop.worker.worker_index == 0:
            self._write(table, matrix)
            if not self._steps.num_gradients:  # a further optimizer would reset the servers
                module.initialize_from(matrix)
        self._rows.barrier()
        self._rows.invalidate()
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

    def _write(self, table: int, matrix: Any) -> None:
        for index, piece in enumerate(iter_chunks(matrix)):
            self._rows.load(table, index * CHUNK_ROWS + np.arange(len(piece)), piece)
            self._rows.flush()

    def _why_no_matrix(self, spec: TableSpec) -> str:
        if self.is_over:
            return "the job is over, and its servers have shut down; call state_dict() inside 'with hpcps.init()'"
        num_bytes = 4 * spec.num_rows * spec.dim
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
