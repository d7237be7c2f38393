"""The PyTorch API that a training script imports as ``hpcps.torch``.

Its classes load on first use, so that a script does not import the features that it leaves out.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from hpcps import init, run

if TYPE_CHECKING:
    from hpcps.datasets.files.columns import Column, Jagged
    from hpcps.datasets.files.dataset import FileDataset
    from hpcps.datasets.hdf5.dataset import HDF5Dataset
    from hpcps.embedding.convert.model import convert_embeddings
    from hpcps.embedding.modules import ServerEmbedding, ServerEmbeddingBag, request_rows
    from hpcps.engine.metrics.gather import roc_auc
    from hpcps.torch.data.costs import LearnedCost
    from hpcps.torch.data.loader import DistributedLoader
    from hpcps.torch.data.micro_batches import MicroBatches
    from hpcps.torch.data.sampler import BalancedBatchSampler
    from hpcps.torch.optim import FTRL, RowWiseAdagrad
    from hpcps.torch.optimizer import DistributedOptimizer

__all__ = [
    "BalancedBatchSampler",
    "Column",
    "DistributedLoader",
    "DistributedOptimizer",
    "FTRL",
    "FileDataset",
    "HDF5Dataset",
    "Jagged",
    "LearnedCost",
    "MicroBatches",
    "RowWiseAdagrad",
    "ServerEmbedding",
    "ServerEmbeddingBag",
    "convert_embeddings",
    "init",
    "request_rows",
    "roc_auc",
    "run",
]


_MODULES = {
    "BalancedBatchSampler": "hpcps.torch.data.sampler",
    "Column": "hpcps.datasets.files.columns",
    "DistributedLoader": "hpcps.torch.data.loader",
    "DistributedOptimizer": "hpcps.torch.optimizer",
    "FTRL": "hpcps.torch.optim",
    "FileDataset": "hpcps.datasets.files.dataset",
    "HDF5Dataset": "hpcps.datasets.hdf5.dataset",
    "Jagged": "hpcps.datasets.files.columns",
    "LearnedCost": "hpcps.torch.data.costs",
    "MicroBatches": "hpcps.torch.data.micro_batches",
    "RowWiseAdagrad": "hpcps.torch.optim",
    "ServerEmbedding": "hpcps.embedding.modules",
    "ServerEmbeddingBag": "hpcps.embedding.modules",
    "request_rows": "hpcps.embedding.modules",
    "roc_auc": "hpcps.engine.metrics.gather",
    "convert_embeddings": "hpcps.embedding.convert.model",
}

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        globals()[name] = value = getattr(importlib.import_module(_MODULES[name]), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
