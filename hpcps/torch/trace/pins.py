"""Gives a Python number that follows the local batch size the value that it has with equal batches.

With equal batches, ``x / len(y)`` and ``x / 8`` look the same, and only a batch of another size tells them apart. That
batch is trained on like any other. So the trace replaces a number that has followed the size, before its operator runs
and again in that operator's backward pass. Each sample then has the loss that it has under torchrun.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from hpcps.torch.trace.op_trace import Op

__all__ = ["LocalSize", "Pins", "is_pinnable"]

_ARGUMENTS = {
    "mul": "other", "div": "other", "add": "other", "sub": "other", "rsub": "other", "fill": "value",
    "masked_fill": "value", "full": "fill_value", "full_like": "fill_value", "new_full": "fill_value",
    "scalar_tensor": "s", "lift_fresh": "self",
}  # fmt: skip
"""The operators whose number can be replaced. Only the derivatives of the first two use it."""
_POWERS = (1, -1, 2, -2, 0.5, -0.5)
_SAME_FRAC = 1e-6


class LocalSize(NamedTuple):
    """An uneven local batch: its size, and that size divided by the mean size of all workers."""

    size: int
    size_ratio: float


class _Pin(NamedTuple):
    name: str
    given: float
    pinned: float
    site: str


class Pins:
    """The constants of a loss, and what has been replaced.

    Attributes:
        constants: by place and ordinal, the magnitudes that two batches of ``equal_size`` samples have both used.
        equal_size: see ``constants``.
        current: the batch of the last forward pass, if numbers are replaced for it.
        upcoming: such batches that have been drawn; a script may compute with one before its forward pass.
        has_failed: a backward pass has computed a replaced operator again, as checkpointing does.
    """

    def __init__(self) -> None:
        self.constants: dict[tuple[int, int], set[float]] = {}
        self.equal_size = 0
        self.current: LocalSize | None = None
        self.upcoming: frozenset[LocalSize] = frozenset()
        self.has_failed = False
        self._followers: dict[tuple[int, int], float] = {}
        """The powers that have been found."""
        self._by_node: dict[int, _Pin] = {}
        self._first_without_node: _Pin | None = None

    @property
    def site(self) -> str | None:
        """The script's line of a number that has been replaced; None if there is none."""
        pin = next(iter(self._by_node.values()), self._first_without_node)
        return None if pin is None else pin.site

    def power(self, slot: tuple[int, int], number: float, split: LocalSize) -> float:
        """Return the power of the batch size that a number has followed; 0 if it is one of the constants, or other."""
        known = self.constants.get(slot)
        if not known or abs(number) in known or split.size == self.equal_size:
            return 0
        ratio = split.size / self.equal_size
        fits = (p for p in _POWERS for old in known if math.isclose(abs(number), old * ratio**p, rel_tol=_SAME_FRAC))
        return next(fits, 0)

    def release(self, nodes: Iterable[int]) -> None:
        """Leave the backward pass of these nodes alone, because the weights of the loss account for their numbers."""
        for node in nodes:
            self._by_node.pop(node, None)

    def pin_forward(self, op: Op, given: dict[str, Any], *, is_in_batch: bool) -> tuple[str, Any] | None:
        """Return the name and the new value of an argument of a pinnable operator, if it has followed the size."""
        splits = [each for each in (self.current, *(() if is_in_batch else self.upcoming)) if each is not None]
        slot = op.place, op.ordinal
        if not splits or slot not in self.constants:
            return None
        name = _ARGUMENTS[op.name]
        argument = given[name]
        number = argument.item() if op.name == "lift_fresh" else argument
        for split in splits:
            power = self.power(slot, number, split)
            if is_in_batch and split.size == self.equal_size:  # a part of a short last batch
                power = self._followers.get(slot, 0)
            if power:
                self._followers[slot] = power
                pinned = self._value_at_equal_size(
                    slot, number / split.size_ratio**power, is_whole=isinstance(number, int)
                )
                self._note(op, _Pin(op.name, number, pinned, op.site))
                if op.node >= 0 and op.written and given["self"]._base is not None:
                    # After a write to a view, autograd's next node (CopySlices) takes the place of this one.
                    self._by_node[op.node + 1] = self._by_node[op.node]
                return name, torch.full_like(argument, pinned) if op.name == "lift_fresh" else pinned
        return None

    def pin_backward(self, op: Op) -> tuple[str, Any] | None:
        """Like `pin_forward`, for an operator of a backward pass."""
        if not self._by_node or op.name not in _ARGUMENTS:
            return None
        number = op.args.get(_ARGUMENTS[op.name])
        node: Any = torch._C._current_autograd_node()
        pin = None if node is None else self._by_node.get(node._sequence_nr())
        if pin is not None and pin.name == op.name in ("mul", "div") and number == pin.given:
            self._note(op, pin)
            return "other", pin.pinned
        self.has_failed |= op.node >= 0 and any(each[:2] == (op.name, number) for each in self._by_node.values())
        return None

    def _value_at_equal_size(self, slot: tuple[int, int], number: float, *, is_whole: bool) -> float:
        """Undo the rounding. Only the short last batch of an epoch gives a value that is none of the constants."""
        old = next((each for each in self.constants[slot] if math.isclose(abs(number), each, rel_tol=_SAME_FRAC)), None)
        number = number if old is None else math.copysign(old, number)
        return round(number) if is_whole and math.isclose(number, round(number)) else number

    def _note(self, op: Op, pin: _Pin) -> None:
        if op.node >= 0:
            self._by_node[op.node] = pin
        elif not op.is_backward:
            self._first_without_node = self._first_without_node or pin


def is_pinnable(op: Op, given: dict[str, Any]) -> bool:
    """Return whether an operator's number can be replaced, with all its effects on the gradient."""
    argument: Any = given.get(_ARGUMENTS.get(op.name, ""))
    if op.name == "lift_fresh":
        is_single = type(argument) is torch.Tensor and argument.numel() == 1
        return is_single and not (argument.is_meta or argument.is_complex() or argument.dtype is torch.bool)
    if type(argument) not in (int, float) or op.args.get("alpha", 1) != 1:
        return False
    is_in_custom_function = not torch._C._is_fwd_grad_enabled()
    saved_tensor_hooks = getattr(torch._C._autograd, "_top_saved_tensors_default_hooks", lambda _: None)
    return not (is_in_custom_function or saved_tensor_hooks(True))
