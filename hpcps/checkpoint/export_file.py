"""Reads and writes the files of exports, whose tensors may be larger than memory.

The safetensors library copies tensors when it writes them, and maps a file writably, which the kernel refuses beyond
the size of memory. So it only validates files here.
"""

from __future__ import annotations

import hashlib
import json
import os
import pickle
import struct
import uuid
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch

from hpcps.comm.channel import Array
from hpcps.core.names import plain_name
from hpcps.errors import StorageError

__all__ = ["Export", "as_bytes", "export_id", "flatten", "read_export", "replacing", "write_tensors"]

_Value = TypeVar("_Value")

_CODES = {
    "bool": "BOOL",
    "bfloat16": "BF16",
    "complex64": "C64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float8_e8m0fnu": "F8_E8M0",
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"{kind}{bits}": f"{kind[0].upper()}{bits}" for kind in ("int", "uint") for bits in (8, 16, 32, 64)},
}
"""The name in safetensors of each dtype of torch."""
_LENGTH = struct.Struct("<Q")
_ID, _PARENT = "hpcps.id", "hpcps.parent"


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """An exported file.

    Args:
        path: where it is.
        state: its entries, named as in a ``.safetensors`` file. The tensors are read-only memory maps.
        id: the `export_id` of the model; empty: the file has none.
        parent: for an increment, the id of the model that it applies to; else empty.
    """

    path: Path
    state: dict[str, Any]
    id: str = ""
    parent: str = ""


def flatten(models: Sequence[Mapping[str, _Value]]) -> dict[str, _Value]:
    """Join state dicts; several are prefixed as in a ``ModuleList``."""
    return {
        (f"{index}." if len(models) > 1 else "") + plain_name(name): value
        for index, model in enumerate(models)
        for name, value in model.items()
    }


def export_id(state: Mapping[str, Any]) -> str:
    """Hash all tensors, so that equal models have the same id however they were exported."""
    digest = hashlib.sha256()
    for name, tensor in sorted(_tensors(state).items()):
        digest.update(f"{name} {tensor.dtype} {list(tensor.shape)}".encode())
        digest.update(as_bytes(tensor).data)
    return digest.hexdigest()[:16]


def read_export(path: Path) -> Export:
    """Open an export, an increment, or a state dict that ``torch.save`` has written.

    Raises:
        StorageError: it is unreadable, or none of these.
    """
    from safetensors import SafetensorError, safe_open

    try:
        if path.suffix == ".safetensors":
            with safe_open(path, "np"):
                return _map_tensors(path)
        found = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    except (OSError, RuntimeError, KeyError, pickle.UnpicklingError, SafetensorError) as error:
        reason = getattr(error, "strerror", None) or str(error).partition("\n")[0]
        raise StorageError(f"cannot read {path}: {reason}; need a file of hpcps ckpt export") from error
    if isinstance(found, dict) and isinstance(found.get("model"), dict | list):
        found = found["model"]
    models = found if isinstance(found, list) else [found]
    if not all(isinstance(model, dict) and all(isinstance(name, str) for name in model) for model in models):
        raise StorageError(f"cannot read {path}: it holds no state dict; need a file of hpcps ckpt export")
    return Export(path=path, state=flatten(models))


def write_tensors(path: Path, state: Mapping[str, Any], *, model_id: str, parent: str = "") -> None:
    """Write the tensors of a state dict as a ``.safetensors`` file, atomically.

    Raises:
        StorageError: the file cannot be written, or the format lacks a dtype.
    """
    tensors = sorted(_tensors(state).items(), key=lambda pair: (-pair[1].itemsize, pair[0]))  # keeps them aligned
    header: dict[str, Any] = {"__metadata__": {"format": "pt", _ID: model_id} | ({_PARENT: parent} if parent else {})}
    end = 0
    for name, tensor in tensors:
        code = _CODES.get(str(tensor.dtype).removeprefix("torch."))
        if code is None:
            raise StorageError(f"cannot write {path}: the format has no {tensor.dtype} for {name}; export to NAME.pt")
        header[name] = {"dtype": code, "shape": list(tensor.shape), "data_offsets": [end, end + tensor.nbytes]}
        end += tensor.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _LENGTH.size)
    with replacing(path) as part, open(part, "wb") as file:
        file.write(_LENGTH.pack(len(text)) + text)
        file.writelines(as_bytes(tensor).data for _, tensor in tensors)


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield the name of a temporary file, which replaces ``path`` once it is written.

    Raises:
        StorageError: it cannot be written.
    """
    part = path.with_name(f"{path.name}.{uuid.uuid4().hex[:8]}.partial")
    try:
        yield part
        with part.open("rb") as file:
            os.fsync(file.fileno())  # or a crash of the host could leave neither the old file nor the new one
        part.replace(path)
    except (OSError, RuntimeError) as error:
        raise StorageError(f"cannot write {path}: {error}") from error
    finally:
        part.unlink(missing_ok=True)


def _map_tensors(path: Path) -> Export:
    data = np.memmap(path, np.uint8, "r")
    first = _LENGTH.size + _LENGTH.unpack_from(data.data)[0]
    header = json.loads(data[_LENGTH.size : first].tobytes())
    metadata = header.pop("__metadata__", None) or {}
    dtypes = {code: name for name, code in _CODES.items()}
    state = {}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given NumPy array is not writable")
        for name, entry in header.items():
            begin, end = entry["data_offsets"]
            dtype = getattr(torch, dtypes[entry["dtype"]])
            raw = torch.from_numpy(data[first + begin : first + end])
            state[name] = (raw.view(dtype) if end > begin else raw.to(dtype)).view(entry["shape"])
    return Export(path=path, state=state, id=metadata.get(_ID, ""), parent=metadata.get(_PARENT, ""))


def _tensors(state: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    return {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}


def as_bytes(tensor: torch.Tensor) -> Array:
    """The contents of a tensor; a view if it is contiguous and on the host."""
    if not tensor.numel():
        return np.empty(0, np.uint8)
    return tensor.detach().cpu().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
