"""Follows the results of uneven gathers to the next loss, in the steps that no trial traces.

A gather that has served a log may later feed the loss, which then assumes equal batch sizes. Only the operators from
the gather on are watched, and not those of a model that is called after it, so a step costs little more.
"""

from __future__ import annotations

from typing import Any

import torch

from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import OpTrace, views_in

__all__ = ["GatherWatch"]

_MAX_OPS = 4096
"""A script may drop the batch, and run much else before its next loss."""


class GatherWatch(OpTrace):  # type: ignore[no-untyped-call]
    """The storages that are computed from gathered rows."""

    def __init__(self) -> None:
        self._sites: dict[int, str] = {}
        self._num_ops = 0
        super().__init__()

    def add(self, tensors: object, site: str) -> None:
        """Record the result of a gather at the script's file and line."""
        self._sites |= dict.fromkeys((view.storage for view in views_in(self.describe([*tensors_in(tensors)]))), site)

    def site_of(self, tensors: object) -> str | None:
        """Return the site of a gather that some tensors are computed from; None if there is none."""
        plain = (each for each in tensors_in(tensors) if type(each) is torch.Tensor and each.layout is torch.strided)
        storages = (each.untyped_storage()._cdata for each in plain if not each.is_nested)
        return next((self._sites[each] for each in storages if each in self._sites), None)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self._num_ops += not self._is_stopped
        if not self._is_stopped and self._num_ops <= _MAX_OPS and (site := self.site_of([args, kwargs])) is not None:
            name = func.name()
            if not ("_like" in name or "::new_" in name):  # these use only the shape
                self.add(result, site)
        return result
