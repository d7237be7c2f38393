"""``HDF5Dataset``: a map-style dataset that reads its samples from an HDF5 file on demand."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import Dataset

from hpcps.errors import DataError

__all__ = ["HDF5Dataset", "to_bytes"]


class HDF5Dataset(Dataset[Any]):
    """A dataset backed by an HDF5 file, for ``DistributedLoader`` or torch's ``DataLoader``.

    A sample is a tuple of tensors, as in a ``TensorDataset``. A batch is read in one call, which reads each HDF5 chunk
    at most once. The dataset is safe to use with DataLoader workers, and in a ``ConcatDataset`` of any number
    of files.

    Args:
        path: the HDF5 file.
        keys: the names of its datasets, each with one row per sample.
        transform: called with the values of one sample; returns the sample to use. Numbers and rows of variable length
            arrive as tensors, strings as ``str``, records as dicts by field name, and opaque data as ``bytes``.

    Raises:
        StorageError: the file is missing, damaged or still being written, or needs a missing file or filter.
        DataError: a key is missing, differs from the others in its number of rows, or needs a transform.

    Example:
        Read images and labels, and scale each image::

            import hpcps.torch as ht

            dataset = ht.HDF5Dataset("train.h5", "images", "labels", transform=lambda x, y: (x / 255, y))
            loader = ht.DistributedLoader(dataset, 256, job)
    """

    def __init__(self, path: str | os.PathLike[str], *keys: str, transform: Callable[..., Any] | None = None) -> None:
        from hpcps.datasets.hdf5.samples import SampleFile  # only a script that reads such a file loads h5py

        self._file = SampleFile(path, keys)
        self._transform = transform
        for key, dtype in zip(keys, self._file.dtypes, strict=True):
            if transform is None and not is_numeric(dtype):
                raise DataError(
                    f"cannot convert {key!r} of {self._file.path} to tensors: it has type {dtype}, need numbers; pass"
                    " transform=, which gets a string as str, a record as a dict and a row of variable length as a"
                    " tensor"
                )

    def __len__(self) -> int:
        return self._file.num_rows

    def __getitem__(self, number: int) -> Any:
        return (self._samples if self._overrides_item_only() else self.__getitems__)([number])[0]

    def __getitems__(self, numbers: Iterable[int]) -> list[Any]:
        """Read a batch of samples; one at a time if a subclass overrides ``__getitem__``."""
        return [self[number] for number in numbers] if self._overrides_item_only() else self._samples(numbers)

    def _overrides_item_only(self) -> bool:
        own = type(self)
        return own.__getitem__ is not HDF5Dataset.__getitem__ and own.__getitems__ is HDF5Dataset.__getitems__

    def _samples(self, numbers: Iterable[int]) -> list[Any]:
        samples = zip(*self.read(numbers), strict=True)
        return list(samples) if self._transform is None else [self._transform(*sample) for sample in samples]

    def read(self, numbers: Iterable[int]) -> list[Any]:
        """Read some samples without the transform. Returns per key a tensor with one row per sample, or a list."""
        rows = [self._row(number) for number in numbers]
        return [to_values(each) for each in self._file.read(rows)]

    def _row(self, number: int) -> int:
        try:
            return range(len(self))[operator.index(number)]
        except IndexError:
            raise IndexError(f"cannot read sample {number} of {self._file.path}: it has {len(self)}") from None


# Converts what h5py reads to the values of samples: tensors, strings, bytes, and dicts for records.


def is_numeric(dtype: np.dtype[Any]) -> bool:
    """Whether torch has this element type."""
    return dtype.base.kind in "biufc" and dtype.base.type not in (np.longdouble, np.clongdouble)


def to_values(rows: npt.NDArray[Any]) -> torch.Tensor | list[Any]:
    """Convert an array to one value per row: numbers to a tensor that may share its memory, other types to a list."""
    if is_numeric(rows.dtype):
        return torch.from_numpy(rows.astype(rows.dtype.newbyteorder("="), copy=False))
    if rows.dtype.names:
        fields = {name: to_values(rows[name].copy()) for name in rows.dtype.names}
        return [{name: values[row] for name, values in fields.items()} for row in range(len(rows))]
    return [_to_value(row) for row in rows]


def _to_value(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return to_values(value.copy())  # a sample that occurs twice in a batch has memory of its own
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    return value.tobytes() if isinstance(value, np.void) else value


def to_bytes(values: Any) -> bytes:
    """Serialize the result of `to_values` for a digest; equal values give equal bytes in every process."""
    if isinstance(values, torch.Tensor):
        return values.numpy().tobytes()
    if isinstance(values, list | dict):
        return b"[%b]" % b",".join(map(to_bytes, values.values() if isinstance(values, dict) else values))
    return ascii(values).encode()
