"""A digest of a dataset, to check that an index means the same sample on every worker."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, Dataset

from hpcps.torch.devices import cpu_default_device
from hpcps.torch.rng import SharedRng
from hpcps.torch.samples import digest_samples

__all__ = ["digest_dataset"]

_NUM_SAMPLES = 4
_TIMEOUT_S = 60.0


def digest_dataset(dataset: Any, indices: Sequence[Any]) -> int:
    """Return a digest of a dataset's content; 0 if its samples are random or cannot be read.

    Samples of the script's own dataset classes are read in a child process, because reading may open files or advance
    generators.
    """
    if known := digest_samples(dataset):
        return zlib.crc32(known.encode())
    chosen = list(indices[:: max(1, len(indices) // _NUM_SAMPLES)])
    with cpu_default_device(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        loader = DataLoader(
            _Digests(dataset, chosen),
            batch_size=None,
            num_workers=1,
            multiprocessing_context="fork",
            timeout=_TIMEOUT_S,
            generator=torch.Generator(),
        )
        try:
            first, second = loader
        except Exception:  # for example samples on a GPU, which a forked process cannot use
            return 0
    return int(first) if first == second else 0


class _Digests(Dataset[int]):
    """The digest of the same samples twice, each time from the same state of the global generators."""

    def __init__(self, dataset: Any, indices: Sequence[Any]) -> None:
        self._dataset = dataset
        self._indices = indices

    def __len__(self) -> int:
        return 2

    def __getitem__(self, _: int) -> int:
        with SharedRng(0):
            samples = [self._dataset[index] for index in self._indices]
        digest = 0
        for leaf in tree_leaves([dict(each) if hasattr(each, "keys") else each for each in samples]):
            digest = zlib.crc32(_content(leaf), digest)
        return digest


def _content(leaf: object) -> bytes:
    """Return the exact values of a leaf. Computed floats may differ between CPUs, so they count only roughly."""
    if torch.is_tensor(leaf) and not leaf.is_sparse:
        leaf = (leaf.detach().float() if leaf.is_floating_point() else leaf).numpy()
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind == "f":
        return f"{leaf.shape} {np.abs(leaf).sum(dtype=np.float64):.3g}".encode()
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biu":
        return leaf.tobytes()
    return repr(leaf).encode() if isinstance(leaf, int | np.integer) else b""
