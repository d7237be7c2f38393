"""Serializes a script's state (the ``state_dict`` of schedulers, scalers and models) without pickle.

Numbers, strings, None, lists, tuples, sets and dicts become JSON, which refers to tensors and arrays by index. A type
that JSON lacks becomes an object with a single key that starts with ``$``. A value that would not load as an equal
one is refused when it is saved.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from typing import Any, NoReturn

import numpy as np
import torch
from numpy.lib.format import descr_to_dtype

from hpcps.errors import ConfigError
from hpcps.protocol.arrays import read_arrays, write_arrays
from hpcps.worker.client import Array

__all__ = ["pack_tree", "unpack_tree"]

_TEXT = "text"
_FACTORIES = {kind.__name__: kind for kind in (bool, int, float, str, list, tuple, set, dict, deque, Counter)}
"""The ``defaultdict`` factories that are saved. ``stateful.py`` takes any other from the script's own object."""
_TAGS = ((tuple, "$tuple"), (set, "$set"), (frozenset, "$frozenset"))
_MAX_DEPTH = 64
"""Levels of containers. Loading takes up to six frames of Python's stack for each."""
_MAX_DECIMAL_BITS = 2048
"""Python may refuse to convert an int of more than 640 digits to decimal text."""


def pack_tree(value: object, *, name: str = "state") -> bytes:
    """Serialize a value, which an error calls ``name``.

    Raises:
        ConfigError: the value contains something that could not be loaded again.
    """
    arrays: dict[str, Array] = {}
    text = json.dumps(_write(value, arrays, name)).encode()
    return write_arrays({_TEXT: np.frombuffer(text, np.uint8), **arrays})


def unpack_tree(data: bytes) -> Any:
    """Deserialize the output of `pack_tree`."""
    arrays = read_arrays(data)
    return _read(json.loads(arrays.pop(_TEXT).tobytes()), arrays)


def _write(value: Any, arrays: dict[str, Array], where: str, depth: int = 0) -> Any:
    if isinstance(value, int) and value.bit_length() > _MAX_DECIMAL_BITS:
        return {"$int": hex(value)}
    if value is None or isinstance(value, (bool, int, float, str)):
        return float(value) if isinstance(value, np.float64) else value
    if isinstance(value, bytes):
        return {"$bytes": _add(np.frombuffer(value, np.uint8), arrays)}
    if isinstance(value, torch.dtype):
        return {"$dtype": str(value).removeprefix("torch.")}
    if isinstance(value, np.generic):
        return {"$scalar": _write_array(np.asarray(value), arrays, where)}
    if isinstance(value, np.ndarray):
        return _write_array(value, arrays, where)
    if isinstance(value, torch.Tensor):
        return _write_tensor(value, arrays, where)
    if not isinstance(value, (dict, list, tuple, set, frozenset, deque)):
        _refuse(where, f"it is a {type(value).__name__}", "numbers, text, tensors, or lists and dicts of them")
    if depth == _MAX_DEPTH:
        _refuse(f"{where[:80]}...", f"it contains itself, or has over {_MAX_DEPTH} levels", "fewer levels")
    if isinstance(value, (dict, set, frozenset)):
        _check_keys(value, where)
    if isinstance(value, dict):
        return _write_dict(value, arrays, where, depth + 1)
    items = [_write(each, arrays, f"{where}[{index}]", depth + 1) for index, each in enumerate(value)]
    if isinstance(value, deque):
        return {"$deque": [items, value.maxlen]}
    return next(({tag: items} for kind, tag in _TAGS if isinstance(value, kind)), items)


def _write_dict(value: dict[Any, Any], arrays: dict[str, Array], where: str, depth: int) -> Any:
    pairs = [
        [_write(key, arrays, where, depth), _write(each, arrays, f"{where}[{key!r}]", depth)]
        for key, each in value.items()
    ]
    if isinstance(value, Counter):
        return {"$counter": pairs}
    factory = value.default_factory if isinstance(value, defaultdict) else None
    if names := [name for name, kind in _FACTORIES.items() if kind is factory]:
        return {"$defaultdict": [*names, pairs]}
    plain = all(isinstance(key, str) and not key.startswith("$") for key in value)
    return dict(pairs) if plain else {"$dict": pairs}


def _check_keys(keys: Iterable[object], where: str) -> None:
    """Refuse a key or a member of a set that no lookup would find after loading."""
    for key in keys:
        if isinstance(key, (torch.Tensor, np.ndarray, dict, list, set, deque)):
            _refuse(where, f"one of its keys is a {type(key).__name__}", "names or numbers as keys")
        if isinstance(key, tuple):
            _check_keys(key, where)


def _write_tensor(value: torch.Tensor, arrays: dict[str, Array], where: str) -> Any:
    if torch.nn.parameter.is_lazy(value):
        _refuse(where, "it is an uninitialized tensor", "a forward pass through its lazy module first")
    if value.is_quantized or value.is_nested or value.layout != torch.strided:
        _refuse(where, "it is a sparse, nested or quantized tensor", "a dense one")
    if value.is_meta:
        return {"$meta": [str(value.dtype), list(value.shape)]}
    host = value.detach()
    if type(host).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        _refuse(where, f"it is a {type(value).__name__}, which keeps its data elsewhere", "a plain tensor")
    flat = host.cpu().resolve_conj().resolve_neg().contiguous().reshape(-1)
    flat = flat.as_strided(flat.shape, (1,))  # a single element counts as contiguous with any stride
    return {"$tensor": [_add(flat.view(torch.uint8).numpy(), arrays), str(host.dtype), list(host.shape)]}


def _write_array(value: Array, arrays: dict[str, Array], where: str) -> Any:
    if isinstance(value, np.ma.MaskedArray):
        _refuse(where, "it is a masked array", "its data and its mask as two arrays")
    dtype = value.dtype
    try:
        description: Any = dtype.str if dtype.names is None else dtype.descr
        is_exact = not dtype.hasobject and descr_to_dtype(description) == dtype
    except (TypeError, ValueError):  # such as fields that overlap or are out of order
        is_exact = False
    if not is_exact:
        _refuse(where, f"it is an array of dtype {dtype}", "a list, or an array of numbers, text or packed records")
    data = np.ascontiguousarray(value).reshape(-1).view(np.uint8) if value.nbytes else np.empty(0, np.uint8)
    return {"$array": [_add(data, arrays), _write(description, arrays, where), list(value.shape)]}


def _refuse(where: str, got: str, need: str) -> NoReturn:
    raise ConfigError(f"cannot save {where}: {got}; need {need}")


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
        dtype = descr_to_dtype(_read(dtype, arrays))
        return arrays[name].view(dtype).reshape(shape) if arrays[name].size else np.zeros(shape, dtype)
    return _KINDS[kind](_read(inner, arrays))


_KINDS: dict[str, Callable[[Any], Any]] = {
    "$tuple": tuple,
    "$set": set,
    "$frozenset": frozenset,
    "$int": lambda digits: int(digits, 16),
    "$dict": dict,
    "$deque": lambda inner: deque(*inner),
    "$dtype": lambda name: getattr(torch, name),
    "$scalar": lambda array: array[()],
    "$defaultdict": lambda inner: defaultdict(_FACTORIES[inner[0]], inner[1]),
    "$counter": lambda pairs: Counter(dict(pairs)),
}
