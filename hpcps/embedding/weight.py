"""The ``weight`` of a server-side table and its ``grad``: tensors without rows, which refuse all that would need rows.

    weight   has metadata and the shape of the table, can be copied, and accepts an initializer whose rows the
             servers can generate
    grad     is not None between backward and step, so that every way to clear it reaches the rows' gradients

Calls from hpcps, from torch's modules, and from the optimizers of torch and TorchRec pass unchecked.
"""

from __future__ import annotations

import math
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any, NoReturn, TypeAlias

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from hpcps.engine.nested import tensors_in
from hpcps.errors import ConfigError

__all__ = ["Initializer", "TableFacts", "TableWeight", "guard", "initial_std", "is_gradient_cleared", "mark_gradient"]

_TRUSTED = (
    "hpcps.",
    "torch.optim.",
    "torchrec.optim.",
    "torch.nn.modules.module",
    "torch.nn.parameter",
    "torch._dynamo",
    "torch._subclasses",
)
_TRANSPARENT = (__name__, "torch._tensor", "torch.overrides")
_INIT = "torch.nn.init"
_SIZES = ("shape", "size", "__len__")
_METADATA = frozenset(
    {"__dir__", "__format__", "__repr__", "data_ptr", "dim", "element_size", "get_device", "ndimension", "nelement"}
    | {"numel", "requires_grad_", "share_memory_", "storage_offset", "stride", "untyped_storage"}
)
"""Besides properties, and the functions that are named ``is_*`` or ``new*``."""
_TRANSPOSES = ("H", "T", "mH", "mT")
_COPIES = (
    "bfloat16",
    "clone",
    "contiguous",
    "cpu",
    "cuda",
    "detach",
    "double",
    "float",
    "half",
    "to",
    "type",
    "type_as",
)
_ZEROING = ("zero_", "_foreach_zero_")
_FILLING = ("__imul__", "__setitem__", "constant_", "fill_", "mul_")


@dataclass(slots=True)
class TableFacts:
    """What a weight knows about its table.

    Args:
        shape: the shape of the table; None if it accepts any id.
        padding_idx: the id of its padding row.
        initialize: the table's method that follows an initializer; see ``TableState._initialize``.
        name: the table's name in the model, once the table has joined a job.
        is_live: the weight stands for rows on the servers. That of a copy of the table does not.
        is_pickling: the table is being pickled, which saves its rows.
        grad: the ``grad`` of a live weight; see `mark_gradient`.
    """

    shape: tuple[int, int] | None
    padding_idx: int | None
    initialize: weakref.WeakMethod[Callable[[torch.Tensor, float, bool], bool]]
    name: str = ""
    is_live: bool = False
    is_pickling: bool = False
    grad: _Gradient | None = None

    @property
    def title(self) -> str:
        """The table, for errors."""
        return f"table {self.name!r}" if self.name else "the table"


def _unchecked(function: Callable[..., Any]) -> Any:
    """Wrap an accessor of ``torch.Tensor`` that every step calls, so that it skips the slow ``__torch_function__``."""

    def call(*args: Any) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args)

    return call


def _unchecked_property(name: str) -> Any:
    descriptor = getattr(torch.Tensor, name)
    return property(_unchecked(descriptor.__get__), _unchecked(descriptor.__set__))


class _Guarded(torch.Tensor):
    """The weight of a table, or a copy of it."""

    facts: TableFacts | None = None
    # hpcps may patch these on torch.Tensor, and would then seem to be their caller.
    tolist = torch._C.TensorBase.tolist
    numpy = torch._C.TensorBase.numpy
    dim = _unchecked(torch.Tensor.dim)  # initializers need it for their scale

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            caller = _caller(sys._getframe(1))
            clears = cls is _Gradient and getattr(function, "__name__", "") in _ZEROING  # as in Module.zero_grad
            if caller.startswith(_TRUSTED) and not clears:
                return function(*args, **kwargs) if kwargs else function(*args)
            return _checked(function, args, kwargs or {}, caller)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle as a plain tensor or parameter; a table guards its weight again when it is loaded."""
        with torch._C.DisableTorchFunctionSubclass():
            plain = self.detach()
            if self.facts is not None and not plain.numel():
                if not self.facts.is_pickling:
                    _refuse(self, "a pickle without its table")
                self.facts.is_pickling = False
            is_param = isinstance(self, torch.nn.Parameter)
            return (torch.nn.Parameter(plain, self.requires_grad) if is_param else plain).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            plain = self.detach().clone()
            is_param = isinstance(self, torch.nn.Parameter)
            copied = TableWeight(plain, self.requires_grad) if is_param else _like(plain, type(self), self.facts)
            return memo.setdefault(id(self), copied)


class _Gradient(_Guarded):
    """Stands for the gradients of rows, which the job holds; or for zeros in their place."""

    is_zero = False


class _PaddingRow(_Guarded):
    """``weight[padding_idx]``, which initializers set to zero."""


class TableWeight(_Guarded, torch.nn.Parameter):
    """A guarded parameter."""

    requires_grad, dtype, device, _version = map(_unchecked_property, ("requires_grad", "dtype", "device", "_version"))
    _plain_grad = _unchecked_property("grad")
    numel = _unchecked(torch.Tensor.numel)
    data_ptr = _unchecked(torch.Tensor.data_ptr)

    @property
    def grad(self) -> Any:
        """None or a placeholder, because the job holds the gradients of the rows; see `mark_gradient`."""
        return self.facts.grad if self.facts is not None and self.facts.is_live else self._plain_grad

    @grad.setter
    def grad(self, value: Any) -> None:
        if self.facts is None or not self.facts.is_live:
            self._plain_grad = value
        elif value is None or value is self.facts.grad or (isinstance(value, _Gradient) and value.is_zero):
            self.facts.grad = value
        else:
            _refuse(_like(torch.empty(0), _Gradient, self.facts), "an assignment")


def guard(weight: torch.nn.Parameter, facts: TableFacts) -> None:
    """Make a parameter the weight of a table. It stays the same object, which an optimizer may already have."""
    _like(weight, TableWeight, facts)


def mark_gradient(weight: torch.Tensor) -> None:
    """Give a live weight a ``grad`` that stands for unapplied row gradients."""
    if isinstance(weight, TableWeight) and weight.facts is not None and weight.facts.is_live:
        if torch.is_inference_mode_enabled():  # the context is too slow for every table and step
            return torch.inference_mode(False)(mark_gradient)(weight)
        with torch._C.DisableTorchFunctionSubclass():
            weight.facts.grad = _like(torch.empty_like(weight), _Gradient, weight.facts)


def is_gradient_cleared(weight: torch.Tensor) -> bool:
    """Whether the ``grad`` from `mark_gradient` is None or zero."""
    if not (isinstance(weight, TableWeight) and weight.facts is not None and weight.facts.is_live):
        return False
    return weight.facts.grad is None or weight.facts.grad.is_zero


Initializer: TypeAlias = Callable[[torch.Tensor], object]


class _LastWrite(TorchDispatchMode):
    """Records the standard deviation of the last write to a tensor, if that filled all of it with a mean of 0."""

    def __init__(self, weight: torch.Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._weight = weight
        self.std: float | None = None

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if op._schema.is_mutable:
            target = args[0]
            is_weight = torch.is_tensor(target) and target.untyped_storage() is self._weight.untyped_storage()
            values = [*args, *(each.default_value for each in op._schema.arguments[len(args) :])]
            self.std = _std_of(op, values[1:]) if is_weight and target.numel() == self._weight.numel() else None
        return op(*args, **(kwargs or {}))


def initial_std(initialize: Initializer, weight: torch.Tensor) -> float | None:
    """Return the standard deviation that a function gives to a weight on the meta device.

    None unless the values are zeros, or normal or uniform with a mean of 0: servers generate no others.
    """
    probe = torch.empty_like(weight)
    last = _LastWrite(probe)
    try:
        with last:
            initialize(probe)
    except (RuntimeError, TypeError, ValueError):  # it needs values, or the size of a hashed table
        return None
    return last.std


def _std_of(op: Any, arguments: list[Any]) -> float | None:
    aten = torch.ops.aten
    if op is aten.normal_.default and arguments[0] == 0:
        return float(arguments[1])
    if op is aten.uniform_.default and arguments[0] == -arguments[1]:
        return float(arguments[1]) / math.sqrt(3)
    if op is aten.zero_.default or (op is aten.fill_.Scalar and arguments[0] == 0):
        return 0.0
    return None


def _caller(frame: FrameType) -> str:
    """Return the name of the module that called torch."""
    while (name := frame.f_globals.get("__name__", "")) in _TRANSPARENT and frame.f_back is not None:
        frame = frame.f_back
    return str(name)


def _checked(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], caller: str) -> Any:
    """Run a call of the script if it is known to need no rows, and refuse any other."""
    guarded = [each for each in tensors_in((args, kwargs)) if isinstance(each, _Guarded) and each.facts]
    guarded = [each for each in guarded if not each.numel()]  # the script may have assigned a matrix
    if not guarded:
        return function(*args, **kwargs)
    first = guarded[0]
    facts = first.facts
    assert facts is not None
    accessor = getattr(function, "__name__", "")
    name = function.__self__.__name__ if accessor in ("__get__", "__set__") else accessor
    is_gradient = isinstance(first, _Gradient)
    if is_gradient and _zeroes(name, [*args, *kwargs.values()]):
        for each in guarded:
            vars(each)["is_zero"] = True
        return function(*args, **kwargs)
    if isinstance(first, _Gradient | _PaddingRow) and name in ("data", "detach") and accessor != "__set__":
        return first
    if name.endswith("etitem__") and not is_gradient and type(args[1]) is int and args[1] == facts.padding_idx:
        row = _like(first.detach(), _PaddingRow, facts)
        return row if name == "__getitem__" else _checked(torch.Tensor.fill_, (row, args[2]), {}, caller)
    if (
        name.endswith("_")
        and not name.startswith("_")
        and not is_gradient
        and _initializes(first, function, args, kwargs)
    ):
        return first
    if isinstance(first, _PaddingRow):
        _refuse(first, name)
    if name in _SIZES and facts.shape is not None and not is_gradient:
        return function(torch.empty((), device="meta").expand(facts.shape), *args[1:], **kwargs)
    if name == "zeros_like":  # it may become the gradient
        zeros = _like(function(*args, **kwargs), _Gradient, facts)
        zeros.is_zero = True
        return zeros
    # Some functions of nn.init would return without touching an empty tensor.
    if _needs_no_rows(name, accessor, args, facts) and caller != _INIT:
        result = function(*args, **kwargs)
        is_copy = type(result) is torch.Tensor and not result.numel() and not name.startswith("new")
        return _like(result, _Gradient if is_gradient else _Guarded, facts) if is_copy else result
    _refuse(first, "nn.init" if caller == _INIT else name)


def _needs_no_rows(name: str, accessor: str, args: tuple[Any, ...], facts: TableFacts) -> bool:
    if accessor == "__set__" and name == "data":  # a matrix for the rows, or another dtype or device
        is_copy = type(args[1]) in (_Guarded, TableWeight) and args[1].facts is facts
        return type(args[0]) is TableWeight and not facts.is_live and (is_copy or args[1].numel() > 0)
    if accessor in ("__get__", "__set__"):
        return name not in _TRANSPOSES
    return name in _METADATA or name in (*_SIZES, *_COPIES) or name.startswith(("is_", "new"))


def _zeroes(name: str, operands: list[Any]) -> bool:
    """Whether a call sets all elements of its first operand to 0."""
    is_whole = name != "__setitem__" or operands[1] is Ellipsis or operands[1] == slice(None)
    return name in _ZEROING or (
        name in _FILLING and is_whole and type(operands[-1]) in (int, float) and not operands[-1]
    )


def _initializes(target: _Guarded, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Let a table follow a call that initializes its weight, and return whether it can."""

    def initialize(probe: torch.Tensor) -> None:
        own_args, own_kwargs = tree_map_only(_Guarded, lambda _: probe, (args, kwargs))
        function(*own_args, **own_kwargs)

    assert target.facts is not None
    std = initial_std(initialize, torch.empty(target.facts.shape or 1, device="meta"))
    follow = target.facts.initialize()
    return std is not None and follow is not None and follow(target, std, isinstance(target, _PaddingRow))


def _like(tensor: torch.Tensor, kind: type[_Guarded], facts: TableFacts | None) -> Any:
    tensor.__class__ = kind
    vars(tensor)["facts"] = facts
    return tensor


def _refuse(tensor: _Guarded, name: str) -> NoReturn:
    assert tensor.facts is not None
    if isinstance(tensor, _Gradient):
        raise ConfigError(
            f"cannot use the gradient of {tensor.facts.title} in {name}: only the servers sum it, so it can only be"
            " cleared; use the other parameters, [p for p in model.parameters() if p.numel()], scale the loss, or keep"
            " a torch.nn.Embedding on the workers"
        )
    raise ConfigError(
        f"cannot use the weight of {tensor.facts.title} in {name}: it is a placeholder, and the rows are on the"
        " servers; read them with table.rows(ids) or model.state_dict(), set them with std=, from_pretrained or"
        " load_state_dict, average them with torch.optim.swa_utils.AveragedModel, or keep a torch.nn.Embedding on the"
        " workers. A loop over all parameters can skip those whose numel() is 0. An initializer must give zeros, or"
        " normal or uniform values around 0, to a table without initial rows, before the DistributedOptimizer is"
        " created"
    )
