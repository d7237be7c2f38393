"""Serializes a script's state (the ``state_dict`` of schedulers, scalers and models) without pickle.

Numbers, strings, None, lists, tuples, sets and dicts become JSON, which refers to tensors and arrays by index. A type
that JSON lacks becomes an object with a single key that starts with ``$``.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from hpcps.errors import ConfigError
from hpcps.protocol.arrays import read_arrays, write_arrays
from hpcps.worker.client import Array

__all__ = ["pack_tree", "unpack_tree"]

_TEXT = "text"
_FACTORIES = {kind.__name__: kind for kind in (bool, int, float, str, list, tuple, set, dict, deque, Counter)}
"""The ``defaultdict`` factories that are saved. ``stateful.py`` takes any other from the script's own object."""


def pack_tree(value: object, *, name: str = "state") -> bytes:
    """Serialize a value, which an error calls ``name``.

    Raises:
        ConfigError: the value contains an unsupported type.
    """
    arrays: dict[str, Array] = {}
    text = json.dumps(_write(value, arrays, name)).encode()
    return write_arrays({_TEXT: np.frombuffer(text, np.uint8), **arrays})


def unpack_tree(data: bytes) -> Any:
    """Deserialize the output of `pack_tree`."""
    arrays = read_arrays(data)
    return _read(json.loads(arrays.pop(_TEXT).tobytes()), arrays)


def _write(value: Any, arrays: dict[str, Array], where: str) -> Any:
    if value is None or isinstance(value, (bool, int, float, str)):
        return value.item() if isinstance(value, np.generic) else value
    if isinstance(value, bytes):
        return {"$bytes": _add(np.frombuffer(value, np.uint8), arrays)}
    if isinstance(value, torch.dtype):
        return {"$dtype": str(value).removeprefix("torch.")}
    if isinstance(value, deque):
        return {"$deque": [_write(list(value), arrays, where), value.maxlen]}
    if isinstance(value, np.generic):
        return {"$scalar": _write(np.asarray(value), arrays, where)}
    if isinstance(value, torch.Tensor) and value.is_meta:
        return {"$meta": [str(value.dtype), list(value.shape)]}
    if isinstance(value, torch.Tensor) and (value.is_quantized or value.layout != torch.strided):
        raise ConfigError(f"cannot save {where}: it is a sparse or quantized tensor; need a dense one")
    if isinstance(value, torch.Tensor):
        host = value.detach().cpu().contiguous()
        return {
            "$tensor": [_add(host.reshape(-1).view(torch.uint8).numpy(), arrays), str(host.dtype), list(host.shape)]
        }
    if isinstance(value, np.ndarray):
        array = np.ascontiguousarray(value)
        return {"$array": [_add(array.reshape(-1).view(np.uint8), arrays), array.dtype.str, list(np.shape(value))]}
    if isinstance(value, dict):
        pairs = [[_write(key, arrays, where), _write(each, arrays, f"{where}[{key!r}]")] for key, each in value.items()]
        if isinstance(value, Counter):
            return {"$counter": pairs}
        factory = value.default_factory if isinstance(value, defaultdict) else None
        if names := [name for name, kind in _FACTORIES.items() if kind is factory]:
            return {"$defaultdict": [*names, pairs]}
        plain = all(isinstance(key, str) and not key.startswith("$") for key in value)
        return dict(pairs) if plain else {"$dict": pairs}
    if isinstance(value, (list, tuple, set, frozenset)):
        items = [_write(each, arrays, f"{where}[{index}]") for index, each in enumerate(value)]
        return items if isinstance(value, list) else {"$tuple" if isinstance(value, tuple) else "$set": items}
    raise ConfigError(
        f"cannot save {where}: it is a {type(value).__name__}; need numbers, text, tensors, or lists and dicts of them"
    )


def _add(data: Array, arrays: dict[str, Array]) -> str:
    name = str(len(arrays))
    arrays[name] = data
    return name


def _read(value: Any, arrays: dict[str, Array]) -> Any:
    if isinstance(value, list):
        return [_read(each, arrays) for each in value]
    if not isinstance(value, dict):
        return value
    if len(value) != 1 or not next(iter(value)).startswith("$"):
        return {key: _read(each, arrays) for key, each in value.items()}
    ((kind, inner),) = value.items()
    if kind == "$meta":
        dtype, shape = inner
        return torch.empty(shape, dtype=getattr(torch, dtype.removeprefix("torch.")), device="meta")
    if kind == "$tensor":
        name, dtype, shape = inner
        data = torch.from_numpy(arrays[name])
        kind = getattr(torch, dtype.removeprefix("torch."))
        return data.view(kind).view(shape) if data.numel() else torch.zeros(shape, dtype=kind, device="cpu")
    if kind == "$bytes":
        return arrays[inner].tobytes()
    if kind == "$array":
        name, dtype, shape = inner
        return arrays[name].view(dtype).reshape(shape)
    return _KINDS[kind](_read(inner, arrays))


_KINDS: dict[str, Callable[[Any], Any]] = {
    "$tuple": tuple,
    "$set": set,
    "$dict": dict,
    "$deque": lambda inner: deque(*inner),
    "$dtype": lambda name: getattr(torch, name),
    "$scalar": lambda array: array[()],
    "$defaultdict": lambda inner: defaultdict(_FACTORIES[inner[0]], inner[1]),
    "$counter": lambda pairs: Counter(dict(pairs)),
}
