"""Compares the Python numbers of a loss between the workers in every uneven batch, where the first check could not.

A count that was the same on all workers throughout that check, such as that of a rare class, may serve a log or feed
the loss. It shows only when a number of the loss takes a new value that another worker does not use.
"""

from __future__ import annotations

import math
import os
import threading
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from hpcps.torch.loss.python_numbers import UsedNumbers
from hpcps.torch.trace.compiled_calls import is_in_compiled_call
from hpcps.torch.trace.loss_trace import takes_numbers
from hpcps.torch.trace.number_flow import NumberFlow, numbers_in
from hpcps.torch.trace.op_trace import Op, OpTrace, views_in

__all__ = ["NumberWatch", "local_place"]

_POWERS = (0, 1, -1, 2, -2, 0.5, -0.5)
"""A number may follow the batch size by these; ``size_watch.py`` and the weights deal with that."""


class _Use(NamedTuple):
    """A number behind the loss of a batch of ``size`` samples. It ``is_new`` if the check has not seen it there."""

    place: float
    value: float
    size: float
    is_new: float = False

    def matches(self, other: _Use) -> bool:
        return any(math.isclose(self.value, other.value * (self.size / other.size) ** p, rel_tol=1e-6) for p in _POWERS)


class NumberWatch(OpTrace):  # type: ignore[no-untyped-call]
    """The lines at which one worker's loss has used numbers in the check.

    Args:
        used: those numbers.
        size: the check's local batch size.
        reads_in_model: the count is read in the model's forward pass.
    """

    def __init__(self, used: UsedNumbers, *, size: int, reads_in_model: bool) -> None:
        # Hosts may keep the script in different folders.
        self._places = {site: 1 + zlib.crc32(os.fsencode(os.path.basename(site))) for site in used.by_site}
        self._known = [_Use(self._places[site], each, size) for site, found in used.by_site.items() for each in found]
        self._starts_at_draw = used.has_early
        self._enters_model = reads_in_model or used.has_early
        self._is_in_batch = False
        self._uses: set[_Use] = set()
        super().__init__()
        self.stop()

    @property
    def digest(self) -> int:
        """Equal on workers that have used the same new values since `forget`; 0 without any."""
        new = sorted({each[:2] for each in self._uses if each.is_new})
        return 1 + zlib.crc32(repr(new).encode()) if new else 0

    def expect(self) -> None:
        """Run when an uneven batch is drawn, on any thread."""
        if self._starts_at_draw and threading.get_ident() == self._thread:
            self.resume()

    def begin_forward(self, inputs: object) -> None:
        """Run before a training forward pass on an uneven batch. Most models are left out, for their speed."""
        self._is_in_batch = True
        # A trace that starts inside a compiled call sees nothing after its return.
        self._starts_at_draw = self._starts_at_draw or is_in_compiled_call()
        if self._enters_model or _has_number(inputs):
            self.resume()
        else:
            self.stop()

    def end_forward(self) -> None:
        """Run after any forward pass."""
        if self._is_in_batch:
            self.resume()

    def read(self, losses: Sequence[torch.Tensor], *, visible: Iterable[int], size: int) -> None:
        """Record the numbers behind some losses; `SampleFlow.follow` describes ``visible``."""
        flow = NumberFlow()
        nodes = set(visible)
        lists = set()
        for op in self.take():
            flow.follow(op, batch=0, is_visible=op.name in ("mul", "div") and op.node in nodes, takes_whole=False)
            if op.digest and not op.outputs[0].shape[0] % size:  # a literal with a value for each sample
                lists |= numbers_in(op)
        for number in flow.numbers_of(views_in(self.describe([*losses]))):
            use = _Use(number.place, number.value, size)
            is_known = any(use.matches(each) for each in self._known if each.place == use.place)
            self._uses.add(use._replace(is_new=not is_known and number not in lists))
        self.drop_batch()

    def drop_batch(self) -> None:
        """Forget the operators so far."""
        self._is_in_batch = False
        self._ops.clear()
        self._storages.clear()

    def row(self) -> list[float]:
        """Return the uses since `forget`, for `local_place`."""
        return [each for use in sorted(self._uses) for each in use]

    def forget(self) -> None:
        """Run when the workers have compared their numbers."""
        self._uses.clear()

    def site_at(self, place: float) -> str:
        """Return the script's line of a place; "" if this worker has no number there."""
        return next((site for site, own in self._places.items() if own == place), "")

    def _before(self, op: Op, given: dict[str, Any]) -> bool:
        op.place = self._places.get(op.site, 0) if takes_numbers(op) else 0
        return False


def local_place(rows: Sequence[Sequence[float]]) -> float | None:
    """Return the place of a new number for which another worker has other values; None if there is none.

    Args:
        rows: each worker's `NumberWatch.row`, which may be padded with zeros.
    """
    workers = [list(map(_Use, row[::4], row[1::4], row[2::4], row[3::4])) for row in rows]
    for use in (each for uses in workers for each in uses if each.is_new):
        for uses in workers:
            others = [each for each in uses if each.place == use.place]
            if others and not any(map(use.matches, others)):
                return use.place
    return None


def _has_number(inputs: object) -> bool:
    if isinstance(inputs, list | tuple | Mapping):
        return any(map(_has_number, inputs.values() if isinstance(inputs, Mapping) else inputs))
    return isinstance(inputs, int | float) and not isinstance(inputs, bool)
