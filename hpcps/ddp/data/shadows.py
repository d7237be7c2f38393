"""Balanced batch samplers that stand in for those of a DDP script's loaders. The loaders stay unchanged.

A sampler yields only indices, so a split at that point sends no data: each worker loads the samples assigned to it.
"""

from __future__ import annotations

import weakref
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from hpcps.ddp.data.loaders import Loaders, ScriptLoader
from hpcps.ddp.data.replay import RankBatches, is_sharded, with_batch_sampler
from hpcps.torch.data.sampler import BalancedBatchSampler
from hpcps.torch.intercept.patches import watch_fetches

__all__ = ["Shadows", "balanced_copy"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])


def balanced_copy(loader: _Loader, loaders: Loaders, *, num_workers: int) -> _Loader:
    """Return a copy of a loader that is balanced once it feeds training, or the loader itself if none can be."""
    batches = _balanced_batches(loader, loaders, num_workers=num_workers)
    return loader if batches is loader.batch_sampler else with_batch_sampler(loader, batches)


class Shadows:
    """The batch samplers that ``--ddp`` gives to the iterators of the script's loaders."""

    def __init__(self, loaders: Loaders, *, num_workers: int) -> None:
        self._loaders = loaders
        self._num_workers = num_workers
        self._known: weakref.WeakKeyDictionary[DataLoader[Any], tuple[object, object]] = weakref.WeakKeyDictionary()
        """The script's batch sampler, which a subclass may replace, and the balanced one."""

    def of(self, loader: DataLoader[Any]) -> object:
        """Return the batch sampler to iterate."""
        own, balanced = self._known.get(loader, (None, None))
        if own is not loader.batch_sampler:
            balanced = _balanced_batches(loader, self._loaders, num_workers=self._num_workers)
            if balanced is not loader.batch_sampler:
                self._known[loader] = loader.batch_sampler, balanced
        return balanced


def _balanced_batches(loader: DataLoader[Any], loaders: Loaders, *, num_workers: int) -> object:
    """Return a balanced batch sampler, or the loader's own if its rank is unknown."""
    batches = loader.batch_sampler
    if batches is None or isinstance(batches, BalancedBatchSampler):
        return batches
    if not is_sharded(batches, rank=loaders.worker, world_size=num_workers):
        return batches
    try:
        num_batches = len(batches)  # type: ignore[arg-type]
    except (TypeError, NotImplementedError):
        num_batches = 0
    watch_fetches()
    global_batches: Any = RankBatches(batches, loader.dataset)
    context = loader.multiprocessing_context if loader.num_workers else "fork"  # the script may avoid forks
    splitter = ScriptLoader(loaders, loader.dataset, num_batches=num_batches, child_context=context)
    collate = loader.collate_fn
    # It may be a method of the loader's owner, which would keep the loader and its processes alive.
    splitter.collate = weakref.ref(collate) if type(collate).__weakrefoffset__ else lambda: collate
    balanced = BalancedBatchSampler(global_batches, splitter)
    for name in ("state_dict", "load_state_dict"):  # from Python 3.12 on, torchdata's protocol ignores __getattr__
        if hasattr(batches, name):
            setattr(balanced, name, getattr(batches, name))
    return balanced
