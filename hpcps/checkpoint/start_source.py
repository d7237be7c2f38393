"""The servers' side of a warm start: matches a checkpoint or export of another job with this job's model, by name.

Each server reads its own embedding rows. The first one sends all other values to the first worker, so workers need
neither the files nor the memory for a table.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch

from hpcps.checkpoint.directory import newest_checkpoint
from hpcps.checkpoint.export import read_states, table_matrix, table_prefixes
from hpcps.checkpoint.export_file import flatten, read_export
from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.keyed_rows import ENTRIES, KeyedRows, row_chunks
from hpcps.checkpoint.messages import StartEntry, StartRequest, StartResult
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import Chunk, SavedTable, saved_tables
from hpcps.engine.server.rules import restore_numbers_
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.errors import ConfigError, HpcpsError, StorageError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.protocol.update_rule import RuleSpec

__all__ = ["answer_start", "state_kind"]

_STATE_OPTIONS = ("amsgrad", "centered", "momentum")
"""The options of torch's optimizers that add entries to the state of a parameter."""


@dataclass(slots=True, kw_only=True)
class _Source:
    """What a job starts from, by the names of `flatten`.

    Args:
        path: the checkpoint or file.
        values: the entries of the state dicts. An export's tables are among them.
        tables: a checkpoint's tables, by their prefix.
        states: the `state_kind` and optimizer state of parameters.
        objects: the names of the objects that the other job had registered.
        is_unfinished: it is a checkpoint from before the end of training.
    """

    path: Path
    values: dict[str, Any]
    tables: dict[str, SavedTable] = field(default_factory=dict)
    states: dict[str, tuple[str, dict[str, Any]]] = field(default_factory=dict)
    objects: Sequence[str] = ()
    is_unfinished: bool = False


def state_kind(optimizer: str, group: Mapping[str, Any]) -> str:
    """A text that is equal for parameter groups that can use each other's optimizer state."""
    return " ".join([optimizer, *(name for name in _STATE_OPTIONS if group.get(name))])


def answer_start(request: StartRequest, *, server: int, hook: SnapshotHook) -> Iterator[StartEntry | StartResult]:
    """Load this server's rows, and yield the responses to the first worker."""
    try:
        source = _open(Path(request.path))
        notes = []
        seeded = []
        for number, (prefixes, dim) in enumerate(zip(request.tables, request.dims, strict=True)):
            found = [table for prefix in prefixes if (table := _take_table(source, prefix, dim)) is not None]
            notes.append(hook.start_from(number, found[0]) if found else "")
            seeded.append(any(table.is_seeded for table in found))
        for name, shape in zip(request.names, request.shapes, strict=True):
            if server == 0 and _has_value(source, name, shape):
                kind, state = source.states.get(name, ("", {}))
                yield StartEntry(server=server, body=pack_tree([name, source.values.pop(name), kind, state]))
    except (HpcpsError, OSError) as error:
        yield StartResult(server=server, problem=str(error))
        return
    yield StartResult(
        server=server,
        path=str(source.path),
        tables=notes,
        seeded=seeded,
        left_out=_describe_rest(source),
        is_unfinished=source.is_unfinished,
    )


def _open(path: Path) -> _Source:
    if path.is_dir():
        return _open_checkpoint(newest_checkpoint(path))
    if not path.exists():
        raise StorageError("there is no such file or directory; name a checkpoint or export that all servers can read")
    export = read_export(path)
    if export.parent:
        raise ConfigError("it is an increment; merge it into its base with hpcps ckpt apply, and start from the result")
    return _Source(path=path, values=export.state)


def _open_checkpoint(path: Path) -> _Source:
    reader = CheckpointReader(path, with_residuals=False)
    about = reader.metadata
    script = unpack_tree(reader.script_state())
    models, optimizers = read_states(reader)
    source = _Source(
        path=path,
        values=flatten(models),
        states=_states_by_name(script, optimizers, about["rules"]),
        objects=list(script["kept"]),
        is_unfinished=script.get("loop", {}).get("replay", {}).get("place", "end") != "end",
    )
    sizes = about.get("tables", [])
    tables = saved_tables(sizes, reader.tables(), rules=about.get("table_rules", ()), seeded=script.get("seeded", ()))
    for table, prefixes in zip(tables, table_prefixes(models, sizes), strict=True):
        for prefix in prefixes:
            del source.values[f"{prefix}weight"]
            source.tables[prefix] = table
    return source


def _states_by_name(
    script: Mapping[str, Any], optimizers: Sequence[Mapping[str, Any]], rules: Sequence[str]
) -> dict[str, tuple[str, dict[str, Any]]]:
    for optimizer, numbers in zip(optimizers, script.get("on_workers", {}).get("numbers", ()), strict=False):
        restore_numbers_(optimizer["state"].values(), numbers)
    trained = [(part, number) for part, numbers in enumerate(script["numbers"]) for number in numbers]
    entries = flatten(script["models"]).items()
    places = {name: trained[at] for name, at in entries if isinstance(at, int) and at < len(trained)}
    if len(script["models"]) == 1:
        for part, late in enumerate(script.get("late", ())):
            places |= flatten([{each["name"]: (part, number) for number, each in late.items() if each["name"]}])
    found = {}
    for name, (part, number) in places.items():
        group = next(group for group in optimizers[part]["param_groups"] if number in group["params"])
        found[name] = state_kind(RuleSpec.from_json(rules[part]).kind, group), optimizers[part]["state"].get(number, {})
    return found


def _take_table(source: _Source, prefix: str, dim: int) -> SavedTable | None:
    """Remove and return the rows of this name and width, whether they are a table, ids and rows, or a matrix."""
    if prefix in source.tables:
        return source.tables.pop(prefix) if source.tables[prefix].dim == dim else None
    keyed = KeyedRows.find(source.values, prefix)
    rows = keyed.rows if keyed is not None else source.values.get(f"{prefix}weight")
    if not isinstance(rows, torch.Tensor) or rows.shape[1:] != (dim,) or (keyed is None and not len(rows)):
        return None
    for name in ("weight", *ENTRIES):
        source.values.pop(prefix + name, None)

    def chunks() -> Iterator[Chunk]:
        return ((ids, values, values[:, :0]) for ids, values in row_chunks(keyed or rows))

    table = SavedTable(num_rows=len(rows), dim=dim, num_stored=len(rows), chunks=chunks)
    if keyed is None:
        return table
    return replace(table, num_rows=ANY_ID, initial=keyed.initial, is_seeded=bool(keyed.initial))


def _has_value(source: _Source, name: str, shape: str) -> bool:
    """Whether the source has an entry of a shape. A table that is a dense parameter now becomes one."""
    prefix = name.removesuffix("weight")
    table = source.tables.get(prefix)
    if table is not None and shape == str([table.num_rows, table.dim]):
        source.values[name] = table_matrix(source.tables.pop(prefix), None)
    return name in source.values and shape in ("", _shape(source.values[name]))


def _shape(value: object) -> str:
    return str(list(value.shape)) if isinstance(value, torch.Tensor) else ""


def _describe_rest(source: _Source) -> list[str]:
    found = [f"table {prefix.removesuffix('.')!r} of width {table.dim}" for prefix, table in source.tables.items()]
    found += [f"{name} {_shape(value)}".rstrip() for name, value in source.values.items()]
    return found + [f"{name} of job.checkpoint" for name in source.objects]
