"""Reads and writes whole tables from a worker: initial rows, and the ``state_dict`` of models and optimizers."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.checkpoint.keyed_rows import KeyedRows, copy_rows, gather_rows, row_chunks
from hpcps.checkpoint.sorted_rows import Patch, concatenate
from hpcps.comm.channel import Array
from hpcps.core.units import MiB, format_bytes
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.lookups import Lookups
from hpcps.embedding.optimizers import state_dim
from hpcps.embedding.specs import TrainedTable
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.step.steps import Steps
from hpcps.errors import ConfigError, DataError
from hpcps.kernels import checksum
from hpcps.protocol.table_spec import ANY_ID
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
        self._is_first = loop.worker.worker_index == 0
        loop.join_loads = self.join_loads
        self.loaded: dict[int, int] = {}
        """By table, the digest of the rows that this worker has sent to the servers since the last step."""
        self._held: dict[int, bool] = {}
        """The tables that `put_back` restores, each with its ``_has_moved``."""
        self.is_over = False
        self.is_excluded = False
        self.max_matrix_bytes = loop.config.tables.state_dict_bytes
        modules = [table.module for table in tables]
        self._with_first_values = modules.copy()
        self.lookups = Lookups(self._rows, modules, loop.metrics, advises=self._is_first)

    def load(self) -> None:
        """Send the first worker's initial rows to the servers. Collective over the workers."""
        if self._tables and self._is_first:
            self._rows.send_partition()
        for number, table in enumerate(self._tables):
            if not self._is_first:
                table.module.first_values = None
            elif table.module.first_values is not None:
                self._write(number, table.module.first_values)
            elif (padding := table.module.padding_idx) is not None:
                self._rows.write("write", number, [(np.array([padding]), np.zeros((1, table.spec.dim), np.float32))])
            if table.module.first_state is not None:
                self._write_state(number, table.module.first_state)
        self.before_load()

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
            self.lookups.cancel()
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
        self.check_open(table)
        self._loop.metrics.pause()
        responses, pieces, _ = zip(*self._rows.read_stored(table), strict=True)
        ids, initial = np.sort(np.concatenate(pieces)), responses[0].initial
        if (num_bytes := 4 * ids.size * spec.dim) > _LOGGED_READ_BYTES:
            logger.info("reading all %s of table %r from the servers into TMPDIR", format_bytes(num_bytes), spec.name)
        rows = gather_rows(lambda some: self._rows.look_up({table: some}, exact=True)[table], ids, spec.dim)
        self._loop.metrics.resume()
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
        with self._loading(table, is_seeded=isinstance(rows, KeyedRows) and rows.initial is not None) as keeps:
            if self._is_first:
                self._write(table, rows)
            if keeps:
                self._tables[table].module.first_values = copy_rows(rows)

    def add_optimizer_state(self, optimizer_index: int, state_dict: dict[str, Any]) -> None:
        """Add the step count of each table, its stored ids, and their state in the layout of its row optimizer."""
        for table, key in self._with_state(optimizer_index, state_dict).items():
            spec = self._tables[table].spec
            pieces = (Patch(ids, state) for _, ids, state in self._rows.read_stored(table, state_dim=state_dim(spec)))
            found = concatenate(pieces, state_dim(spec), None)
            step = self._rows.call("list", table=table)[0][0].num_steps
            entry = {"step": step, "row_ids": found.ids, f"row_{spec.rule}": found.rows}
            state_dict["state"][key] = {name: torch.as_tensor(each, device="cpu") for name, each in entry.items()}

    def take_optimizer_state(self, optimizer_index: int, state_dict: dict[str, Any]) -> Callable[[], None]:
        """Remove what `add_optimizer_state` has added, and return the collective function that loads it.

        Raises:
            ConfigError: the optimizer had made steps, but the state of a table is missing or has another form.
        """
        taken = {}
        given = state_dict.get("state", {})
        for table, key in self._with_state(optimizer_index, state_dict).items():
            spec = self._tables[table].spec
            entry = given.get(key, {})
            rows = entry.get(f"row_{spec.rule}")
            if rows is not None and rows.shape[1] == state_dim(spec):
                state_dict["state"] = {other: each for other, each in state_dict["state"].items() if other != key}
                taken[table] = int(entry["step"]), KeyedRows(entry["row_ids"].cpu(), rows)
            elif any(each.get("step") for each in given.values()):
                raise ConfigError(
                    f"cannot load optimizer state for table {spec.name!r}: it is not from the state_dict() of a"
                    " DistributedOptimizer with such a table; resume with --checkpoint-dir, or use a new optimizer"
                )
            else:
                taken[table] = 0, KeyedRows(torch.empty(0), torch.empty(0))
        return partial(self._load_states, taken)

    def put_back(self) -> None:
        """Undo the loads that a resumed script has repeated. Collective over the workers."""
        if self._held:
            self.before_load()
            if self._is_first:
                self._rows.call("put_back")
            for table, has_moved in self._held.items():
                self._tables[table].module._has_moved = has_moved
                self.loaded.pop(table, None)
            self._held = {}
            self._rows.barrier()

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

    def check_open(self, table: int) -> None:
        """Raise `ConfigError` if the servers have shut down."""
        if self.is_over:
            raise ConfigError(
                f"cannot read the rows of table {self._tables[table].spec.name!r}: the job is over, and they were too"
                " large to keep on this worker; use the model inside 'with hpcps.init()', or "
                + (f"export it: {self._loop.export_command}" if self._loop.export_command else "only if job.is_first")
            )

    def _of(self, optimizer_index: int) -> dict[int, TrainedTable]:
        return {number: table for number, table in enumerate(self._tables) if table.optimizer_index == optimizer_index}

    def _with_state(self, optimizer_index: int, state_dict: dict[str, Any]) -> dict[int, Any]:
        """An optimizer's tables whose rows have a state, each with its key in a ``state_dict``."""
        own = {at: each for at, each in self._of(optimizer_index).items() if state_dim(each.spec)}
        if self.is_excluded or not own:
            return {}
        if self.is_over:
            raise ConfigError(
                "cannot access the optimizer state of embedding tables: the job is over, and its servers have shut"
                " down; call optimizer.state_dict() inside 'with hpcps.init()'"
            )
        params = self._steps.models[optimizer_index].all_params
        keys = dict(zip(map(id, params), (key for each in state_dict["param_groups"] for key in each["params"])))  # noqa: B905
        return {at: keys.get(id(each.module.weight)) for at, each in own.items()}

    def _load_states(self, states: dict[int, tuple[int, KeyedRows]]) -> None:
        for table, state in states.items():
            with self._loading(table, is_seeded=self.seeded()[table]) as keeps:
                if self._is_first:
                    self._write_state(table, state)
                self._tables[table].module.first_state = state if keeps else None

    @contextlib.contextmanager
    def _loading(self, table: int, *, is_seeded: bool) -> Iterator[bool]:
        """Let the first worker change a table while no worker uses rows. Collective.

        Yields whether this worker must keep what it loads, because a further optimizer would reset the servers.
        """
        if self._begin_load(table, is_seeded=is_seeded) != table:
            raise DataError(
                f"cannot load table {self._tables[table].spec.name!r} at rank {self._loop.client.rank}: the first"
                " worker does not, and only its rows count; call load_state_dict on all workers"
            )
        self._loop.metrics.pause()
        if table in self._held and self._is_first:
            self._rows.call("hold", table=table)
        yield self._is_first and not (self._steps.num_gradients or self._held)
        self._rows.barrier()
        self._loop.metrics.resume()

    def _begin_load(self, table: int, *, is_seeded: bool = False) -> int:
        """Return the table that the first worker loads, or -1, once no worker uses rows. Collective."""
        self._loop.before_collective("loads the rows of a table, waits at a barrier or ends training")
        # The coordinator compares the waypoints first. Otherwise the gather could pair with another worker's job.sum.
        self._loop.client.barrier()
        table, seeded = map(int, self._loop.client.gather([table, is_seeded], "the first worker's load")[0])
        if table >= 0:
            self.before_load()
            if not all(hook.admits_edit() for hook in self._loop.hooks):
                self._held.setdefault(table, self._tables[table].module._has_moved)
            self.note_loaded(table, is_seeded=bool(seeded))
        return table

    def _write(self, table: int, given: Any) -> None:
        def chunks() -> Iterator[tuple[Array, Array]]:
            for ids, rows in row_chunks(given):
                self.loaded[table] = hash((self.loaded[table], checksum(rows.reshape(-1).view(np.uint8))))
                yield ids, rows

        self.loaded[table] = hash((table,))
        if isinstance(given, KeyedRows):
            self._rows.call("begin_load", table=table, initial=given.initial or given.training_initial)
        self._rows.write("write", table, chunks())
        if isinstance(given, KeyedRows):
            self._rows.call("end_load", table=table)

    def _write_state(self, table: int, state: tuple[int, KeyedRows]) -> None:
        self._rows.call("clear_state", table=table, num_steps=state[0])
        self._rows.write("write_state", table, row_chunks(state[1]))
