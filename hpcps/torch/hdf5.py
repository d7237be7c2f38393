"""``HDF5Dataset``: samples that stay in a file until a batch needs them."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.data import Dataset

from hpcps.torch.hdf5_samples import SampleFile

__all__ = ["HDF5Dataset"]


class HDF5Dataset(Dataset[Any]):
    """Samples of an HDF5 file, for ``DistributedLoader`` and torch's ``DataLoader``, with loading processes or without.

    A sample is a tuple of tensors, as of a ``TensorDataset``. A batch is read at once, each chunk of the file one time.

    Args:
        path: the file.
        keys: names of its datasets, for example ``"images", "labels"``; each has a row a sample.
        transform: called with the tensors of a sample, ``transform(image, label)``; returns the sample to use.

    Raises:
        StorageError: the file is missing, no HDF5 file, or was not closed by its writer.
        DataError: a key is missing, holds no numbers, or has not as many rows as the others.
    """

    def __init__(self, path: str | os.PathLike[str], *keys: str, transform: Callable[..., Any] | None = None) -> None:
        self._file = SampleFile(path, keys)
        self._transform = transform

    def __len__(self) -> int:
        return self._file.num_rows

    def __getitem__(self, number: int) -> Any:
        return (self._samples if self._overrides_item_only() else self.__getitems__)([number])[0]

    def __getitems__(self, numbers: Iterable[int]) -> list[Any]:
        """The samples of a batch; one by one where a subclass overrides ``__getitem__``."""
        return [self[number] for number in numbers] if self._overrides_item_only() else self._samples(numbers)

    def _overrides_item_only(self) -> bool:
        own = type(self)
        return own.__getitem__ is not HDF5Dataset.__getitem__ and own.__getitems__ is HDF5Dataset.__getitems__

    def _samples(self, numbers: Iterable[int]) -> list[Any]:
        samples = zip(*self.read(numbers), strict=True)
        return list(samples) if self._transform is None else [self._transform(*sample) for sample in samples]

    def read(self, numbers: Iterable[int]) -> list[torch.Tensor]:
        """A tensor a key, with a row for each of some samples, as they are in the file."""
        rows = [self._row(number) for number in numbers]
        return [
            torch.from_numpy(each.astype(each.dtype.newbyteorder("="), copy=False)) for each in self._file.read(rows)
        ]

    def _row(self, number: int) -> int:
        try:
            return range(len(self))[operator.index(number)]
        except IndexError:
            raise IndexError(f"cannot read sample {number} of {self._file.path}: it has {len(self)}") from None
