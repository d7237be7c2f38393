"""The embedding kernels in numpy; ``ext/rows.cpp`` computes the same bits on several threads."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.kernels.reference.arrays import Floats

__all__ = ["Ids", "RowMemory", "RowTable", "mix_bits", "state_dim_of", "unique_ids"]

Ids: TypeAlias = npt.NDArray[np.int64]

_STEP = 0x9E3779B97F4A7C15  # the increment of SplitMix64
_OPTIONS_OF = {
    "sgd": ["lr"],
    "adagrad": ["lr", "lr_decay", "eps", "initial_accumulator_value", "step"],
    "sparse_adam": ["lr", "beta1", "beta2", "eps", "step"],
    "rowwise_adagrad": ["lr", "lr_decay", "eps", "initial_accumulator_value", "step"],
    "ftrl": ["lr", "l1", "l2", "beta", "step"],
}
_OPTIONAL = {"weight_decay", "decoupled_decay"}
_NUM_LANES = 8  # partial sums of a row's squares, as in the extension


class RowMemory:
    """A memory budget that several tables share for their rows, optimizer state and index.

    Rows that were not used recently are evicted to an unlinked file. The numpy version keeps everything in memory.

    Args:
        folder: directory on a disk; the file grows by 32 MiB at a time.
        num_bytes: the budget, at least 16 MiB. It is exceeded if the indexes take more than three quarters of it.

    Raises:
        OSError: the disk is full, or the directory is not on a disk. A step that fails this way changes nothing.
    """

    def __init__(self, folder: str, num_bytes: int) -> None:
        pass


class RowTable:
    """One server's rows of a large float32 embedding table, with their optimizer state.

    Only updated or restored rows take memory. The initial values of all other rows are computed on demand from the
    seed, the id and the column. They are near-normal (a sum of four uniform fields of a hash) with mean 0. The table
    is thread-safe; a step waits for readers.

    Args:
        num_rows: ids are in [0, num_rows), at most 2^63; up to 2^32 - 1 rows can be stored.
        dim: values per row, at most 65536.
        seed: any int64.
        scale: standard deviation of the initial values.
        rule: sgd has no state; adagrad has one slot of ``dim`` values per row, sparse_adam and ftrl have two, and
            rowwise_adagrad has one value per row.
        memory: budget shared with other tables; None keeps all rows in memory.
        extra_slots: up to 16 more state slots, for an optimizer that the caller applies with ``read`` and ``restore``.

    Raises:
        ValueError: an id or option is invalid. Nothing is changed.
    """

    def __init__(
        self,
        num_rows: int,
        dim: int,
        *,
        seed: int,
        scale: float,
        rule: str,
        memory: RowMemory | None = None,
        extra_slots: int = 0,
    ) -> None:
        if not (1 <= num_rows <= 1 << 63 and 1 <= dim <= 65536 and 0 <= scale < math.inf and rule in _OPTIONS_OF):
            raise ValueError(
                f"cannot make a RowTable: num_rows {num_rows}, dim {dim}, scale {float(scale)}, rule {rule}; need at"
                " most 2^63 rows, a dim of at most 65536, a finite scale of at least 0 and"
                " sgd, adagrad, sparse_adam, rowwise_adagrad or ftrl"
            )
        self._num_rows = num_rows
        self._dim = dim
        self._rule = rule
        self._state_dim = state_dim_of(rule, dim) + dim * extra_slots
        self._seed = np.uint64(seed % 2**64)
        self._unit = np.float32(scale / math.sqrt((65536.0 * 65536.0 - 1) / 3))
        self._rows: dict[int, Floats] = {}
        self._snapshot: list[tuple[int, Floats]] = []

    def look_up(self, ids: Ids, out: Floats, *, stored_only: bool = False) -> None:
        """Write the current rows to ``out``, ``dim`` values per id. Ids may repeat.

        With ``stored_only``, an id without a stored row gives zeros instead of its initial values.
        """
        self._check_ids(ids, "look_up ids")
        rows = out.reshape(-1, self._dim)
        rows[:] = 0 if stored_only else self._initial_values(ids)
        for row, each in zip(rows, ids.tolist(), strict=True):
            if each in self._rows:
                row[:] = self._rows[each][: self._dim]

    def step(self, ids: list[Ids], grads: list[Floats], factor: float, numbers: dict[str, float]) -> None:
        """Sum the gradients of equal ids in the order given and update each row once, like torch's sparse optimizers.

        Args:
            ids: one array per worker; ids may repeat and need not be sorted.
            grads: the gradients for each array of ids, ``dim`` values per id.
            factor: scales the sums, for example 1 / number of workers.
            numbers: the options of the rule (`_OPTIONS_OF`). ``step`` counts the steps of the whole table,
                from 1. Two more are optional, and act on the rows whose sum is not all zeros: ``weight_decay`` times
                the row is added to the sum, and the row shrinks by ``lr * decoupled_decay``, as in AdamW.
        """
        if not math.isfinite(factor):
            raise ValueError("cannot step rows: the factor is not finite; pass a finite one")
        _check_options(self._rule, numbers)
        for at, some in enumerate(ids):
            self._check_ids(some, f"step ids[{at}]")
        if not ids:
            return
        touched, index = np.unique(np.concatenate(ids), return_inverse=True)
        sums = np.zeros((touched.size, self._dim), np.float32)
        np.add.at(sums, index, np.concatenate(grads).reshape(-1, self._dim))
        rows = np.full((touched.size, self._dim + self._state_dim), numbers.get("initial_accumulator_value", 0), "f4")
        rows[:, : self._dim] = self._initial_values(touched)
        for row, each in zip(rows, touched.tolist(), strict=True):
            row[:] = self._rows.get(each, row)
        _apply_rule_(self._rule, rows, sums=sums, factor=factor, numbers=numbers)
        self._rows.update(zip(touched.tolist(), rows.copy(), strict=True))

    def forget(self, ids: Ids) -> None:
        """Reset rows to their initial values and free their memory."""
        self._check_ids(ids, "forget ids")
        for each in ids.tolist():
            self._rows.pop(each, None)

    def touched(self, part: int = -1, num_parts: int = 1) -> Ids:
        """The sorted ids of all stored rows, or of those in consecutive ones of the 256 parts that ids hash to."""
        ids = np.array(sorted(self._rows), np.int64)
        return ids if part < 0 else ids[np.isin(_part_of(ids), range(part, part + num_parts))]

    def read(self, ids: Ids, values: Floats, state: Floats) -> None:
        """Write stored rows to ``values`` and their optimizer state to ``state``. All ids must be stored."""
        self._check_ids(ids, "read ids")
        for at, each in enumerate(ids.tolist()):
            values[at * self._dim : (at + 1) * self._dim] = self._rows[each][: self._dim]
            state[at * self._state_dim : (at + 1) * self._state_dim] = self._rows[each][self._dim :]

    def restore(self, ids: Ids, values: Floats, state: Floats) -> None:
        """Store rows and their optimizer state, in the layout of ``read``."""
        self._check_ids(ids, "restore ids")
        rows = np.concatenate([values.reshape(-1, self._dim), state.reshape(ids.size, self._state_dim)], axis=1)
        self._rows.update(zip(ids.tolist(), rows, strict=True))

    def write(self, ids: Ids, values: Floats, first_state: float) -> None:
        """Overwrite rows. Stored rows keep their optimizer state; that of new rows is filled with ``first_state``."""
        self._check_ids(ids, "write ids")
        for each, row in zip(ids.tolist(), values.reshape(-1, self._dim), strict=True):
            new = np.full(self._dim + self._state_dim, first_state, np.float32)
            self._rows.setdefault(each, new)[: self._dim] = row

    def begin_copy(self) -> None:
        """Start a snapshot of all stored rows; see ``copy``."""
        self._snapshot = [(each, row.copy()) for each, row in self._rows.items()]

    def copy(self, ids: Ids, values: Floats, state: Floats) -> int:
        """Write the snapshot's next rows, unordered and at most ``ids.size``. Returns their count, 0 at the end.

        Rows may change between calls; the snapshot has their values at the time of ``begin_copy``.
        """
        next_rows = self._snapshot[: ids.size]
        self._snapshot = self._snapshot[ids.size :]
        for at, (each, row) in enumerate(next_rows):
            ids[at] = each
            values[at * self._dim : (at + 1) * self._dim] = row[: self._dim]
            state[at * self._state_dim : (at + 1) * self._state_dim] = row[self._dim :]
        return len(next_rows)

    @property
    def num_touched(self) -> int:
        """The number of stored rows."""
        return len(self._rows)

    @property
    def num_bytes(self) -> int:
        """Memory taken by the stored rows, their optimizer state and the index."""
        return len(self._rows) * (self._dim + self._state_dim + 6) * 4

    def _initial_values(self, ids: Ids) -> Floats:
        start = mix_bits(self._seed + mix_bits(ids.astype(np.uint64)))
        bits = mix_bits(start[:, None] + np.arange(1, self._dim // 2 + 2, dtype=np.uint64) * np.uint64(_STEP))
        piece = [(bits >> np.uint64(shift) & np.uint64(0xFFFF)).astype(np.int32) for shift in (0, 16, 32, 48)]
        x = piece[0] + piece[1]
        y = piece[2] + piece[3]
        values = np.empty((ids.size, 2 * bits.shape[1]), np.float32)
        values[:, 0::2] = x + y - 2 * 65535
        values[:, 1::2] = x - y
        return values[:, : self._dim] * self._unit

    def _check_ids(self, ids: Ids, what: str) -> None:
        outside = np.flatnonzero((ids < 0) | (ids > self._num_rows - 1))
        if outside.size:
            at = outside[0]
            raise ValueError(f"cannot {what}[{at}]: row {ids[at]}, need 0 to {self._num_rows - 1}; correct the id")


def unique_ids(ids: Ids, unique: Ids, places: Ids) -> int:
    """Deduplicate a batch of ids and return the number of distinct ones.

    Args:
        ids: any int64 values.
        unique: same size; receives the distinct ids at its start, in ascending order.
        places: same size; receives the index of each id in ``unique``.
    """
    found, places[:] = np.unique(ids, return_inverse=True)
    unique[: found.size] = found
    return found.size


def _part_of(ids: Ids) -> npt.NDArray[np.uint64]:
    given = ids.astype(np.uint64)
    mask = np.uint64((1 << 40) - 1)
    key = (given ^ given >> np.uint64(40) << np.uint64(13)) * np.uint64(_STEP) & mask
    part: npt.NDArray[np.uint64] = ((key ^ key >> np.uint64(20)) * np.uint64(_STEP) & mask) >> np.uint64(32)
    return part


def mix_bits(x: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """The output function of SplitMix64, which keeps 0."""
    x = (x ^ x >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ x >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return x ^ x >> np.uint64(31)


def state_dim_of(rule: str, dim: int) -> int:
    """The number of state values that a rule keeps per row."""
    return {"sgd": 0, "rowwise_adagrad": 1, "adagrad": dim}.get(rule, 2 * dim)


def _check_options(rule: str, numbers: Mapping[str, float]) -> None:
    """Raise a ValueError unless these are valid options of the rule."""
    names = _OPTIONS_OF[rule]
    if set(numbers) - _OPTIONAL != set(names) or not all(
        int(name == "step") <= value < (1 if name in ("beta1", "beta2") else math.inf)
        for name, value in numbers.items()
    ):
        raise ValueError(
            f"cannot step with options: {numbers}, {rule} needs {names}; pass these, finite and at least 0,"
            " step at least 1, betas below 1"
        )


def _apply_rule_(rule: str, rows: Floats, *, sums: Floats, factor: float, numbers: Mapping[str, float]) -> None:
    """Update rows, each followed by its state, with their summed gradients, which are overwritten."""
    dim = sums.shape[1]
    values, first, second = (rows[:, at * dim : (at + 1) * dim] for at in range(3))
    step = numbers.get("step", 1)
    lr = numbers["lr"] / (1 + (step - 1) * numbers.get("lr_decay", 0))
    eps = np.float32(numbers.get("eps", 0))
    weight_decay = np.float32(numbers.get("weight_decay", 0))
    shrink = np.float32(1 - lr * numbers.get("decoupled_decay", 0))
    if weight_decay != 0 or shrink != 1:
        in_use = sums.any(axis=1)
        sums[in_use] += weight_decay * values[in_use]
        values[in_use] *= shrink
    grads = sums * np.float32(factor)
    if rule == "sgd":
        values -= np.float32(lr) * grads
    elif rule == "adagrad":
        first += grads * grads
        values -= np.float32(lr) * (grads / (np.sqrt(first) + eps))
    elif rule == "rowwise_adagrad":
        first[:, 0] += _mean_square(grads)
        root = np.sqrt(first[:, :1]) + eps
        values -= np.divide(np.float32(lr), root, out=np.zeros_like(root), where=root != 0) * grads
    elif rule == "ftrl":
        _ftrl_(values, grads, squares=first, penalty=second, numbers=numbers)
    else:
        beta1 = numbers["beta1"]
        beta2 = numbers["beta2"]
        first += (grads - first) * np.float32(1 - beta1)
        second += (grads * grads - second) * np.float32(1 - beta2)
        step_size = lr * math.sqrt(1 - beta2**step) / (1 - beta1**step)
        values -= np.float32(step_size) * (first / (np.sqrt(second) + eps))


def _mean_square(grads: Floats) -> Floats:
    lanes = np.zeros((len(grads), _NUM_LANES), np.float32)
    for at in range(0, grads.shape[1], _NUM_LANES):
        block = grads[:, at : at + _NUM_LANES]
        lanes[:, : block.shape[1]] += block * block
    total: Floats = lanes.cumsum(axis=1)[:, -1]  # sum() would add pairwise
    total /= np.float32(grads.shape[1])
    return total


def _ftrl_(values: Floats, grads: Floats, *, squares: Floats, penalty: Floats, numbers: Mapping[str, float]) -> None:
    """``hpcps/torch/optim.py`` derives this form of FTRL-Proximal."""
    lr, l1, l2, beta = (np.float32(numbers[name]) for name in ("lr", "l1", "l2", "beta"))
    squares += grads * grads
    if lr == 0:
        return
    in_use = grads * grads != 0
    grad = grads[in_use]
    weight = values[in_use]
    before = penalty[in_use]
    root = np.sqrt(squares[in_use]) + beta
    minus_z = root * weight / lr + (before - grad)
    clipped = np.where(minus_z < -l1, -l1, np.where(minus_z > l1, l1, minus_z))
    moved = weight - lr * ((grad + (clipped + l2 * weight - before)) / (root + lr * l2))
    moved[clipped == minus_z] = 0
    values[in_use] = moved
    penalty[in_use] = clipped + l2 * moved
