"""The workers' side of a warm start, in which a new job takes values and optimizer state from another job.

    first worker  ── StartRequest: the model's names and shapes ──▶ servers, which read their embedding rows
    first server  ── StartEntry for each other entry that fits ──▶ first worker ── broadcast ──▶ workers

Counters, the data position, hyperparameters and the script's registered objects stay the new job's own.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import torch

from hpcps.checkpoint.directory import newest_checkpoint
from hpcps.checkpoint.export import read_states, table_matrix, table_prefixes
from hpcps.checkpoint.export_file import flatten, read_export
from hpcps.checkpoint.hooks import SnapshotHook, SnapshotHooks
from hpcps.checkpoint.keyed_rows import ENTRIES, KeyedRows, row_chunks
from hpcps.checkpoint.messages import StartEntry, StartRequest, StartResult
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.saved_table import Chunk, SavedTable, saved_tables
from hpcps.checkpoint.update_state import publish_values
from hpcps.core.units import counted
from hpcps.errors import ConfigError, HpcpsError, StorageError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.protocol.update_rule import RuleSpec
from hpcps.torch.server.rules import restore_numbers_
from hpcps.torch.state.extra_state import read_extra_state, write_extra_state
from hpcps.torch.state.serialization import pack_tree, unpack_tree
from hpcps.torch.step.steps import Steps
from hpcps.torch.update.local_steps import LocalUpdate

__all__ = ["WarmStart", "answer_start"]

logger = logging.getLogger(__name__)


class WarmStart:
    """One warm start on one worker. Create and run it where state dicts omit the rows of tables.

    Args:
        steps: this worker's optimizer steps.
        hooks: those of the tables on the servers.
    """

    def __init__(self, steps: Steps, hooks: SnapshotHooks) -> None:
        self._hooks = hooks
        self._steps = steps
        self._client = steps.worker.client
        self._is_first = steps.worker.worker_index == 0
        self._modules = list(dict.fromkeys(model.module for model in steps.models))
        extras = [{name: (module, name) for name in read_extra_state(module)} for module in self._modules]
        self._extra = flatten(extras)
        entries = flatten([torch.nn.Module.state_dict(module, keep_vars=True) for module in self._modules])
        placeholders = hooks.placeholders()
        self._dims = [weight.shape[1] for weight in placeholders]
        self._tables = [
            [name.removesuffix("weight") for name, each in entries.items() if each is weight] for weight in placeholders
        ]
        others = {f"{prefix}weight" for prefixes in self._tables for prefix in prefixes} | self._extra.keys()
        self._tensors = {name: each for name, each in entries.items() if name not in others and torch.is_tensor(each)}
        self._loaded: set[str] = set()
        self._states: dict[int, tuple[str, dict[str, Any]]] = {}
        """The saved `state_kind` and optimizer state, by the ``id`` of a parameter."""

    def run(self, path: str) -> None:
        """Load all that fits, and log it. Collective over the workers.

        Raises:
            ConfigError: the path is unreadable, or has nothing in common with the model.
        """
        self._hooks.before_load()
        entries: list[StartEntry] = []
        data = msgspec.msgpack.encode((self._ask(path, entries), len(entries))) if self._is_first else b""
        result, num_entries = msgspec.msgpack.decode(self._client.broadcast_bytes(data), type=tuple[StartResult, int])
        if result.problem:
            raise ConfigError(f"cannot start from {path}: {result.problem}")
        if not num_entries and not any(result.tables):
            raise ConfigError(
                f"cannot start from {result.path}: no name and shape matches: it has {', '.join(result.left_out[:3])},"
                f" the model has {', '.join(self._describe_new(result)[:3])}; name the modules as in that job"
            )
        for _ in range(num_entries):
            self._load(*unpack_tree(self._client.broadcast_bytes(entries.pop().body if self._is_first else b"")))
        self._publish_values()
        num_states = self._load_optimizers()
        if self._is_first:
            self._report(result, num_states)
        for number, note in enumerate(result.tables):
            if note:
                self._hooks.note_loaded(number, is_seeded=result.seeded[number])

    def _ask(self, path: str, entries: list[StartEntry]) -> StartResult:
        """Have the servers read, and collect their entries."""
        control = self._client.control
        results: dict[int, StartResult] = {}
        control.register(StartEntry, entries.append)
        control.register(StartResult, lambda result: results.update({result.server: result}))
        request = StartRequest(
            rank=self._client.rank,
            path=path,
            names=[*self._tensors, *self._extra],
            shapes=[str(list(tensor.data.shape)) for tensor in self._tensors.values()] + [""] * len(self._extra),
            tables=self._tables,
            dims=self._dims,
        )
        num_servers = len(self._client.roles.servers) if self._tables else 1
        for server in range(num_servers):
            control.send_to_server(server, request)
        control.wait(f"the servers to read {path}", until=lambda: len(results) == num_servers)
        if failed := [result for result in results.values() if result.problem]:
            return failed[0]
        if len({result.path for result in results.values()}) > 1:
            return StartResult(server=0, problem="the servers see different newest checkpoints; name one of them")
        return results[0]

    def _load(self, name: str, value: Any, kind: str, state: dict[str, Any]) -> None:
        self._loaded.add(name)
        if name in self._extra:
            module, key = self._extra[name]
            write_extra_state(module, {key: value})
            return
        with torch.no_grad():
            self._tensors[name].copy_(value)
        self._states[id(self._tensors[name])] = kind, state

    def _publish_values(self) -> None:
        """Give the servers the values. Groups exist already if the script has fetched a batch."""
        site = self._steps.site
        if isinstance(site.update, LocalUpdate):
            site.update.merger.restart()
            site.enter_group()
        elif site.on_servers and len(self._client.grouping.groups) > 1:
            publish_values(self._steps)
        else:
            site.update.settle()

    def _load_optimizers(self) -> int:
        """Load the state of each parameter that has the same kind of optimizer; return their number."""
        site = self._steps.site
        total = 0
        for model in self._steps.models:
            kinds = [state_kind(model.rule.kind, group) for group in model.param_groups for _ in group["params"]]
            saved = [self._states.get(id(param), ("", {})) for param in model.all_params]
            found = {number: state for number, (kind, state) in enumerate(saved) if state and kind == kinds[number]}
            if not found:
                continue
            total += len(found)
            merged: Mapping[int, Mapping[str, Any]] = {**site.update.state_of(model), **found}
            if not site.on_servers:
                model.load_state(merged)
            if distribute := site.update.prepare_load(model, merged):
                distribute()
        return total

    def _describe_new(self, result: StartResult) -> list[str]:
        tables = zip(self._tables, self._dims, result.tables, strict=True)
        found = [f"table {_name(prefixes)!r} of width {dim}" for prefixes, dim, note in tables if not note]
        found += [f"{name} {list(each.data.shape)}" for name, each in self._tensors.items() if name not in self._loaded]
        return found + [name for name in self._extra if name not in self._loaded]

    def _report(self, result: StartResult, num_states: int) -> None:
        lines = [f"starting from {result.path}"]
        tables = zip(self._tables, result.tables, strict=True)
        lines += [f"  loaded table {_name(prefixes)!r}: {note}" for prefixes, note in tables if note]
        lines.append(f"  loaded {counted(len(self._loaded), 'dense tensor')}, {num_states} with optimizer state")
        lines.append(f"  new: {', '.join(self._describe_new(result)) or 'nothing'}")
        lines.append(f"  left out: {', '.join(result.left_out) or 'nothing'}")
        logger.info("%s", "\n".join(lines))
        sys.stderr.write("".join(f"hpcps: {line}\n" for line in lines))
        if result.is_unfinished:
            logger.warning(
                "%s was saved before the end of its job, whose remaining samples this job does not train on; to"
                " include them, let that job finish first",
                result.path,
            )


def _name(prefixes: Sequence[str]) -> str:
    return "".join(prefixes[:1]).removesuffix(".")


# The servers' side of a warm start: matches a checkpoint or export of another job with this job's model, by name.
#
# Each server reads its own embedding rows. The first one sends all other values to the first worker, so workers need
# neither the files nor the memory for a table.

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
    reader = CheckpointReader(path)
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
