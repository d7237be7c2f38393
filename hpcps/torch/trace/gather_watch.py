"""Follows the results of uneven gathers to the next loss, in the steps that no check traces.

A gather that has served a log may later feed the loss, which then assumes equal batch sizes. `GatherWatch` follows it
to the loss of its own batch, and `KeptGathers` to all later ones. Only the operators from a gather on are watched.
"""

from __future__ import annotations

from typing import Any

import torch

from hpcps.torch.intercept.patches import is_fetching
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import OpTrace, views_in

__all__ = ["GatherWatch", "KeptGathers"]

_MAX_OPS = 4096
"""A script may drop the batch, and run much else before its next loss."""
_MANY_STORAGES = 256


class GatherWatch(OpTrace):  # type: ignore[no-untyped-call]
    """The storages that are computed from gathered rows."""

    def __init__(self) -> None:
        self._sites: dict[int, str] = {}
        self._num_ops = 0
        super().__init__()

    def note_gather(self, parts: object, site: str) -> None:
        """Record the result of a gather at the script's file and line, and watch from here on."""
        self.resume()
        self._add(parts, site)

    def _add(self, tensors: object, site: str) -> None:
        self._sites |= dict.fromkeys((view.storage for view in views_in(self.describe([*tensors_in(tensors)]))), site)

    def site_of(self, tensors: object) -> str | None:
        """Return the site of a gather that some tensors are computed from; None if there is none."""
        plain = (each for each in tensors_in(tensors) if type(each) is torch.Tensor and each.layout is torch.strided)
        storages = (each.untyped_storage()._cdata for each in plain if not each.is_nested)
        return next((self._sites[each] for each in storages if each in self._sites), None)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self._num_ops += not self._is_stopped
        is_watched = not self._is_stopped and self._num_ops <= _MAX_OPS
        if is_watched and (site := self.site_of([args, kwargs])) is not None and _uses_values(func.name()):
            self._add(result, site)
        return result


class KeptGathers(GatherWatch):  # type: ignore[no-untyped-call]
    """Follows gathered rows to later losses, also through the model, for as long as the script keeps any."""

    def __init__(self) -> None:
        self._input_site: str | None = None
        self._num_alive = 0
        self._concatenated = 0
        """The storage of the latest concatenation with gathered rows."""
        super().__init__()

    @property
    def kept_site(self) -> str | None:
        """The site of a gather whose rows, or tensors that are computed from them, still exist; else None."""
        self._forget_freed()
        return next(iter(self._sites.values()), None)

    def begin_forward(self, inputs: object) -> None:
        """Run before a training forward pass, and watch from here on if there are such rows."""
        if self.kept_site is None:
            self.stop()
        else:
            self.resume()
        self._input_site = self._input_site or self.site_of(inputs)  # a compiled model hides their way on

    def site_behind(self, losses: object) -> str | None:
        """Return the site of a gather that has reached these losses or the model's inputs; None if there is none."""
        return self._input_site or self.site_of(losses)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self._is_stopped or is_fetching() or (site := self.site_of([args, kwargs])) is None:
            return result
        name = func.name()
        if name == "c10d::broadcast_" and args[0][0].untyped_storage()._cdata == self._concatenated:
            # DDP broadcasts its buffers in one piece, which does not compute the others from a logged one.
            self._sites.pop(self._concatenated, None)
        elif _uses_values(name):
            self._add(result, site)
            is_plain = name == "aten::cat" and type(result) is torch.Tensor and result.layout is torch.strided
            self._concatenated = result.untyped_storage()._cdata if is_plain else 0
        return result

    def _forget_freed(self) -> None:
        """A script may keep the rows of a whole epoch, so many storages are checked only when they have doubled."""
        is_costly = self._num_alive > _MANY_STORAGES and len(self._storages) < 2 * self._num_alive
        if is_costly and not all(self.expiry_of(each)() for each in self._storages):
            return
        for storage, reference in list(self._storages.items()):
            if reference.expired():  # type: ignore[no-untyped-call]
                del self._storages[storage]
                self._sites.pop(storage, None)
        self._num_alive = len(self._storages)


def _uses_values(name: str) -> bool:
    """Whether an operator uses more of its operands than their shape."""
    return not ("_like" in name or "::new_" in name)
