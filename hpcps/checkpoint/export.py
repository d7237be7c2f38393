"""Exports a checkpoint to a file that plain PyTorch can load without hpcps."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import torch

from hpcps.checkpoint.export_file import export_id, flatten, replacing, write_tensors
from hpcps.checkpoint.keyed_rows import KeyedRows, initial_rows
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import SavedTable, saved_tables
from hpcps.checkpoint.sorted_rows import merge_keyed, merge_matrix, sorted_runs
from hpcps.core.names import plain_name
from hpcps.core.units import format_bytes
from hpcps.engine.state.optimizer_state import join_optimizer_state
from hpcps.engine.state.serialization import unpack_tree
from hpcps.errors import StorageError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.worker.client import Array

__all__ = ["describe_modules", "insert_tables", "read_states", "table_matrix", "table_prefixes", "write_states"]

States: TypeAlias = list[dict[str, Any]]
"""The ``state_dict`` of each model or optimizer."""


def describe_modules(modules: Iterable[torch.nn.Module], saved: Sequence[torch.Tensor]) -> States:
    """The ``state_dict`` of each model, in which each tensor of ``saved`` is replaced by its index there."""
    numbers = {id(tensor): number for number, tensor in enumerate(saved)}
    return [
        {
            plain_name(name): numbers.get(id(tensor), tensor)
            for name, tensor in torch.nn.Module.state_dict(module, keep_vars=True).items()
            if isinstance(tensor, torch.Tensor)
        }
        for module in modules
    ]


def read_states(reader: CheckpointReader) -> tuple[States, States]:
    """The state dicts of a checkpoint's models and optimizers, in the order of their creation.

    Raises:
        StorageError: a file is damaged.
    """
    found = unpack_tree(reader.script_state())
    pairs = list(reader.per_tensor())
    values = [state.values for _, state in pairs]
    shapes = found["shapes"]
    saved = [*map(_shape, values, shapes), *found["buffers"]]
    models = [
        {plain_name(name): saved[tensor] if isinstance(tensor, int) else tensor for name, tensor in model.items()}
        for model in found["models"]
    ]
    for model, extra in zip(models, found.get("extra", ()), strict=False):
        model.update(extra)
    states = {tensor.key: state.optimizer_state for tensor, state in pairs}
    moments = join_optimizer_state(states, [tensor for tensor, _ in pairs], dict(enumerate(shapes)))
    optimizers: States = []
    first = 0
    rests = found.get("on_workers", {}).get("optimizers")
    for numbers, groups in zip(found["numbers"], found["groups"], strict=True):
        state = {number: moments[tensor] for tensor, number in enumerate(numbers, first) if tensor in moments}
        rest = rests[len(optimizers)] if rests else {}
        for number, more in rest.pop("state", {}).items():
            state[number] = state[number] | more if number in state else more
        optimizers.append({"state": state, "param_groups": groups, **rest})
        first += len(numbers)
    return models, optimizers


def table_prefixes(models: States, sizes: Sequence[tuple[str, int, int]]) -> list[list[str]]:
    """For each table, the prefixes of its entries after `flatten`. A table that modules share has several."""
    entries = flatten(models).items()
    return [_prefixes(entries, weight) for weight in _placeholders(models, sizes)]


def insert_tables(models: States, saved: CheckpointReader, *, whole: bool | Sequence[bool], folder: Path) -> None:
    """Insert embedding tables into the state dicts of their models.

    Args:
        models: state dicts without the tables.
        saved: the checkpoint that has the tables.
        whole: for all tables or for each, export a dense ``torch.nn.Embedding`` weight, with initial values in
            untrained rows. Otherwise, and always for tables with unbounded ids, export `KeyedRows`.
        folder: holds the temporary files that back large tensors.
    """
    sizes = saved.metadata.get("tables", [])
    forms = [whole] * len(sizes) if isinstance(whole, bool) else whole
    tables = saved_tables(sizes, saved.tables(), seeded=unpack_tree(saved.script_state()).get("seeded", ()))
    for table, weight, is_whole in zip(tables, _placeholders(models, sizes), forms, strict=True):
        if is_whole and table.num_rows != ANY_ID:
            entries = {"weight": table_matrix(table, folder)}
        else:
            rows = merge_keyed(sorted_runs(table, folder), table.dim, folder)
            initial = table.initial if table.is_seeded else None
            entries = KeyedRows(torch.from_numpy(rows.ids), torch.from_numpy(rows.rows), initial).entries("")
        for state in models:
            for prefix in _prefixes(state.items(), weight):
                state |= {prefix + name: tensor for name, tensor in entries.items()}
                if "weight" not in entries:
                    del state[f"{prefix}weight"]


def table_matrix(table: SavedTable, folder: Path | None) -> torch.Tensor:
    """All rows of a sized table of a checkpoint, backed by a temporary file in ``folder``.

    Raises:
        StorageError: there is no space for it.
    """
    assert table.initial is not None
    folder = folder or Path(tempfile.gettempdir())
    num_bytes = 4 * table.num_rows * table.dim
    if (free_bytes := shutil.disk_usage(folder).free) < num_bytes:
        raise StorageError(
            f"cannot export a table of {table.num_rows} rows: it takes {format_bytes(num_bytes)}, {folder} has"
            f" {format_bytes(free_bytes)} free; use --trained-rows, or a larger disk"
        )
    base = partial(initial_rows, dim=table.dim, initial=table.initial)
    shape = table.num_rows, table.dim
    return torch.from_numpy(merge_matrix(base, sorted_runs(table, folder), shape=shape, folder=folder))


def write_states(path: Path, models: States, optimizers: States) -> None:
    """Write state dicts to a file, atomically.

    A ``.safetensors`` file holds only the models' tensors; several models are prefixed as in a ``ModuleList``. Any
    other file holds ``{"model": ..., "optimizer": ...}``, with lists if there are several.

    Raises:
        StorageError: the file cannot be written.
    """
    if path.suffix == ".safetensors":
        state = flatten(models)
        write_tensors(path, state, model_id=export_id(state))
        return
    with replacing(path) as part:
        found = {"model": models, "optimizer": optimizers}
        torch.save({name: each[0] if len(each) == 1 else each for name, each in found.items()}, part)


def _placeholders(models: States, sizes: Sequence[tuple[str, int, int]]) -> list[torch.Tensor]:
    """The empty weight of each table. Tables of different models may have the same name."""
    found: dict[int, torch.Tensor] = {}
    for name, _, dim in sizes:
        key = f"{plain_name(name)}.weight".removeprefix(".")
        named = (model[key] for model in models if key in model)
        weight = next(each for each in named if each.shape == (0, dim) and id(each) not in found)
        found[id(weight)] = weight
    return list(found.values())


def _prefixes(entries: Iterable[tuple[str, Any]], weight: torch.Tensor) -> list[str]:
    return [name.removesuffix("weight") for name, each in entries if each is weight]


def _shape(values: Array, like: torch.Tensor) -> torch.Tensor:
    """Give flat values the shape and dtype of a parameter."""
    flat = torch.from_numpy(values)
    if like.is_complex():
        flat = torch.view_as_complex(flat.view(like.numel(), 2))
    return flat.view(like.shape).to(like.dtype)
