"""Incremental exports: the difference between two exported models. ``docs/reference/formats.md`` has the format.

It is found by comparing rows, so training records nothing, and it needs no earlier checkpoint.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from hpcps.checkpoint.export import insert_tables, read_states, table_prefixes
from hpcps.checkpoint.export_file import Export, export_id, flatten, read_export, write_tensors
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.sorted_rows import Patch, compare_keyed, compare_matrices, merge_keyed, merge_matrix
from hpcps.core.units import counted
from hpcps.errors import StorageError

__all__ = ["apply_increments", "write_increment"]

_PATCH = ("changed_ids", "changed_rows", "evicted_ids")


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
