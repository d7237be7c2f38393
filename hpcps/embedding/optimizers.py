"""The registry of optimizers that servers can apply to the rows of an embedding table.

Updates are lazy: a step changes only the rows that have a gradient, and their optimizer state. To add an optimizer,
write its update in numpy and add an entry to `ROW_OPTIMIZERS`. Checkpoints, migration and bounded memory need no
further code::

    def _rmsprop(weight, grad, state, options):
        state["square_avg"] *= options["alpha"]
        state["square_avg"] += (1 - options["alpha"]) * grad * grad
        weight -= options["lr"] * grad / (np.sqrt(state["square_avg"]) + options["eps"])

    "rmsprop": RowOptimizer(
        torch_class="RMSprop", options=("lr", "alpha", "eps"), state=("square_avg",), is_adaptive=True, step=_rmsprop
    ),
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

import numpy as np

from hpcps import kernels
from hpcps.kernels.reference.arrays import Floats
from hpcps.kernels.reference.rows import Ids
from hpcps.protocol.table_spec import TableSpec

__all__ = ["ROW_OPTIMIZERS", "RowOptimizer", "StepFunction", "make_table", "state_dim", "update_rows"]

StepFunction: TypeAlias = Callable[[Floats, Floats, dict[str, Floats], Mapping[str, float]], None]
"""``step(weight, grad, state, options)`` updates ``weight`` and the arrays in ``state`` in place.

All arrays are float32 of shape [rows with a gradient, dim]. ``options`` also has ``step``, the number of steps of the
whole table, from 1.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RowOptimizer:
    """How servers apply one torch optimizer to embedding rows.

    Args:
        torch_class: name of the class in ``torch.optim``, or ``module:name``.
        options: the numeric options that the update reads at each step, including ``lr``; ``betas`` arrives as
            ``beta1`` and ``beta2``. Workers reject an optimizer that enables any other option.
        state: names of the state slots, at most 16, each with one float32 per weight. Checkpoints keep their order.
        is_row_wise: each slot has one value per row instead. Only for a kernel.
        initial_state: the option that gives the state of a new row; empty: it starts at 0.
        is_adaptive: the size of an update does not depend on the scale of the gradient.
        sums_squares: it adapts by the sum of all squared gradients, not by a moving average; see `_lr_factor`.
        step: the update in numpy; None: ``kernels.RowTable`` has the rule.
        kernel: the name of that rule, if it is not the entry's.
        lazy_options: further options of a kernel, with which the class changes rows outside the batch. Servers do not,
            so workers accept them only in a parameter group with ``lazy_rows``.
        needs_lazy_rows: the class changes such rows whatever its options are.
    """

    torch_class: str
    options: tuple[str, ...]
    state: tuple[str, ...] = ()
    is_row_wise: bool = False
    initial_state: str = ""
    is_adaptive: bool
    sums_squares: bool = False
    step: StepFunction | None = None
    kernel: str = ""
    lazy_options: tuple[str, ...] = ()
    needs_lazy_rows: bool = False


_DECAY = ("weight_decay",)
_ADAGRAD = RowOptimizer(
    torch_class="Adagrad",
    options=("lr", "lr_decay", "eps", "initial_accumulator_value"),
    state=("sum",),
    initial_state="initial_accumulator_value",
    is_adaptive=True,
    sums_squares=True,
    lazy_options=_DECAY,
)
_ROW_WISE = replace(_ADAGRAD, is_row_wise=True, kernel="rowwise_adagrad")
_SPARSE_ADAM = RowOptimizer(
    torch_class="SparseAdam",
    options=("lr", "beta1", "beta2", "eps"),
    state=("exp_avg", "exp_avg_sq"),
    is_adaptive=True,
    kernel="sparse_adam",
    lazy_options=_DECAY,
)

ROW_OPTIMIZERS = {
    "sgd": RowOptimizer(torch_class="SGD", options=("lr",), is_adaptive=False, lazy_options=_DECAY),
    "adagrad": _ADAGRAD,
    "sparse_adam": _SPARSE_ADAM,
    "adam": replace(_SPARSE_ADAM, torch_class="Adam", needs_lazy_rows=True),
    "adamw": replace(_SPARSE_ADAM, torch_class="AdamW", needs_lazy_rows=True),
    "rowwise_adagrad": replace(
        _ROW_WISE, torch_class="hpcps.torch.optim:RowWiseAdagrad", options=_ADAGRAD.options + _DECAY, lazy_options=()
    ),
    "torchrec_rowwise_adagrad": replace(_ROW_WISE, torch_class="torchrec.optim.rowwise_adagrad:RowWiseAdagrad"),
    "ftrl": RowOptimizer(
        torch_class="hpcps.torch.optim:FTRL",
        options=("lr", "l1", "l2", "beta"),
        state=("sum", "penalty"),
        is_adaptive=True,
        sums_squares=True,
    ),
}
"""Keyed by `TableSpec.rule`."""


def state_dim(spec: TableSpec) -> int:
    """The number of optimizer state values per row of a table."""
    optimizer = ROW_OPTIMIZERS[spec.rule]
    return len(optimizer.state) * (1 if optimizer.is_row_wise else spec.dim)


def make_table(spec: TableSpec, memory: kernels.RowMemory | None) -> kernels.RowTable:
    """Allocate a server's store for the rows of a table and their optimizer state."""
    optimizer = ROW_OPTIMIZERS[spec.rule]
    make = partial(kernels.RowTable, spec.num_rows, spec.dim, seed=spec.seed, scale=spec.scale, memory=memory)
    if optimizer.step is None:
        return make(rule=optimizer.kernel or spec.rule)
    return make(rule="sgd", extra_slots=len(optimizer.state))  # the sgd rule has no slots of its own


def update_rows(
    table: kernels.RowTable,
    spec: TableSpec,
    *,
    ids: list[Ids],
    gradients: list[Floats],
    options: Mapping[str, float],
    batch_frac: float,
    step: int,
) -> None:
    """Sum the gradients of equal ids in the order given, and update each row once.

    Args:
        table: a table from `make_table`.
        spec: describes the table.
        ids: one array per worker.
        gradients: one flat array per worker, ``spec.dim`` values per id.
        options: the current numeric options of the table's parameter group.
        batch_frac: the group's fraction of the global batch; it turns the group's mean gradient into its part of
            that batch's.
        step: number of this step of the table, from 1.
    """
    optimizer = ROW_OPTIMIZERS[spec.rule]
    used = {name: options[name] for name in optimizer.options}
    used |= {name: options[name] for name in optimizer.lazy_options if options.get(name)}
    lr_factor = _lr_factor(optimizer, batch_frac)
    used["lr"] *= lr_factor
    if "lr_decay" in used:  # step counts the steps of all groups
        used["lr_decay"] *= batch_frac
    if optimizer.step is None:
        if spec.decoupled_decay:
            used["decoupled_decay"] = used.pop("weight_decay", 0.0) * batch_frac / (lr_factor or 1.0)
        if spec.rule in ("adam", "adamw"):  # they add eps after the bias correction, and SparseAdam before it
            used["eps"] *= math.sqrt(1 - used["beta2"] ** step)
        table.step(ids, gradients, batch_frac, used | {"step": step} if optimizer.state else used)
        return
    unique, inverse = np.unique(np.concatenate(ids), return_inverse=True)
    weight, grad = np.zeros((2, unique.size, spec.dim), np.float32)
    state = np.empty((unique.size, len(optimizer.state), spec.dim), np.float32)
    np.add.at(grad, inverse, np.concatenate(gradients).reshape(-1, spec.dim))
    table.look_up(unique, weight.reshape(-1))
    table.write(unique, weight.reshape(-1), spec.initial_state)  # stores the new rows, with their initial state
    table.read(unique, weight.reshape(-1), state.reshape(-1))
    slots = {name: state[:, index] for index, name in enumerate(optimizer.state)}
    optimizer.step(weight, grad * np.float32(batch_frac), slots, used | {"step": step})
    table.restore(unique, weight.reshape(-1), state.reshape(-1))


def _lr_factor(optimizer: RowOptimizer, batch_frac: float) -> float:
    """Return the factor of ``lr`` with which the groups' steps together move rows about as far as one pooled step.

    A row's gradients from different groups are nearly uncorrelated, or only one group has any. Their squares therefore
    add up to that of the pooled gradient, and a sum of squares needs no factor. A moving average sees only one group's
    part of that square, as with a smaller batch, for which Adam's rate scales with the square root.
    """
    return math.sqrt(batch_frac) if optimizer.is_adaptive and not optimizer.sums_squares else 1.0
