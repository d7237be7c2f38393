"""Dataset checks: which fast paths return the same samples as ``dataset[i]``, and whether workers hold the same data.

No fast path bypasses a method that a subclass overrides.
"""

from __future__ import annotations

import hashlib
from typing import Any, TypeGuard, TypeVar

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpcps.torch.hdf5.dataset import HDF5Dataset
from hpcps.torch.hdf5.values import to_bytes

__all__ = ["digest_samples", "is_built_in", "reads_like", "without_bypass"]

_Base = TypeVar("_Base")
_READERS = ("__getitem__", "__getitems__", "__len__")
_ROWS = 16
"""Samples that are hashed from a tensor dataset or a file."""


def reads_like(dataset: Any, base: type[_Base]) -> TypeGuard[_Base]:
    """Whether a dataset is an instance of ``base`` that overrides none of the methods that define its samples."""
    return (
        isinstance(dataset, base)
        and "__getitems__" not in vars(dataset)
        and all(getattr(type(dataset), name, None) is getattr(base, name, None) for name in _READERS)
    )


def without_bypass(dataset: Any) -> Any:
    """Return the dataset, with ``__getitems__`` hidden if it would bypass a ``__getitem__``."""
    return _SampleBySample(dataset) if _bypasses(dataset) else dataset


def _bypasses(dataset: Any) -> bool:
    """Whether ``__getitems__`` is inherited from above ``__getitem__`` or forwarded by a wrapper's ``__getattr__``."""
    if getattr(dataset, "__getitems__", None) is None or "__getitems__" in getattr(dataset, "__dict__", ()):
        return False
    for owner in type(dataset).__mro__:
        if "__getitems__" in vars(owner):
            return owner is Subset and _bypasses(dataset.dataset)
        if "__getitem__" in vars(owner):
            break
    return True


class _SampleBySample:
    """Hides a dataset's batched read. Attributes are forwarded, so that a ``worker_init_fn`` can get and set them."""

    __getitems__ = None

    def __init__(self, dataset: Any) -> None:
        vars(self)["_wrapped"] = dataset

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getitem__(self, number: int) -> Any:
        return self._wrapped[number]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return _SampleBySample, (self._wrapped,)


def is_built_in(dataset: Any) -> bool:
    """Whether `digest_samples` covers the values of a dataset."""
    if reads_like(dataset, Subset):
        return is_built_in(dataset.dataset)
    if reads_like(dataset, ConcatDataset):
        return all(map(is_built_in, dataset.datasets))
    return reads_like(dataset, TensorDataset) or reads_like(dataset, HDF5Dataset)


def digest_samples(dataset: Any) -> str:
    """Hash a few samples of a built-in dataset type. Returns "" for other types, whose samples may be expensive."""
    if reads_like(dataset, Subset):
        return _hash(np.asarray(dataset.indices, np.int64).tobytes(), digest_samples(dataset.dataset).encode())
    if reads_like(dataset, ConcatDataset):
        return _hash(*(digest_samples(each).encode() for each in dataset.datasets))
    if reads_like(dataset, TensorDataset) or reads_like(dataset, HDF5Dataset):
        rows = torch.linspace(0, len(dataset) - 1, min(_ROWS, len(dataset)), dtype=torch.float64, device="cpu").long()
        if isinstance(dataset, HDF5Dataset):
            return _hash(*map(to_bytes, dataset.read(rows)))
        some = [tensor.detach()[rows.to(tensor.device)].cpu().contiguous() for tensor in dataset.tensors]
        return _hash(*(_summarize(rows.reshape(-1)) for rows in some if not rows.is_complex()))
    return ""


def _summarize(values: torch.Tensor) -> bytes:
    """Return integers as they are, and three digits of a projection of floats, whose last bits depend on the CPU."""
    if not values.is_floating_point():
        return values.view(torch.uint8).numpy().tobytes()
    finite = np.nan_to_num(values.double().numpy(), posinf=1.0, neginf=-1.0)
    return f"{(finite * np.sin(np.arange(1, len(finite) + 1))).sum():.2e}".encode()


def _hash(*parts: bytes) -> str:
    return hashlib.sha256(b"|".join(parts)).hexdigest()[:16] if any(parts) else ""
