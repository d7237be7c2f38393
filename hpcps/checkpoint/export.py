"""Exports a checkpoint to a file that plain PyTorch can load without hpcps."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps import kernels
from hpcps.core.layout import Shard
from hpcps.core.names import plain_name
from hpcps.errors import StorageError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.torch.state.optimizer_state import OptimizerStates, join_optimizer_state
from hpcps.torch.state.serialization import unpack_tree
from hpcps.worker.client import Array

__all__ = ["describe_modules", "join_states", "insert_tables", "write_states"]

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


def join_states(
    script_state: bytes, *, tensors: Sequence[Shard], values: Sequence[Array], states_by_key: OptimizerStates
) -> tuple[States, States]:
    """The state dicts of a job's models and optimizers, in the order of their creation.

    Args:
        script_state: a worker's saved script state.
        tensors: all trained tensors, each as a shard of its own.
        values: the values of each tensor.
        states_by_key: the optimizer state of each tensor.
    """
    found = unpack_tree(script_state)
    shapes = found["shapes"]
    saved = [*map(_shape, values, shapes), *found["buffers"]]
    models = [
        {plain_name(name): saved[tensor] if isinstance(tensor, int) else tensor for name, tensor in model.items()}
        for model in found["models"]
    ]
    for model, extra in zip(models, found.get("extra", ()), strict=False):
        model.update(extra)
    moments = join_optimizer_state(states_by_key, tensors, dict(enumerate(shapes)))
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


def insert_tables(
    models: States, sizes: Sequence[tuple[str, int, int]], parts: Sequence[dict[str, Array]], *, whole: bool
) -> None:
    """Insert embedding tables into the state dicts of their models.

    Args:
        models: state dicts without the tables.
        sizes: name, number of rows and width of each table.
        parts: the rows that each server saved.
        whole: export a dense ``torch.nn.Embedding`` weight, with initial values in untrained rows. Otherwise, and
            always for tables with unbounded ids, export ``ids`` and ``rows`` of the trained rows.
    """
    for index, (name, num_rows, dim) in enumerate(sizes):
        prefix = f"{plain_name(name)}." if plain_name(name) else ""
        state = next(each for each in models if tuple(each.get(f"{prefix}weight", torch.empty(())).shape) == (0, dim))
        ids, values = (np.concatenate([part[f"{index}/{word}"] for part in parts]) for word in ("ids", "values"))
        if not whole or num_rows == ANY_ID:
            del state[f"{prefix}weight"]
            order = np.argsort(ids)
            state[f"{prefix}ids"] = torch.from_numpy(ids[order])
            state[f"{prefix}rows"] = torch.from_numpy(values.reshape(-1, dim)[order])
            continue
        seed, scale = (parts[0][f"{index}/{word}"][0] for word in ("seed", "scale"))
        table = kernels.RowTable(num_rows, dim, seed=int(seed), scale=float(scale), rule="sgd")
        rows = np.empty(num_rows * dim, np.float32)
        table.look_up(np.arange(num_rows), rows)
        rows.reshape(-1, dim)[ids] = values.reshape(-1, dim)
        state[f"{prefix}weight"] = torch.from_numpy(rows).view(-1, dim)


def write_states(path: Path, models: States, optimizers: States) -> None:
    """Write state dicts to a file, atomically.

    A ``.safetensors`` file holds only the models' tensors; several models are prefixed as in a ``ModuleList``. Any
    other file holds ``{"model": ..., "optimizer": ...}``, with lists if there are several.

    Raises:
        StorageError: the file cannot be written.
    """
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    part = path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}.partial")
    try:
        part.touch()
        mode = part.stat().st_mode
        if path.suffix == ".safetensors":
            named: dict[str, torch.Tensor] = {}
            for at, model in enumerate(models):
                prefix = f"{at}." if len(models) > 1 else ""
                # safetensors rejects shared memory
                named |= {prefix + name: each.clone() for name, each in model.items() if torch.is_tensor(each)}
            save_file(named, part, {"format": "pt"})
        else:
            found = {"model": models, "optimizer": optimizers}
            torch.save({name: each[0] if len(each) == 1 else each for name, each in found.items()}, part)
        part.chmod(mode)  # safetensors makes its files readable by the owner only
        part.replace(path)
    except (OSError, RuntimeError, SafetensorError) as error:
        raise StorageError(f"cannot write {path}: {error}") from error
    finally:
        part.unlink(missing_ok=True)


def _shape(values: Array, like: torch.Tensor) -> torch.Tensor:
    """Give flat values the shape and dtype of a parameter."""
    flat = torch.from_numpy(values)
    if like.is_complex():
        flat = torch.view_as_complex(flat.view(like.numel(), 2))
    return flat.view(like.shape).to(like.dtype)
