"""The trace of a loss's check: an `OpTrace` that also marks gradients, and gives each Python number a place.

A *place* is a digest of an operator, of the operators that have made its operands, and of whether it runs before the
backward pass or after it. It is the same for the same step of a computation in other batches and on other workers,
whatever else they run.
"""

from __future__ import annotations

import zlib
from collections import Counter
from typing import Any

import torch
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

from hpcps.torch.intercept.patches import is_fetching
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.trace.op_trace import Op, OpTrace, View, views_in
from hpcps.torch.trace.pins import Pins, is_pinnable

__all__ = [
    "BACKWARD",
    "EXPORTED",
    "FORWARD",
    "GATHERED",
    "GRADIENTS",
    "OUTPUTS",
    "REFILLED",
    "LossTrace",
    "note_export",
    "takes_numbers",
]

FORWARD = "<forward>"
"""Marks a model's inputs. Its argument ``is_new`` says whether a new batch begins, and ``site`` where."""
OUTPUTS = "<outputs>"
"""Marks a model's outputs. Its argument ``is_opaque`` says whether compiled or custom code has made one of them."""
BACKWARD = "<backward>"
"""Marks the start of a backward pass that is weighted."""
GATHERED = "<gathered>"
"""Marks the result of a gather, at the script's line ``site``."""
EXPORTED = "<exported>"
"""Marks a tensor that ``tolist`` or ``numpy`` reads, at the script's line ``site``."""
GRADIENTS = "<gradients>"
"""Marks the gradients that a backward pass has left in parameters."""
REFILLED = "<refilled>"
"""Marks a tensor from outside whose values have changed without an operator, as through ``numpy()``."""

_LITERALS = ("lift_fresh", "scalar_tensor", "full", "full_like", "new_full", "fill", "masked_fill")
_COPIES = ("_to_copy", "clone")
_NUM_COMPARED_ELEMS = 256
_MAX_ORDINAL = 4
"""The layers of a model repeat their places; counting them all would make each tensor depend on thousands."""


class LossTrace(OpTrace):  # type: ignore[no-untyped-call]
    """Marks the gradients before the first operator after a backward pass, when their reduction has replaced them.

    Args:
        pins: replace numbers that follow the batch size.
    """

    def __init__(self, pins: Pins) -> None:
        self._pins = pins
        self._is_in_batch = False
        self._trained: dict[int, torch.Tensor] = {}
        self._producers: dict[int, str] = {}
        self._counts: Counter[int] = Counter()
        self._written: set[int] = set()
        self._contents: dict[tuple[int, int, tuple[int, ...]], bytes] = {}
        """Some elements of each tensor from outside that is in host memory, by its storage, offset and shape."""
        super().__init__()

    def mark(self, name: str, tensors: object = (), **args: Any) -> None:
        if name in (FORWARD, BACKWARD):  # places must not depend on where the trace has begun
            self._producers.clear()
            self._counts.clear()
            self._is_in_batch = name == FORWARD
        super().mark(name, tensors, **args)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._is_stopped:
            self._watch_gradients()
        return super().__torch_dispatch__(func, types, args, kwargs)

    def _before(self, op: Op, given: dict[str, Any]) -> bool:
        if not op.is_backward:
            self._watch_contents(op, given)
        if not op.is_backward and takes_numbers(op):
            self._give_place(op)
            op.is_pinnable = is_pinnable(op, given)
        if not (op.is_backward or op.is_pinnable):
            return False
        if op.is_backward:
            pin = self._pins.pin_backward(op)
        else:
            pin = self._pins.pin_forward(op, given, is_in_batch=self._is_in_batch)
        if pin is not None:
            name, value = pin
            given[name] = value
            op.args[name] = self.describe(value)
        return pin is not None

    def _watch_contents(self, op: Op, given: dict[str, Any]) -> None:
        self._written.update(view.storage for view in op.written)
        for name, tensor in given.items():
            view = op.args[name]
            if not isinstance(view, View) or view.storage in self._written or view.requires_grad:
                continue
            if type(tensor) is torch.Tensor and tensor.is_cpu and tensor.numel() > 1 and not tensor.is_quantized:
                found = _some_bytes(tensor)
                key = view.storage, int(tensor.storage_offset()), view.shape
                if self._contents.get(key, found) != found:
                    super().mark(REFILLED, tensor)
                self._contents[key] = found

    def _give_place(self, op: Op) -> None:
        operands = [
            (self._producers.get(view.storage, ""), len(view.shape), view.requires_grad)
            for view in views_in(op.args.values())
        ]
        op.place = 1 + zlib.crc32(repr((op.name, operands, self._is_in_batch)).encode())
        op.ordinal = min(self._counts[op.place], _MAX_ORDINAL)
        self._counts[op.place] += 1

    def _after(self, op: Op) -> None:
        self._written.update(view.storage for view in op.outputs)
        if op.is_backward:
            return
        name = op.name
        if name in _COPIES:  # they come and go with the device, the precision and the layout
            name = next((self._producers.get(view.storage, "") for view in views_in(op.args.values())), "")
        self._producers.update((view.storage, name) for view in op.outputs if not view.is_parameter)

    def _watch_gradients(self) -> None:
        if torch._C._current_graph_task_id() != -1:
            leaf = getattr(torch._C._current_autograd_node(), "variable", None)
            if isinstance(leaf, torch.nn.Parameter):
                self._trained[id(leaf)] = leaf
        elif self._trained:
            params = self._trained
            self._trained = {}
            self.mark(GRADIENTS, [each.grad for each in params.values() if type(each.grad) is torch.Tensor])


def note_export(tensor: torch.Tensor) -> None:
    """Mark a tensor that Python reads without an operator, in this thread's running traces."""
    if type(tensor) is torch.Tensor and not is_fetching() and torch._C._current_graph_task_id() == -1:
        for mode in _get_current_dispatch_mode_stack():
            if isinstance(mode, LossTrace) and not mode._is_stopped and mode.is_complete:
                mode.mark(EXPORTED, tensor, site=script_site())


def _some_bytes(tensor: torch.Tensor) -> bytes:
    step = -(-tensor.numel() // _NUM_COMPARED_ELEMS)
    return tensor.reshape(-1)[::step].clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().tobytes()


def takes_numbers(op: Op) -> bool:
    """Return whether a Python number enters the values of an operator's result."""
    has_number = any(type(each) in (int, float) and (name, each) != ("alpha", 1) for name, each in op.args.items())
    return op.name in _LITERALS or (op.is_pointwise and has_number)
