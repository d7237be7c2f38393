"""Finds the embedding tables of a model and describes them for the servers; rejects what servers cannot train."""

from __future__ import annotations

import inspect
import weakref
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from hpcps.core.codecs import Codec
from hpcps.embedding.modules import ServerTable
from hpcps.embedding.optimizers import ROW_OPTIMIZERS
from hpcps.embedding.state import TableHost
from hpcps.errors import ConfigError
from hpcps.protocol.table_spec import TableSpec

__all__ = ["TrainedTable", "adopt_weights", "check_settings", "find_tables", "is_in_job", "note_job"]

_DENSE_OPTIONS = ("dampening", "momentum", "nesterov", "maximize", "weight_decay")
"""Options that must be off unless a row optimizer lists them; most would change rows that a batch does not touch."""
_IMPLEMENTATION_FLAGS = ("capturable", "differentiable", "foreach", "fused")
"""Options that do not change the formula of an update."""
_LAZY = "lazy_rows"
"""The option of a parameter group by which a script accepts that only the rows in use are updated."""
_LAZY_REMEDY = (
    "to update only the rows in use, pass the parameters as"
    f" [{{'params': model.parameters(), '{_LAZY}': True}}], or add that option to the table's group"
)
_DECOUPLED = "decoupled_weight_decay"

_jobs: weakref.WeakKeyDictionary[torch.nn.Module, weakref.ref[TableHost]] = weakref.WeakKeyDictionary()
"""The latest job of each of torch's embedding layers."""


@dataclass(frozen=True, slots=True)
class TrainedTable:
    """A table with its spec, its optimizer index (``part``) and the parameter group that holds its weight.

    ``is_trained`` is False if the table is frozen or no optimizer has its weight; its rows then never change.
    """

    module: ServerTable
    spec: TableSpec
    optimizer_index: int
    group: Mapping[str, Any]
    is_trained: bool


def find_tables(
    models: Sequence[torch.nn.Module],
    optimizers: Sequence[tuple[str, Sequence[Mapping[str, Any]]]],
    *,
    codecs: Mapping[int, Codec],
) -> list[TrainedTable]:
    """Find the tables of a job.

    Args:
        models: all trained models.
        optimizers: the class name and parameter groups of each optimizer.
        codecs: the codec for the rows of each trained table, by the ``id`` of its weight.

    Raises:
        ConfigError: servers cannot train a table with its optimizer.
    """
    tables = {each: name for model in models for name, each in model.named_modules() if isinstance(each, ServerTable)}
    owners = {
        id(param): (part, kind, group)
        for part, (kind, groups) in enumerate(optimizers)
        for group in groups
        for param in group["params"]
    }
    found = []
    for table, name in tables.items():
        if id(table.weight) not in owners and table.weight.requires_grad:
            continue  # an optimizer that is created later may have it
        part, kind, group = owners.get(id(table.weight), (0, "", {}))
        spec = _describe(name, table, kind, group, codec=codecs.get(id(table.weight), Codec.NONE))
        found.append(TrainedTable(table, spec, part, group, is_trained=bool(group) and table.weight.requires_grad))
    return found


def note_job(model: torch.nn.Module, host: TableHost) -> None:
    """Record that a job has laid out a model's embedding layers as dense parameters."""
    for layer in model.modules():
        if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag):
            _jobs[layer] = weakref.ref(host)


def is_in_job(layer: torch.nn.Module) -> bool:
    """Whether a running job has an embedding layer, which therefore can no longer become a table."""
    host = _jobs[layer]() if layer in _jobs else None
    return host is not None and not host.is_over


def adopt_weights(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Before a model is trained, apply or reject the script's changes to the weights of its tables.

    Raises:
        ConfigError: servers cannot reproduce a change.
    """
    num_owners = Counter(id(param) for module in model.modules() for param in module.parameters(recurse=False))
    for name, table in model.named_modules():
        if not isinstance(table, ServerTable):
            continue
        if num_owners[id(table.weight)] > 1:
            raise ConfigError(
                f"cannot share the weight of table {name!r} with another module: its rows are on the servers; use the"
                " same table in both places, or torch.nn.Embedding if a step needs all rows"
            )
        table.take_weight(name)
        if optimizer.state.pop(table.weight, {}).get("step"):
            raise ConfigError(
                f"cannot take over the optimizer state of table {name!r}: the servers start its rows anew; call"
                " load_state_dict on the DistributedOptimizer, or use a new optimizer"
            )


def check_settings(name: str, table: ServerTable, group: Mapping[str, Any]) -> None:
    """Check a table's parameter group. Called at every step, because schedulers change it.

    Raises:
        ConfigError: it enables an option that the table's row optimizer does not support.
    """
    optimizer = ROW_OPTIMIZERS[table.rule]
    for option in _DENSE_OPTIONS:
        if not group.get(option) or option in optimizer.options:
            continue
        may_be_lazy = option in optimizer.lazy_options
        if not (may_be_lazy and group.get(_LAZY)) and table.weight.requires_grad:
            remedy = _LAZY_REMEDY if may_be_lazy else "remove it (for OneCycleLR, pass cycle_momentum=False)"
            raise ConfigError(
                f"cannot train table {name!r} with {option}={group[option]}, which updates rows that a batch does not"
                f" touch; {remedy}"
            )


def _choose_rule(name: str, kind: str, group: Mapping[str, Any]) -> str:
    """The row optimizer for the torch class ``kind``, if it supports all options that ``group`` enables."""
    rules = {optimizer.torch_class: rule for rule, optimizer in ROW_OPTIMIZERS.items()}
    if kind not in rules:
        known = dict.fromkeys(each.rpartition(":")[2] for each in rules)
        raise ConfigError(
            f"cannot train table {name!r} with {kind}: servers have no row update for it; use one of"
            f" {', '.join(known)}, if need be in a separate DistributedOptimizer for the table's weight"
        )
    optimizer = ROW_OPTIMIZERS[rules[kind]]
    if optimizer.needs_lazy_rows and not group.get(_LAZY):
        raise ConfigError(
            f"cannot train table {name!r} with {kind}, which updates rows that a batch does not touch; {_LAZY_REMEDY}"
        )
    if ":" in kind:  # these classes have no further options
        return rules[kind]
    supported = optimizer.options + optimizer.lazy_options
    for option, parameter in inspect.signature(getattr(torch.optim, kind)).parameters.items():
        if option in ("params", *_DENSE_OPTIONS, *_IMPLEMENTATION_FLAGS):  # check_settings covers the dense options
            continue
        if option == _DECOUPLED and optimizer.step is None:
            continue
        is_supported = option in supported or f"{option.removesuffix('s')}1" in supported
        if not is_supported and group.get(option) and group[option] != parameter.default:
            raise ConfigError(
                f"cannot train table {name!r} with {option}={group[option]}: for tables, {kind} supports only"
                f" {', '.join(supported)}; remove it"
            )
    return rules[kind]


def _describe(name: str, table: ServerTable, kind: str, group: Mapping[str, Any], *, codec: Codec) -> TableSpec:
    """The spec of a table whose weight is in parameter group ``group`` of an optimizer of class ``kind``."""
    table.rule = rule = _choose_rule(name, kind, group) if table.weight.requires_grad else "sgd"
    check_settings(name, table, group)
    return TableSpec(
        name=name,
        num_rows=table.num_embeddings,
        dim=table.embedding_dim,
        seed=table.seed,
        scale=1.0 if table.std is None else table.std,
        rule=rule,
        initial_state=float(group.get(ROW_OPTIMIZERS[rule].initial_state, 0.0)),
        codec=codec,
        admit_after=table.admit_after,
        expire_after=table.expire_after,
        padding_idx=table.padding_idx,
        decoupled_decay=rule == "adamw" or (rule in ("adam", "rowwise_adagrad") and bool(group.get(_DECOUPLED))),
    )
