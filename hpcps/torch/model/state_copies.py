"""Refuses edits to outdated copies of the optimizer's state. In plain PyTorch they would change the next step.

A write through ``.data`` or numpy changes no version counter, so every step reads the copies that the script holds.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch.utils.weak import TensorWeakRef

from hpcps.errors import DataError
from hpcps.kernels import checksum
from hpcps.torch.model.write_watch import signature

__all__ = ["StateCopies", "check_equal"]

logger = logging.getLogger(__name__)

_SLOW_READ_BYTES = 1 << 34
"""Reading this much, over all steps, takes about a second."""


class StateCopies:
    """The copies of one optimizer's state, each watched for as long as the script holds it."""

    def __init__(self) -> None:
        self._entries: list[_WatchedEntry] = []
        self._read_bytes = 0

    def watch(self, entry: dict[str, Any], names: Iterable[str], *, is_shared: bool = False) -> None:
        """Watch some keys of one parameter's state. ``is_shared`` tensors are watched in ``optimizer.state``."""
        self._entries.append(_WatchedEntry(entry, names, is_shared=is_shared))

    def check(self) -> None:
        """Raise `DataError` if the script has changed a copy; otherwise free what it no longer holds."""
        for entry in self._entries:
            entry.check()
        self._entries = [entry for entry in self._entries if entry.values or entry.tensors]
        held = (each.alias for entry in self._entries for each in entry.tensors.values())
        held_bytes = sum(each.numel() * each.itemsize for each in held)
        if self._read_bytes < _SLOW_READ_BYTES <= self._read_bytes + held_bytes:
            logger.warning(
                "the script keeps a copy of the optimizer's state, which every step must read to find edits; to save"
                " that time, delete a state_dict() after saving or loading it, or keep only a deepcopy of it"
            )
        self._read_bytes += held_bytes

    def clear(self) -> None:
        """Stop watching, because the script has loaded another state."""
        self._entries.clear()


class _WatchedTensor(NamedTuple):
    reference: TensorWeakRef
    alias: torch.Tensor
    """It shows the script's last edit after the tensor is freed."""
    checksum: int


class _WatchedEntry:
    """One parameter's state. ``values`` and ``tensors`` become empty as the script releases the dictionary and them."""

    def __init__(self, entry: dict[str, Any], names: Iterable[str], *, is_shared: bool) -> None:
        self._entry = entry
        self.values = {name: entry[name] for name in names if name in entry}
        self.tensors: dict[str, _WatchedTensor] = {}
        for name in () if is_shared else self.values:
            self._watch_tensor(name)

    def check(self) -> None:
        for name, watched in self.tensors.items():
            if _checksum(_current(watched).to(watched.alias)) != watched.checksum:
                raise _edit_error(name)
        for name in self.values:
            if self._entry.get(name) is not self.values[name]:  # the script may only have moved it
                check_equal(name, self._entry.get(name), self.values[name])
                self.values[name] = self._entry[name]
                self._watch_tensor(name)
        # A dictionary has no weak references. The attribute and the call's argument count as two.
        if sys.getrefcount(self._entry) <= 2:
            self.values.clear()
            self._entry = {}
        self.tensors = {name: each for name, each in self.tensors.items() if each.reference() is not None}

    def _watch_tensor(self, name: str) -> None:
        if torch.is_tensor(value := self.values[name]):
            self.tensors[name] = _WatchedTensor(TensorWeakRef(value), value.detach(), _checksum(value))


def check_equal(name: str, given: Any, held: Any) -> None:
    """Raise `DataError` if the values differ. The device may, because scripts move loaded state to theirs."""
    if given is not None:
        own = torch.as_tensor(given).cpu()
        other = torch.as_tensor(held).cpu()
        if own.shape == other.shape and ((own == other) | (own.isnan() & other.isnan())).all():
            return
    raise _edit_error(name)


def _edit_error(name: str) -> DataError:
    return DataError(
        f"cannot keep an edit: the script has changed {name!r} of the optimizer's state, but it has only a copy,"
        " because the servers run or ran the optimizer; get the value from optimizer.state, change it, and call"
        " optimizer.load_state_dict(optimizer.state_dict()) on the DistributedOptimizer of all workers; to change only"
        " a state_dict, deepcopy it first"
    )


def _current(watched: _WatchedTensor) -> torch.Tensor:
    tensor: torch.Tensor | None = watched.reference()
    return watched.alias if tensor is None else tensor


def _checksum(tensor: torch.Tensor) -> int:
    values = tensor.detach().to_dense().reshape(-1).contiguous()
    if not values.is_cpu:
        values = signature(values).cpu()  # a small fraction of the bytes
    return checksum(values.view(torch.uint8).numpy()) if values.numel() else 0
