"""Lets a torchmetrics ``Metric`` combine the workers' states in a native script, which has no process group.

A metric that was updated in a loop over a ``DistributedLoader`` holds this worker's part of the samples, so its
``compute()`` after that loop is collective. Any other stays local, with a warning: one worker may evaluate alone, and
inside a loop not all workers get the same number of batches.
"""

from __future__ import annotations

import functools
import logging
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from hpcps.core.patching import patch
from hpcps.engine.intercept.imports import when_imported
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.errors import DataError
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["sync_metrics_over"]

logger = logging.getLogger(__name__)

_EPOCH = "_hpcps_epoch"
"""An attribute of a metric, so that copies have it: the loader and the epoch that last updated it since its reset."""
_WINDOW_EPOCH = "_hpcps_window_epoch"
"""The same for the base metric of a ``Running``, which resets it after each update and refills it in ``compute``."""


class _Current(threading.local):
    """The latest job of this thread, if it has several workers."""

    loop: weakref.ref[TrainingLoop] | None = None
    owes_warning = False


_current = _Current()


def sync_metrics_over(loop: TrainingLoop | None) -> None:
    """From now on, let this thread's metrics combine their states over the workers of a job; None: keep them local."""
    _current.loop = None
    _current.owes_warning = False
    if loop is not None and loop.worker.num_workers > 1 and not loop.config.ddp:
        _current.loop = weakref.ref(loop)
        _current.owes_warning = loop.worker.worker_index == 0
        _patch_on_import()


@functools.cache
def _patch_on_import() -> None:
    def install(module: Any) -> None:
        # update and compute are attributes of each instance, which may be older than the job.
        patch(module.Metric, "__setattr__", _noting_updates)
        patch(module.Metric, "sync", _syncing)

    when_imported("torchmetrics.metric", install)


def _running_loop() -> TrainingLoop | None:
    return _current.loop() if _current.loop is not None else None


def _open_epochs() -> list[tuple[int, int]]:
    """Return the loader and the number of each epoch whose loop the script is in, the innermost last."""
    loop = _running_loop()
    return [(each.loader, each.number) for each in loop.batch.open_epochs if not each.exited] if loop else []


def _noting_updates(original: Callable[[Any, str, Any], None]) -> Callable[[Any, str, Any], None]:
    @functools.wraps(original)
    def set_attribute(metric: Any, name: str, value: Any) -> None:
        if name == "_update_count" and not value:
            vars(metric).pop(_EPOCH, None)
        elif name == "_update_count" and value != vars(metric).get(name) and (epochs := _open_epochs()):
            vars(metric)[_EPOCH] = epochs[-1]
        elif name == "_num_vals_seen" and hasattr(metric, "base_metric"):
            vars(metric.base_metric)[_WINDOW_EPOCH] = epochs[-1] if value and (epochs := _open_epochs()) else None
        elif name == "_computed" and value is not None and vars(metric).get(_EPOCH) in _open_epochs():
            value = None  # compute() after the loop would return this worker's cached value
        original(metric, name, value)

    return set_attribute


def _syncing(original: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(original)
    def sync(
        metric: Any,
        dist_sync_fn: object = None,
        process_group: object = None,
        should_sync: bool = True,
        distributed_available: object = None,
    ) -> None:
        original(metric, dist_sync_fn, process_group, should_sync, distributed_available)
        if not should_sync or metric._is_synced or not metric._reductions:  # synced: by the script's own process group
            return
        loop = _running_loop()
        epoch = vars(metric).get(_WINDOW_EPOCH, vars(metric).get(_EPOCH))
        had_no_batch = not metric._update_count
        if loop is not None and (had_no_batch or (epoch is not None and epoch not in _open_epochs())):
            _combine(metric, loop)
        elif loop is None and epoch is not None:
            raise DataError(
                f"cannot compute {type(metric).__name__}: the job is over, and it holds only this worker's samples;"
                " compute it inside the job, or create it with sync_on_compute=False"
            )
        elif _current.owes_warning:
            _current.owes_warning = False
            logger.warning(
                "%s.compute() covers only the samples that this worker gave it. For those of all workers, update it in"
                " a loop over a DistributedLoader, and compute it on all workers after that loop."
                " If it is meant to be local, create it with sync_on_compute=False",
                type(metric).__name__,
            )

    return sync


def _combine(metric: Any, loop: TrainingLoop) -> None:
    """Replace a metric's states by those of all workers, until its ``unsync``. Collective over the workers.

    torchmetrics' own gather needs lists of equal lengths, and gives a worker without samples the wrong dtype.
    """
    kind = type(metric).__name__
    own = {name: getattr(metric, name) for name in metric._reductions}
    what = f"computes {kind} over all workers (sync_on_compute=False keeps it local)"
    received = [
        unpack_tree(each) for each in loop.gather_bytes(pack_tree([metric._update_count, own], name=kind), what)
    ]
    states = [state for count, state in received if count] or [state for _, state in received]
    for name, reduce in metric._reductions.items():
        parts = [state[name] for state in states]
        is_list = isinstance(parts[0], list)
        joined = [item for part in parts for item in part] if is_list else torch.stack(parts)
        if reduce is not None and len(joined):
            joined = reduce(joined)
        if not (is_list and metric.compute_on_cpu):
            joined = tree_map_only(torch.Tensor, lambda tensor: tensor.to(metric.device), joined)
        setattr(metric, name, joined)
    metric._cache = own
    metric._is_synced = True
