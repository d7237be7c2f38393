"""Balanced copies of a DDP script's loaders. The script's own loaders stay unchanged."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from torch.utils.data import DataLoader

from hpcps.ddp.loaders import Loaders, ScriptLoader
from hpcps.ddp.replay import RankBatches, is_sharded, with_batch_sampler
from hpcps.torch.patches import watch_fetches
from hpcps.torch.sampler import BalancedBatchSampler

__all__ = ["Shadows", "balanced_copy"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])


def balanced_copy(loader: _Loader, loaders: Loaders, *, num_workers: int) -> _Loader:
    """Return a copy of a loader that is balanced once it feeds training, or the loader itself if none can be."""
    batches = loader.batch_sampler
    if batches is None or isinstance(batches, BalancedBatchSampler):
        return loader
    if not is_sharded(batches, rank=loaders.worker, world_size=num_workers):
        return loader
    try:
        num_batches = len(batches)  # type: ignore[arg-type]
    except (TypeError, NotImplementedError):
        num_batches = 0
    splitter = ScriptLoader(loaders, loader.dataset, num_batches=num_batches)
    watch_fetches()
    global_batches: Any = RankBatches(batches, loader.dataset)
    return with_batch_sampler(loader, BalancedBatchSampler(global_batches, splitter))


class Shadows:
    """The copies that ``--ddp`` iterates in place of the script's loaders. ``balance`` makes them."""

    def __init__(self, balance: Callable[[DataLoader[Any]], DataLoader[Any]]) -> None:
        self._balance = balance
        self._known: weakref.WeakKeyDictionary[DataLoader[Any], DataLoader[Any]] = weakref.WeakKeyDictionary()

    def of(self, loader: DataLoader[Any]) -> DataLoader[Any]:
        """Return the loader to iterate."""
        before = self._known.get(loader)
        if before is None or getattr(before.batch_sampler, "batches").batches is not loader.batch_sampler:  # noqa: B009
            shadow = self._balance(loader)
        else:  # the script may have changed other attributes
            shadow = with_batch_sampler(loader, before.batch_sampler)
            shadow._iterator = before._iterator  # persistent workers
        if shadow is not loader:
            self._known[loader] = shadow
        return shadow
