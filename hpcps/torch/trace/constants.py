"""Tells constant tensors from batch data, where a table or a width happens to fit the batch size.

A trace does not show where a tensor from outside has come from. But data belongs to one batch, so a tensor that two
batches use is a constant. A copy, as on another device, counts as its source.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

from hpcps.torch.trace.op_trace import Op, views_in
from hpcps.torch.trace.sample_labels import Kind, Operand

__all__ = ["Constants"]

_MOVES = ("_to_copy", "_pin_memory")


class Constants:
    """The tensors from outside one trace, by storage.

    Attributes:
        of_this_batch: storages that count as constants if the next batch uses them too.
    """

    def __init__(self) -> None:
        self.of_this_batch: set[int] = set()
        self.outside: set[int] = set()
        self._sources: dict[int, int] = {}
        """For each unchanged copy of a tensor from outside: that tensor."""
        self._first_uses: dict[object, int] = {}
        """The first batch of each literal, and of each use between two batches."""
        self._num_batches = 0

    def forget(self, storage: int) -> None:
        """Record that a tensor from outside has other values than at its earlier uses."""
        self.of_this_batch.discard(storage)
        self._first_uses = {use: first for use, first in self._first_uses.items() if _storage_of(use) != storage}

    def begin_batch(self) -> set[int]:
        """Run at the first forward pass of a batch, and return the storages that are constants from now on."""
        self._num_batches += 1
        found = self.of_this_batch | {copy for copy, source in self._sources.items() if source in self.of_this_batch}
        self.of_this_batch = set()
        return found

    def is_repeated_literal(self, op: Op) -> bool:
        """Return whether an operator makes a literal whose values an earlier batch has had too."""
        return bool(op.digest) and self._is_repeated(op.digest)

    def used_again(self, op: Op, *, known: Container[int]) -> list[int]:
        """Return the constants among the operands of an operator between two batches, such as a window.

        There a script also logs the last batch and prepares the next, so the same operator must have used them before.
        """
        views = list(views_in(op.args.values()))
        if op.name in (*_MOVES, "copy", "_local_scalar_dense"):
            return []
        found = []
        for view in views:
            source = self._sources.get(view.storage, view.storage)
            is_outside = source in self.outside or source not in known
            if is_outside and self._is_repeated((source, op.name, tuple(each.shape[-1:] for each in views))):
                found += [source, view.storage]
        return found

    def follow(self, op: Op, operands: Sequence[Operand], *, is_in_batch: bool, has_new: bool) -> None:
        """Record an operator; it ``has_new`` operands if the trace has not seen them all before."""
        storages = [each.view.storage for each in operands if not each.view.is_parameter]
        data = {each.view.storage for each in operands if each.label.kind is not Kind.SHARED}
        # A running average that began outside the trace is as constant as its first value.
        is_derived = op.is_pointwise and op.node < 0 and data and data <= self.outside and data <= self.of_this_batch
        outputs = [view.storage for view in op.outputs]
        for storage in outputs:
            self._sources.pop(storage, None)
            self.outside.discard(storage)
        if op.name in _MOVES:  # that alone is no use: it may prefetch the next batch
            for source in storages:
                if source in self.outside or source in self._sources:
                    self._sources[outputs[0]] = self._sources.get(source, source)
        elif is_in_batch and op.name != "copy":
            self.of_this_batch.update(self._sources[each] for each in storages if each in self._sources)
            self.of_this_batch.update(storages if has_new else ())
        if is_derived:
            self.outside.update(outputs)
            self.of_this_batch.update(outputs)

    def _is_repeated(self, use: object) -> bool:
        return self._first_uses.setdefault(use, self._num_batches) < self._num_batches


def _storage_of(use: object) -> int | None:
    return use[0] if isinstance(use, tuple) else None
