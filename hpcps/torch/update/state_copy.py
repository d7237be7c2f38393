"""Refuses edits to a copy of the servers' optimizer state. In plain PyTorch they would change the next step."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch.utils.weak import TensorWeakRef

from hpcps.errors import DataError
from hpcps.torch.model.write_watch import signature

__all__ = ["StateCopy", "check_equal"]


class _Noted(NamedTuple):
    tensor: TensorWeakRef
    version: int
    signature: torch.Tensor


class StateCopy:
    """One parameter's state, watched for as long as the script holds its dictionary or one of its tensors.

    Args:
        entry: the dictionary that the script has got.
        names: its keys that the servers hold.
        is_saved: it is part of a ``state_dict``. Scripts often keep their last checkpoint, and reading it in every
            step would slow them down. So it is read after 1, 2, 4, ... steps, when a version counter changes, and
            when the script releases it.
    """

    def __init__(self, entry: dict[str, Any], names: Iterable[str], *, is_saved: bool) -> None:
        self._entry = entry
        self._values = {name: entry[name] for name in names if name in entry}
        self._tensors = {
            name: _Noted(TensorWeakRef(value), _version(value), signature(value))
            for name, value in self._values.items()
            if torch.is_tensor(value)
        }
        self._is_saved = is_saved
        self._num_checks = 0

    @property
    def is_held(self) -> bool:
        """Whether the script held any of it at the last `check`."""
        return bool(self._values) or any(noted.tensor() is not None for noted in self._tensors.values())

    def check(self) -> None:
        """Raise `DataError` if the script has changed the copy; otherwise free what it no longer holds."""
        self._num_checks += 1
        # A dictionary has no weak references. The attribute and the call's argument count as two.
        is_released = bool(self._values) and sys.getrefcount(self._entry) <= 2
        reads_all = is_released or not self._is_saved or self._num_checks.bit_count() == 1
        for name, value in self._values.items():
            if self._entry.get(name) is not value:
                check_equal(name, self._entry.get(name), value)
        for name, noted in self._tensors.items():
            tensor = noted.tensor()
            if tensor is not None and (reads_all or _version(tensor) != noted.version):
                check_equal(name, signature(tensor), noted.signature)
        if is_released:
            self._values.clear()
            self._entry = {}


def check_equal(name: str, given: Any, held: Any) -> None:
    """Raise `DataError` if the values differ. The device may, because scripts move loaded state to theirs."""
    if given is not None:
        own = torch.as_tensor(given).cpu()
        other = torch.as_tensor(held).cpu()
        if own.shape == other.shape and ((own == other) | (own.isnan() & other.isnan())).all():
            return
    raise DataError(
        f"cannot step: the script has changed {name!r} of optimizer.state, but the servers run the optimizer, and each"
        " step has only a copy of its state; get the value from optimizer.state, change it, and call"
        " optimizer.load_state_dict(optimizer.state_dict()) on the DistributedOptimizer of all workers"
    )


def _version(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version
