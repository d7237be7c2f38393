"""The embedding tables of a model as servers are to train them; refuses what they cannot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from hpcps.compression.spec import Codec
from hpcps.embedding.modules import ServerTable
from hpcps.embedding.table_spec import TableSpec
from hpcps.errors import ConfigError

__all__ = ["TrainedTable", "check_settings", "find_tables", "refuse_optimizer_state", "take_weights"]

_ZERO = ("dampening", "momentum", "nesterov", "maximize", "weight_decay")
"""Settings that would change rows that a batch does not touch, or that tables do not know."""
_RULES = {"SGD": "sgd", "Adagrad": "adagrad", "SparseAdam": "sparse_adam"}


@dataclass(frozen=True, slots=True)
class TrainedTable:
    """A table, what servers need to know of it, its optimizer, and the parameter group whose numbers are its own.

    Its rows stay as they are unless it ``is_trained``: it was frozen, or no optimizer has its weight.
    """

    module: ServerTable
    spec: TableSpec
    part: int
    group: Mapping[str, Any]
    is_trained: bool


def find_tables(
    models: Sequence[torch.nn.Module],
    optimizers: Sequence[tuple[str, Sequence[Mapping[str, Any]]]],
    *,
    codecs: Mapping[int, Codec],
) -> list[TrainedTable]:
    """The tables of a job.

    Args:
        models: all that is trained.
        optimizers: class and parameter groups of each.
        codecs: how rows travel whose weight is a trained parameter, by its id.

    Raises:
        ConfigError: servers cannot train one of them so.
    """
    modules = {module: name for model in models for name, module in model.named_modules()}
    tables = {module: name for module, name in modules.items() if isinstance(module, ServerTable)}
    owners = {
        id(param): (part, kind, group)
        for part, (kind, groups) in enumerate(optimizers)
        for group in groups
        for param in group["params"]
    }
    found = []
    for table, name in tables.items():
        if id(table.weight) not in owners and table.weight.requires_grad:
            continue  # an optimizer that is still to come may have it
        part, kind, group = owners.get(id(table.weight), (0, "", {}))
        codec = codecs.get(id(table.weight), Codec.NONE)
        found.append(
            TrainedTable(
                table,
                _describe(name, table, kind, group, codec=codec),
                part,
                group,
                bool(group) and table.weight.requires_grad,
            )
        )
    return found


def take_weights(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """A model is about to be trained: what the script did to the weights of its tables counts, or is refused.

    Raises:
        ConfigError: servers cannot have one of them so.
    """
    refuse_optimizer_state(model, optimizer.state)
    num_owners = Counter(id(param) for module in model.modules() for param in module.parameters(recurse=False))
    for name, table in model.named_modules():
        if not isinstance(table, ServerTable):
            continue
        if num_owners[id(table.weight)] > 1:
            raise ConfigError(
                f"cannot share the weight of table {name!r} with another module: its rows are on the servers; use the"
                " same table in both places, or torch.nn.Embedding where a step needs all rows"
            )
        table.take_weight(name)
        optimizer.state.pop(table.weight, None)


def refuse_optimizer_state(model: torch.nn.Module, state: Mapping[torch.Tensor, Mapping[str, Any]]) -> None:
    """Check what an optimizer is to go on from, by parameter.

    Raises:
        ConfigError: some of it is about the rows of a table.
    """
    for name, table in model.named_modules():
        if isinstance(table, ServerTable) and state.get(table.weight, {}).get("step"):
            raise ConfigError(
                f"cannot give table {name!r} what its optimizer remembers: servers take that from checkpoints alone;"
                " go on by --checkpoint-dir, or with a new optimizer"
            )


def check_settings(name: str, table: ServerTable, group: Mapping[str, Any]) -> None:
    """Check the parameter group of a table, whose numbers may change while it is trained.

    Raises:
        ConfigError: servers cannot step rows so.
    """
    wrong = [setting for setting in _ZERO if group.get(setting)] if table.weight.requires_grad else []
    if wrong:
        raise ConfigError(
            f"cannot train table {name!r} with {wrong[0]}={group[wrong[0]]}, which moves rows that a batch does not"
            " touch; leave it out; OneCycleLR sets none with cycle_momentum=False"
        )


def _describe(
    name: str, table: ServerTable, kind: str, group: Mapping[str, Any], *, codec: Codec = Codec.NONE
) -> TableSpec:
    """A table as the servers need it.

    Args:
        name: of the module.
        table: itself.
        kind: class of the optimizer.
        group: the parameter group that its weight is in.
        codec: how its rows travel.

    Raises:
        ConfigError: servers cannot step rows so.
    """
    moves = table.weight.requires_grad
    if moves and kind not in _RULES:
        raise ConfigError(
            f"cannot train table {name!r} by {kind}, which moves rows that a batch does not touch; use SGD or Adagrad,"
            " or give the table's weight to a DistributedOptimizer of its own, around SparseAdam"
        )
    check_settings(name, table, group)
    return TableSpec(
        name=name,
        num_rows=table.num_embeddings,
        dim=table.embedding_dim,
        seed=table.seed,
        scale=1.0 if table.std is None else table.std,
        rule=_RULES[kind] if moves else "sgd",
        first_state=float(group.get("initial_accumulator_value", 0.0)),
        codec=codec,
        admit_after=table.admit_after,
        expire_after=table.expire_after,
    )
