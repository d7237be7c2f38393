"""The workers' side of a warm start, in which a new job takes values and optimizer state from another job.

    first worker  ── StartRequest: the model's names and shapes ──▶ servers, which read their embedding rows
    first server  ── StartEntry for each other entry that fits ──▶ first worker ── broadcast ──▶ workers

Counters, the data position, hyperparameters and the script's registered objects stay the new job's own.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import torch

from hpcps.checkpoint.export_file import flatten
from hpcps.checkpoint.hooks import SnapshotHooks
from hpcps.checkpoint.messages import StartEntry, StartRequest, StartResult
from hpcps.checkpoint.start_source import state_kind
from hpcps.checkpoint.update_state import publish_values
from hpcps.core.units import counted
from hpcps.engine.state.extra_state import read_extra_state, write_extra_state
from hpcps.engine.state.serialization import unpack_tree
from hpcps.engine.step.steps import Steps
from hpcps.engine.update.local_steps import LocalUpdate
from hpcps.errors import ConfigError

__all__ = ["WarmStart"]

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
