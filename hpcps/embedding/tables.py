"""The embedding tables of a job on one worker: rows for its forward passes, and their gradients for the servers."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps import kernels
from hpcps.core.units import format_bytes
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.client import Ids
from hpcps.embedding.modules import ANY_ID, ServerTable
from hpcps.embedding.specs import TrainedTable, check_settings
from hpcps.embedding.staging import RowStaging
from hpcps.embedding.table_spec import TableSpec
from hpcps.embedding.weight import PIECE_ROWS, join_pieces, pieces_of
from hpcps.errors import ConfigError
from hpcps.torch.gradients import GroupGradients
from hpcps.worker.client import Array
from hpcps.worker.step_metrics import RowUse
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Tables"]

logger = logging.getLogger(__name__)

_NO_IDS: Ids = np.empty(0, np.int64)


@dataclass(slots=True, eq=False)
class _Expected:
    """Rows that were asked for ahead, by table: their ids, the request, and once they are taken themselves."""

    ids: dict[int, Ids]
    batches: dict[int, tuple[torch.Tensor, torch.Tensor, torch.Tensor]]
    """All ids, each once, and the place of each."""
    request: int
    rows: dict[int, Array] | None = None


class Tables:
    """Tables of one worker.

    Args:
        tables: all of the job.
        rows: the way to them.
        gradients: of this worker, which take those of rows.
        loop: of this worker.
    """

    def __init__(
        self, tables: Sequence[TrainedTable], rows: CachedRows, gradients: GroupGradients, *, loop: TrainingLoop
    ) -> None:
        self._tables = tuple(tables)
        self._rows = rows
        self._gradients = gradients
        self._loop = loop
        self._metrics = loop.metrics
        self.is_over = self._are_left_out = False
        self._warned: set[str] = set()
        self._use = RowUse()
        self._ferries: dict[torch.device, RowStaging] = {}
        self._expected: list[_Expected] = []
        """What the next batches will look up, the next one first."""
        if any(table.is_trained for table in tables):
            gradients.rows.use(rows.tell_wanted)
        for number, table in enumerate(tables):
            table.module.join(self, number, name=table.spec.name)

    def load(self) -> None:
        """Let the servers have the rows that tables begin with; one worker gives them. Collective over the workers."""
        if not self._tables:
            return
        gives = self._loop.worker_index == 0
        if gives:
            self._rows.begin()
        for number, table in enumerate(self._tables if gives else ()):
            given, padding = table.module.first_values, table.module.padding_idx
            if given is not None:
                self._write(number, given)
            elif padding is not None:
                self._rows.load(number, np.array([padding]), np.zeros((1, table.spec.dim), np.float32))
        self._rows.meet()

    def move(self) -> None:
        """Let rows go to other servers, if that is to be. Collective over the workers, whose steps all count."""
        if self._tables:
            self._rows.move()

    def forget(self) -> None:
        """Rows that this worker has kept may be others now."""
        self._rows.forget()

    def close(self) -> None:
        """The job is over."""
        self.is_over = True

    # --- whole tables ----------------------------------------------------------------------------------

    def read_all(self, table: int) -> torch.Tensor | None:
        """All rows, for the ``state_dict`` of a module; None: it cannot have them, which the user is told."""
        spec = self._tables[table].spec
        if self._are_left_out:
            return None
        if why := self._why_no_matrix(spec):
            self.warn(f"the state of the model lacks the rows of table {spec.name!r}: {why}")
            return None
        pieces = (
            self._rows.look_up({table: np.arange(begin, min(begin + PIECE_ROWS, spec.num_rows))}, exact=True)[table]
            for begin in range(0, spec.num_rows, PIECE_ROWS)
        )
        self._metrics.pause()
        matrix = join_pieces(pieces, (spec.num_rows, spec.dim))
        self._metrics.resume()
        return matrix

    def write_all(self, table: int, module: ServerTable, matrix: torch.Tensor) -> None:
        """The reverse. Collective over the workers: the servers take what the first one has."""
        name = self._tables[table].spec.name
        if not matrix.numel() or module is not self._tables[table].module:
            why = "a copy of a model has none of its own" if matrix.numel() else "the state that is loaded lacks them"
            self.warn(f"the rows of table {name!r} stay as they are: {why}")
            return
        self._loop.meet(f"loads the rows of table {name!r}")
        self._loop.client.end_of_data()
        self._metrics.pause()
        self._forget()
        self._rows.meet()
        if self._loop.worker_index == 0:
            self._write(table, matrix)
            if not self._gradients.state.num_uses:  # with another optimizer the servers would begin anew
                module.begin_with(matrix)
        self._rows.meet()
        self._rows.forget()
        self._metrics.resume()

    @contextlib.contextmanager
    def left_out(self) -> Iterator[None]:
        """States of modules are for a checkpoint, to which the servers add the rows."""
        self._are_left_out = True
        try:
            yield
        finally:
            self._are_left_out = False

    def warn_of_optimizer_state(self, part: int) -> None:
        """The script asks for the state of an optimizer."""
        if any(table.spec.rule != "sgd" for table in self.of(part).values()):
            self.warn("the state of the optimizer lacks what it remembers of tables; --checkpoint-dir saves that too")

    def warn(self, text: str) -> None:
        """Tell the user, once."""
        if text not in self._warned and not self._are_left_out:
            self._warned.add(text)
            logger.warning("%s", text)

    def _write(self, table: int, matrix: Any) -> None:
        for index, piece in enumerate(pieces_of(matrix)):
            self._rows.load(table, index * PIECE_ROWS + np.arange(len(piece)), piece)
            self._rows.settle()

    def _why_no_matrix(self, spec: TableSpec) -> str:
        if self.is_over:
            return "the job is over, and its servers have gone; ask for it inside of 'with hpcps.init()'"
        num_bytes, most = 4 * spec.num_rows * spec.dim, self._loop.config.tables.state_dict_bytes
        remedy = "save the job by --checkpoint-dir, from which hpcps ckpt export gives them"
        if spec.num_rows == ANY_ID:
            return f"it takes any id; {remedy}"
        if spec.expire_after:
            return f"they expire; {remedy}"
        sizes = f"they have {format_bytes(num_bytes)}, tables.state_dict_bytes is {format_bytes(most)}"
        return f"{sizes}; raise that, or {remedy}" if num_bytes > most else ""

    # --- rows ------------------------------------------------------------------------------------------

    def expect(self, ids: Mapping[ServerTable, torch.Tensor]) -> None:
        """The next batch will look up these, so let their rows come meanwhile."""
        if self._expected:
            self._forget(before=self._expected[-1])  # those of batches that are over
        numbers = {table.module: number for number, table in enumerate(self._tables)}
        wanted: dict[int, Ids] = {}
        sorted_out = {}
        for table, each in ids.items():
            if table not in numbers:
                raise ConfigError(
                    f"cannot ask for rows ahead: {table!r} is no embedding table of the job; let the loader's rows="
                    " name tables of the model"
                )
            batch = torch.as_tensor(each).detach().to("cpu", torch.int64, copy=True)  # the script may change its own
            unique, places = _unique(batch)
            sorted_out[numbers[table]] = batch, unique, places
            some = unique.numpy()
            is_there = (some >= 0) & (some <= table.num_embeddings - 1)  # the script may correct others
            wanted[numbers[table]] = some[is_there]
        self._expected.append(_Expected(wanted, sorted_out, self._rows.ask(wanted, early=True)))

    def sort_out(self, table: int, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Each id of a batch once, rising, and the place of each among them; of an expected one that is known."""
        for expected in self._expected:
            if table in expected.batches and torch.equal(expected.batches[table][0], ids):
                return expected.batches[table][1:]
        return _unique(ids)

    def look_up(self, table: int, ids: torch.Tensor, device: torch.device, *, exact: bool = False) -> torch.Tensor:
        """The rows of unique ids; with gradients on, theirs will be pushed."""
        if self.is_over:
            raise ConfigError(
                "cannot look up rows of embedding tables: the job is over, and its servers have gone; do so inside of"
                " 'with hpcps.init()'"
            )
        wanted: Ids = ids.numpy()
        began_s = time.monotonic()
        self._metrics.pause()
        if not wanted.size:
            found = np.empty((0, self._tables[table].spec.dim), np.float32)
        else:
            found = self._rows.look_up({table: wanted}, exact=True)[table] if exact else self._find(table, wanted)
        self._metrics.resume()
        self._use.waited_s += time.monotonic() - began_s
        self._use.num_rows += wanted.size
        rows, staging = self.bring(torch.from_numpy(found), device), self._staging(device)
        if torch.is_grad_enabled() and self._is_trained(table):
            rows.requires_grad_()
            take = partial(self._take, table, wanted, staging)
            rows.register_post_accumulate_grad_hook(take)  # type: ignore[no-untyped-call]
        return rows

    def _is_trained(self, number: int) -> bool:
        table = self._tables[number]
        if table.module.weight.requires_grad and table.group and not table.is_trained:
            raise ConfigError(
                f"cannot train table {table.spec.name!r}: it was frozen when its optimizer was made; let its weight"
                " require a gradient before, and freeze it after that"
            )
        return table.is_trained and table.module.weight.requires_grad

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """The same on a device."""
        staging = self._staging(device)
        return staging.bring(tensor) if staging is not None else tensor

    def _staging(self, device: torch.device) -> RowStaging | None:
        """The way to a device; None: it is the host."""
        if device.type != "cpu" and device not in self._ferries:
            self._ferries[device] = RowStaging(device)
        return self._ferries.get(device)

    def _find(self, table: int, wanted: Ids) -> Array:
        for expected in self._expected:
            known = expected.ids.get(table, _NO_IDS)
            is_all = np.array_equal(known, wanted)
            places = _NO_IDS if is_all else np.searchsorted(known, wanted)  # both rise
            if is_all or (places[-1] < known.size and np.array_equal(known[places], wanted)):
                self._forget(before=expected)
                if expected.rows is None:
                    expected.rows = self._rows.take(expected.request)
                rows: Array = expected.rows[table]
                return rows if is_all else rows[places]
        return self._rows.look_up({table: wanted})[table]

    def _forget(self, *, before: _Expected | None = None) -> None:
        """The script is through with batches whose rows were asked for: all, or those before one."""
        while self._expected and self._expected[0] is not before:
            expected = self._expected.pop(0)
            if expected.rows is None:
                self._rows.take(expected.request)

    def take_use(self) -> RowUse:
        """What the script did with rows since the last call."""
        use, self._use = self._use, RowUse()
        use.num_kept = self._rows.take_hits()
        return use

    # --- steps -----------------------------------------------------------------------------------------

    def of(self, part: int) -> dict[int, TrainedTable]:
        """Those that an optimizer trains, by number."""
        return {number: table for number, table in enumerate(self._tables) if table.part == part}

    def push(self, part: int, *, share_frac: float, num_steps: int, renews: bool) -> None:
        """Send the servers this worker's part of a step of an optimizer.

        Args:
            part: the optimizer.
            share_frac: the group's part of a full global batch.
            num_steps: that the script made, for its schedule.
            renews: no other step comes before the next batch.
        """
        if not self._tables:
            return
        self._expected = [each for each in self._expected if each.rows is None]  # others are those before this step
        own = self.of(part)
        for table in own.values():
            check_settings(table.spec.name, table.module, table.group)
        given: dict[int, list[tuple[Ids, Array]]] = {}
        for number, ids, gradient in self._gradients.take_rows(own):
            given.setdefault(number, []).append((ids, gradient))
        self._rows.push(
            {
                number: pairs[0]
                if len(pairs) == 1
                else (np.concatenate([ids for ids, _ in pairs]), np.concatenate([rows for _, rows in pairs]))
                for number, pairs in given.items()
            },
            share_frac=share_frac,
            num_steps=num_steps,
            options=[_numbers(table.group) for table in self._tables],
            renews=renews,
        )

    def settle(self) -> None:
        """Wait until all steps of this worker's group count."""
        if self._tables:
            self._forget()
            self._rows.settle()

    def _take(self, table: int, ids: Ids, staging: RowStaging | None, rows: torch.Tensor) -> None:
        gradient, rows.grad = rows.grad, None
        assert gradient is not None  # it was just accumulated
        self._gradients.add_rows(table, ids, staging.fetch(gradient) if staging is not None else gradient.numpy)


def _unique(ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """As ``torch.unique`` with the inverse, which sorts all ids however few differ."""
    unique, places = np.empty(ids.numel(), np.int64), np.empty(ids.numel(), np.int64)
    num_unique = kernels.unique_ids(ids.numpy().ravel(), unique, places)
    return torch.from_numpy(unique[:num_unique]), torch.from_numpy(places).view(ids.shape)


def _numbers(group: Mapping[str, Any]) -> dict[str, float]:
    """The numbers of a parameter group, as they are now; several under one name are counted."""
    found: dict[str, float] = {}
    for name, value in group.items():
        if isinstance(value, tuple):
            found |= {f"{name.removesuffix('s')}{index}": float(each) for index, each in enumerate(value, 1)}
        elif isinstance(value, int | float | torch.Tensor) and not isinstance(value, bool):
            found[name] = float(value)
    return found
