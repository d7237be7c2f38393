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
    alias: torch.Tensor
    """It shows the script's last edit after the tensor is freed."""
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
        is_shared: its tensors are those of ``optimizer.state``, and are watched there.
    """

    def __init__(self, entry: dict[str, Any], names: Iterable[str], *, is_saved: bool, is_shared: bool = False) -> None:
        self._entry = entry
        self._values = {name: entry[name] for name in names if name in entry}
        self._tensors: dict[str, _Noted] = {}
        self._is_saved = is_saved
        self._num_checks = 0
        for name in () if is_shared else self._values:
            self._note(name)

    @property
    def is_held(self) -> bool:
        """Whether the script held any of it at the last `check`."""
        return bool(self._values or self._tensors)

    def check(self) -> None:
        """Raise `DataError` if the script has changed the copy; otherwise free what it no longer holds."""
        self._num_checks += 1
        # A dictionary has no weak references. The attribute and the call's argument count as two.
        is_released = bool(self._values) and sys.getrefcount(self._entry) <= 2
        reads_all = is_released or not self._is_saved or self._num_checks.bit_count() == 1
        for name, noted in list(self._tensors.items()):
            tensor = noted.tensor()
            if tensor is None or reads_all or _version(tensor) != noted.version:
                values = noted.alias if tensor is None else tensor
                check_equal(name, signature(values.to("cpu", noted.alias.dtype)), noted.signature)
            if tensor is None:
                del self._tensors[name]
        for name, value in self._values.items():
            if self._entry.get(name) is not value:  # the script may only have moved it
                check_equal(name, self._entry.get(name), value)
                self._values[name] = self._entry[name]
                self._note(name)
        if is_released:
            self._values.clear()
            self._entry = {}
            self._tensors = {name: noted for name, noted in self._tensors.items() if noted.tensor() is not None}

    def _note(self, name: str) -> None:
        if torch.is_tensor(value := self._values[name]):
            self._tensors[name] = _Noted(TensorWeakRef(value), value.detach(), _version(value), signature(value.cpu()))


def check_equal(name: str, given: Any, held: Any) -> None:
    """Raise `DataError` if the values differ. The device may, because scripts move loaded state to theirs."""
    if given is not None:
        own = torch.as_tensor(given).cpu()
        other = torch.as_tensor(held).cpu()
        if own.shape == other.shape and ((own == other) | (own.isnan() & other.isnan())).all():
            return
    raise DataError(
        f"cannot keep an edit: the script has changed {name!r} of the optimizer's state, but it has only a copy,"
        " because the servers run the optimizer; get the value from optimizer.state, change it, and call"
        " optimizer.load_state_dict(optimizer.state_dict()) on the DistributedOptimizer of all workers; to change only"
        " a state_dict, deepcopy it first"
    )


def _version(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version
