"""Exports a checkpoint, or its changes since earlier exports, to a file that plain PyTorch can load without hpcps."""

from __future__ import annotations

import itertools
import shutil
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import torch

from hpcps.checkpoint.export_file import Export, export_id, flatten, read_export, replacing, write_tensors
from hpcps.checkpoint.keyed_rows import KeyedRows, initial_rows
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import SavedTable, saved_tables
from hpcps.checkpoint.sorted_rows import Patch, compare_keyed, compare_matrices, merge_keyed, merge_matrix, sorted_runs
from hpcps.core.names import plain_name
from hpcps.core.units import counted, format_bytes
from hpcps.errors import StorageError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.torch.state.optimizer_state import join_optimizer_state
from hpcps.torch.state.serialization import unpack_tree
from hpcps.worker.client import Array

__all__ = [
    "apply_increments",
    "describe_modules",
    "insert_tables",
    "read_states",
    "table_matrix",
    "table_prefixes",
    "write_increment",
    "write_states",
]

States: TypeAlias = list[dict[str, Any]]
"""The ``state_dict`` of each model or optimizer."""

_PATCH = ("changed_ids", "changed_rows", "evicted_ids")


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


# Incremental exports: the difference between two exported models. ``docs/reference/formats.md`` has the format.
#
# It is found by comparing rows, so training records nothing, and it needs no earlier checkpoint.


def write_increment(path: Path, saved: CheckpointReader, *, since: Sequence[Path], whole: bool) -> list[str]:
    """Write the difference between a checkpoint and earlier exports, and return a line about each table.

    Args:
        path: the new file; temporary files go beside it.
        saved: the checkpoint.
        since: a full export and its increments.
        whole: a new sized table is a matrix. The others keep the form that they have.

    Raises:
        StorageError: a file is damaged or cannot be written, or ``since`` is no chain.
    """
    old = apply_increments(since, path.parent)
    models, _ = read_states(saved)
    tables = table_prefixes(models, saved.metadata.get("tables", []))
    forms = [f"{first}weight" in old.state or (whole and f"{first}ids" not in old.state) for first, *_ in tables]
    insert_tables(models, saved, whole=forms, folder=path.parent)
    state = flatten(models)
    model_id = export_id(state)
    lines = []
    for prefix in (prefix for prefixes in tables for prefix in prefixes):
        text = "new, with all rows"
        if (patch := _take_patch(old.state, state, prefix=prefix, folder=path.parent)) is not None:
            arrays = patch.ids, patch.rows, patch.evicted
            state |= {prefix + name: torch.from_numpy(array) for name, array in zip(_PATCH, arrays, strict=True)}
            text = f"{counted(patch.ids.size, 'row')} changed, {patch.evicted.size} evicted"
        lines.append(f"table {prefix.removesuffix('.')!r}: {text}")
    write_tensors(path, state, model_id=model_id, parent=old.id)
    return lines


def apply_increments(paths: Sequence[Path], folder: Path) -> Export:
    """The model of a full export after its increments, if any; temporary files go to ``folder``.

    Raises:
        StorageError: a file is damaged, or does not follow the one before.
    """
    chain = [read_export(path) for path in paths]
    expected = _check_links(chain)
    state = dict(chain[-1].state)
    names = ", ".join(map(str, paths))
    damaged = f"cannot use {names}: the result differs from the exported model, so a file is damaged; restore it"
    for key in [key for key in state if len(chain) > 1 and key.rpartition(".")[2] == _PATCH[0]]:
        prefix = key.removesuffix(_PATCH[0])
        try:
            for name in _PATCH:
                del state[prefix + name]
            state |= _merge_table(chain, prefix, folder)
        except (LookupError, ValueError) as error:
            raise StorageError(damaged) from error
    if chain[-1].id and export_id(state) != expected:
        raise StorageError(damaged)
    return Export(path=paths[-1], state=state, id=expected)


def _take_patch(old: Mapping[str, Any], new: dict[str, Any], *, prefix: str, folder: Path) -> Patch | None:
    """If both models have a table in the same shape, remove it from the new one and return the difference."""
    ids, rows, weight = (prefix + name for name in ("ids", "rows", "weight"))
    if _are_alike(old.get(weight), new.get(weight), first_axis=0):
        return compare_matrices(old[weight].numpy(), new.pop(weight).numpy(), folder)
    if ids in old and _are_alike(old.get(rows), new.get(rows), first_axis=1):
        before = Patch(old[ids].numpy(), old[rows].numpy())
        return compare_keyed(before, Patch(new.pop(ids).numpy(), new.pop(rows).numpy()), folder)
    return None


def _check_links(chain: Sequence[Export]) -> str:
    """Return the id of the model at the end of a chain."""
    remedy = "name a full export, and then all of its increments in order"
    if chain[0].parent:
        raise StorageError(f"cannot begin with {chain[0].path}: it is an increment; {remedy}")
    current = chain[0].id or export_id(chain[0].state)
    for before, export in itertools.pairwise(chain):
        if export.parent != current:
            got = f"it follows model {export.parent}, not {current}" if export.parent else "it is a full export"
            raise StorageError(f"cannot apply {export.path} after {before.path}: {got}; {remedy}")
        current = export.id
    return current


def _merge_table(chain: Sequence[Export], prefix: str, folder: Path) -> dict[str, torch.Tensor]:
    """Apply a table's patches to its latest whole copy."""
    whole = max(index for index, export in enumerate(chain) if prefix + _PATCH[0] not in export.state)
    base = chain[whole].state
    patches = [Patch(*(export.state[prefix + name].numpy() for name in _PATCH)) for export in chain[whole + 1 :]]
    if f"{prefix}weight" in base:
        matrix = base[f"{prefix}weight"].numpy()
        rows = merge_matrix(matrix.__getitem__, patches, shape=matrix.shape, folder=folder)
        return {f"{prefix}weight": torch.from_numpy(rows)}
    first = Patch(base[f"{prefix}ids"].numpy(), base[f"{prefix}rows"].numpy())
    merged = merge_keyed([first, *patches], first.rows.shape[1], folder)
    return {f"{prefix}ids": torch.from_numpy(merged.ids), f"{prefix}rows": torch.from_numpy(merged.rows)}


def _are_alike(old: object, new: object, *, first_axis: int) -> bool:
    if not (isinstance(old, torch.Tensor) and isinstance(new, torch.Tensor)):
        return False
    return old.dtype == new.dtype and old.shape[first_axis:] == new.shape[first_axis:]
