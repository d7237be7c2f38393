"""Records which operators a thread runs on which memory. It changes no result, and keeps no activation alive.

A tensor is described by its storage and its strides. Views therefore need no record, and an in-place operator on a view
is seen by every other view of that storage.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from hpcps.torch.intercept.patches import is_fetching, watch_fetches
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.trace.nested import tensors_in

__all__ = ["Op", "OpTrace", "View", "set_modes", "take_modes", "untraced", "views_in"]

_MAX_OPS = 400_000
"""Bounds the memory of a trace that a long evaluation interrupts: a step of a large model has about 20,000."""
_MAX_LITERAL_ELEMS = 65_536


class View(NamedTuple):
    """A tensor without its values. ``storage`` is unique within a trace."""

    storage: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype
    requires_grad: bool
    is_parameter: bool


@dataclass(slots=True, kw_only=True)
class Op:
    """One call of an operator, or a mark that the owner of the trace has added.

    Args:
        name: without the underscore of an in-place variant.
        args: the arguments by name, with a `View` for each tensor.
        outputs: its results, or else the arguments that it has written.
        written: the arguments that its schema says it writes.
        site: the script's file and line that called it, for messages; "" in a backward pass.
        node: the sequence number of its autograd node; -1 without one.
        value: the number that it has returned to Python or taken from it, or the count of a mean NLL loss.
        digest: of the values of a literal with several elements; 0 otherwise.
        distinct: up to three of those values, which differ.
        place: tells it from other operators that take a Python number (``loss_trace.py``); 0 without such a number.
        ordinal: the number of earlier operators with its place in the same pass, up to a limit.
        is_pinnable: the trace could replace that number (``pins.py``).
    """

    name: str
    args: dict[str, Any] = field(default_factory=dict)
    outputs: list[View] = field(default_factory=list)
    written: list[View] = field(default_factory=list)
    site: str = ""
    node: int = -1
    value: Any = None
    digest: int = 0
    distinct: tuple[Any, ...] = ()
    place: int = 0
    ordinal: int = 0
    is_pinnable: bool = False
    is_pointwise: bool = False
    is_collective: bool = False
    is_backward: bool = False


class _Schema(NamedTuple):
    name: str
    arguments: tuple[str, ...]
    defaults: dict[str, Any]
    written: tuple[str, ...]
    is_view: bool
    is_pointwise: bool
    is_collective: bool


class OpTrace(TorchDispatchMode):
    """The trace of the thread that creates it, and of that thread's backward passes, until `stop`.

    Attributes:
        overhead_s: time spent on recording; the owner may reset it.
        is_complete: False once operators were dropped, because there were too many.
    """

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.overhead_s = 0.0
        self.is_complete = True
        self._ops: list[Op] = []
        self._storages: dict[int, StorageWeakRef] = {}
        """A weak reference keeps the address of a freed storage from being reused."""
        self._is_stopped = True
        self._thread = 0
        watch_fetches()
        self.resume()

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let ``torch.compile`` work as usual: an eager step might not fit in memory."""
        return True

    def resume(self) -> None:
        """Record on this thread again after `stop`."""
        if self._is_stopped:
            self._is_stopped = False
            self._thread = threading.get_ident()
            # at the bottom, because the script's own modes leave from the top
            set_modes([self, *(mode for mode in take_modes() if mode is not self)])

    def stop(self) -> None:
        """End the recording."""
        self._is_stopped = True
        if threading.get_ident() == self._thread:
            set_modes([mode for mode in take_modes() if mode is not self])

    def mark(self, name: str, tensors: object = (), **args: Any) -> None:
        """Add a record that stands for no operator."""
        self._ops.append(Op(name=name, args=args, outputs=list(views_in(self.describe([*tensors_in(tensors)])))))

    def take(self) -> list[Op]:
        """Return the records since the last call."""
        ops = self._ops
        self._ops = []
        return ops

    def expiry_of(self, storage: int) -> Callable[[], bool]:
        """Return a function that tells whether a storage of the trace has been freed."""
        return self._storages[storage].expired

    def describe(self, value: Any) -> Any:
        """Replace the tensors in nested lists by their `View`, or by None if they have no plain storage."""
        if isinstance(value, list | tuple):
            return [self.describe(each) for each in value]
        if not isinstance(value, torch.Tensor):
            return value
        try:
            storage = value.untyped_storage()
            strides = value.stride()
        except (RuntimeError, NotImplementedError):  # sparse and nested tensors
            return None
        if storage._cdata not in self._storages:
            self._storages[storage._cdata] = StorageWeakRef(storage)  # type: ignore[no-untyped-call]
        base = value._base
        is_parameter = isinstance(value if base is None else base, torch.nn.Parameter)
        return View(storage._cdata, tuple(value.shape), strides, value.dtype, value.requires_grad, is_parameter)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        schema = _schema(func)
        if self._is_stopped or schema.is_view or is_fetching() or _is_compiling():
            return func(*args, **kwargs)
        began_s = time.monotonic()
        given = dict(zip(schema.arguments, args, strict=False), **kwargs)
        op = Op(
            name=schema.name,
            args=schema.defaults | {name: self.describe(each) for name, each in given.items()},
            is_pointwise=schema.is_pointwise,
            is_collective=schema.is_collective,
            is_backward=torch._C._current_graph_task_id() != -1,
        )
        op.site = "" if op.is_backward else script_site()
        op.written = list(views_in(op.args.get(name) for name in schema.written))
        if torch.is_grad_enabled() and any(view.requires_grad for view in views_in(op.args.values())):
            op.node = torch._C._autograd._get_sequence_nr() - 1  # autograd has just made the node
        if self._before(op, given):
            args = [given[name] for name in schema.arguments[: len(args)]]
            kwargs = {name: given[name] for name in kwargs}
        self.overhead_s += time.monotonic() - began_s
        result = func(*args, **kwargs)
        began_s = time.monotonic()
        op.outputs = list(views_in([self.describe(result)])) or op.written
        _keep_value(op, result)
        self._after(op)
        if len(self._ops) < _MAX_OPS:
            self._ops.append(op)
        else:
            self.is_complete = False
        self.overhead_s += time.monotonic() - began_s
        return result

    def _before(self, op: Op, given: dict[str, Any]) -> bool:
        """Let a subclass add to a record before its operator runs. Returns whether it has changed ``given``."""
        return False

    def _after(self, op: Op) -> None:
        """Let a subclass see the complete record."""


@contextmanager
def untraced() -> Iterator[None]:
    """Run without dispatch modes, which cannot pass on the Python numbers that autograd has saved as tensors."""
    modes = take_modes()
    try:
        yield
    finally:
        set_modes(modes)


def views_in(values: Any) -> Iterator[View]:
    """Yield the views in nested lists."""
    for value in [values] if isinstance(values, View) else values or ():
        if isinstance(value, View):
            yield value
        elif isinstance(value, list):
            yield from views_in(value)


def _is_compiling() -> bool:
    """Whether the compiler runs the operator, on tensors without values and possibly with symbolic shapes."""
    fake_mode = torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE)
    return fake_mode is not None or torch._guards.CompileContext.try_get() is not None


def _keep_value(op: Op, result: Any) -> None:
    if op.name == "_local_scalar_dense":
        op.value = result
    elif op.name.startswith("nll_loss") and op.name.endswith("forward"):
        op.value = result[1].detach()
    elif op.name == "lift_fresh" and type(result) is torch.Tensor and not result.is_meta:
        # torch.tensor(n, device=...) copies unseen, before this operator. It has just waited for the device itself.
        if result.numel() == 1 and not result.is_complex():
            op.value = result.item()
        elif result.numel() <= _MAX_LITERAL_ELEMS:
            values = result.flatten().tolist()
            op.digest = hash(tuple(values))
            op.distinct = tuple(dict.fromkeys(values))[:3]
            if result.dim() == 1 and result.dtype == torch.int64 and values == list(range(len(values))):
                op.name = "arange"  # x[range(n), y]


@functools.cache
def _schema(func: Any) -> _Schema:
    if not isinstance(func, torch._ops.OpOverload):  # a higher-order operator, such as flex attention
        return _Schema(func.name(), ("query", "key", "value"), {}, (), False, False, False)
    name = func.overloadpacket.__name__.removesuffix("_")
    arguments = func._schema.arguments
    is_collective = "c10d" in func.namespace and name != "wait_tensor"
    is_view = (func.is_view and name != "lift_fresh") or torch.Tag.inplace_view in func.tags
    written = [each.name for each in arguments if each.alias_info is not None and each.alias_info.is_write]
    return _Schema(
        name=name,
        arguments=tuple(each.name for each in arguments),
        defaults={each.name: each.default_value for each in arguments if each.has_default_value()},
        written=tuple(written or [each.name for each in arguments[:1] if is_collective]),
        is_view=is_view or name == "_unsafe_view" or func.namespace in ("prim", "profiler"),
        is_pointwise=torch.Tag.pointwise in func.tags,
        is_collective=is_collective,
    )


def take_modes() -> list[Any]:
    """Empty this thread's stack of dispatch modes, and return them from the bottom up."""
    return [torch._C._pop_torch_dispatch_stack(None) for _ in range(torch._C._len_torch_dispatch_stack())][::-1]


def set_modes(modes: list[Any]) -> None:
    """Push dispatch modes onto this thread's stack, from the bottom up."""
    for mode in modes:
        torch._C._push_on_torch_dispatch_stack(mode)


# A DataLoader worker would otherwise record for as long as it lives.
os.register_at_fork(after_in_child=lambda: set_modes([mode for mode in take_modes() if not isinstance(mode, OpTrace)]))
