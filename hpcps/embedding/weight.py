"""The ``weight`` of a server-side table: a parameter without rows that stops a script from mistaking it for the matrix.

    metadata, such as dtype and requires_grad   as for any parameter; the script sees the shape of the table
    copies, views and elementwise results       are guarded like the weight itself
    in-place changes                            refused once the table has joined a job, also those of a copy by it
    sums, norms, concatenation, hooks, saving   warn, because scripts apply them to all parameters
    anything else                               refused

Calls from hpcps, and from torch's modules and optimizers, pass unchecked.
Matrices that stand in for the weight are read in chunks.
"""

from __future__ import annotations

import logging
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils.hooks import unserializable_hook

from hpcps.embedding.gradient_mark import GradientMark, check_not_scaled, is_zero, mark_like
from hpcps.errors import ConfigError
from hpcps.torch.gradient.zeroing import is_in_place
from hpcps.torch.nested import tensors_in
from hpcps.worker.client import Array

__all__ = [
    "CHUNK_ROWS",
    "TableFacts",
    "TableWeight",
    "concat_chunks",
    "guard",
    "is_gradient_cleared",
    "iter_chunks",
    "iter_ids",
    "mark_gradient",
    "refuse_gradients",
]

logger = logging.getLogger(__name__)

CHUNK_ROWS = 1 << 16
"""Rows read or written at a time, so that no worker holds a whole table in memory."""

_TRUSTED = (
    "hpcps.",
    "torch.optim.",
    "torch.nn.modules.module",
    "torch.nn.parameter",
    "torch._dynamo",
    "torch._subclasses",
)
_TRANSPARENT = (__name__, "torch._tensor", "torch.overrides")
_INIT = "torch.nn.init"
_SIZES = ("shape", "size", "__len__")
_EXPORTS = ("numpy", "tolist", "__array__", "__iter__", "__dlpack__", "unbind", "split", "chunk")
_OMITTING = ("cat", "concat", "concatenate", "register_hook", "register_post_accumulate_grad_hook")
_LIKE = ("to", "type_as")
"""With the weight as a later argument, these read only its dtype and device."""
_READ = "read rows with table.rows(ids) or model.state_dict(), or use torch.nn.Embedding if a step needs all of them"
_WRITE = (
    "set rows with load_state_dict, transform the vectors that the table returns, or use torch.nn.Embedding; a loop"
    " over all parameters can skip those whose numel() is 0"
)


@dataclass(slots=True, kw_only=True)
class TableFacts:
    """What a weight knows about its table.

    Args:
        shape: the shape of the table; None if it accepts any id.
        has_std: the script has chosen the initial values through ``std=``.
        name: the table's name in the model, once the table has joined a job.
        is_live: the weight stands for rows on the servers. That of a copy of the table does not.
        was_dense: the table was converted from a layer with dense gradients.
        is_pickling: the table is being pickled, which saves its rows.
        warned: the warnings so far.
        grad: the ``grad`` of a live weight; see `mark_gradient`.
    """

    shape: tuple[int, int] | None
    has_std: bool
    name: str = ""
    is_live: bool = False
    was_dense: bool = False
    is_pickling: bool = False
    warned: set[str] = field(default_factory=set)
    grad: torch.Tensor | None = None


class _Guarded(torch.Tensor):
    """The weight of a table, or an empty tensor that the script has derived from it."""

    facts: TableFacts | None = None
    weight: Callable[[], torch.Tensor | None] = staticmethod(lambda: None)
    # hpcps may patch these on torch.Tensor, and would then seem to be their caller.
    tolist = torch._C.TensorBase.tolist
    numpy = torch._C.TensorBase.numpy

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if GradientMark in types:
            return NotImplemented  # the mark absorbs it
        with torch._C.DisableTorchFunctionSubclass():
            caller = _caller(sys._getframe(1))
            if caller.startswith(_TRUSTED):
                return function(*args, **kwargs) if kwargs else function(*args)
            return _checked(function, args, kwargs or {}, caller)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Pickle as a plain tensor or parameter; a table guards its weight again when it is loaded."""
        with torch._C.DisableTorchFunctionSubclass():
            plain = self.detach()
            if self.facts is not None and not plain.numel():
                if not self.facts.is_pickling:
                    _warn(self.facts, f"the saved weight of {_title(self.facts)} has no rows; save model.state_dict()")
                self.facts.is_pickling = False
            is_param = isinstance(self, torch.nn.Parameter)
            return (torch.nn.Parameter(plain, self.requires_grad) if is_param else plain).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            plain = self.detach().clone()
            is_param = isinstance(self, torch.nn.Parameter)
            return memo.setdefault(
                id(self), TableWeight(plain, self.requires_grad) if is_param else _derive(plain, self)
            )


def _unchecked(function: Callable[..., Any]) -> Any:
    """Wrap an accessor of ``torch.Tensor`` that every step calls, so that it skips the slow ``__torch_function__``."""

    def call(*args: Any) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args)

    return call


def _unchecked_property(name: str) -> Any:
    descriptor = getattr(torch.Tensor, name)
    return property(_unchecked(descriptor.__get__), _unchecked(descriptor.__set__))


class TableWeight(_Guarded, torch.nn.Parameter):
    """A guarded parameter whose version counter also sees in-place changes through ``data``, which torch hides."""

    requires_grad, dtype, device, _version = map(_unchecked_property, ("requires_grad", "dtype", "device", "_version"))
    _plain_grad = _unchecked_property("grad")
    numel = _unchecked(torch.Tensor.numel)
    data_ptr = _unchecked(torch.Tensor.data_ptr)

    @property
    def grad(self) -> Any:
        """None or a placeholder, because the job holds the gradients of the rows; see `mark_gradient`."""
        if self.facts is None or not self.facts.is_live:
            return self._plain_grad
        return self.facts.grad

    @grad.setter
    def grad(self, value: torch.Tensor | None) -> None:
        if self.facts is not None and self.facts.is_live:
            check_not_scaled(value)
            self.facts.grad = value
            if type(value) is torch.Tensor and not value.numel():
                _warn(self.facts, f"a new grad does not clear the gradient of {_title(self.facts)}; set it to None")
        else:
            self._plain_grad = value

    @property
    def data(self) -> torch.Tensor:
        """The same storage, detached."""
        return self.detach()

    @data.setter
    def data(self, values: torch.Tensor) -> None:
        torch.Tensor.data.__set__(self, values)  # type: ignore[attr-defined]


def guard(weight: torch.nn.Parameter, facts: TableFacts) -> None:
    """Make a parameter the weight of a table. It stays the same object, which an optimizer may already have."""
    weight.__class__ = TableWeight
    vars(weight).update(facts=facts, weight=weakref.ref(weight))


def mark_gradient(weight: torch.Tensor) -> None:
    """Give a live weight a ``grad`` that stands for unapplied row gradients (``gradient_mark.py``)."""
    if isinstance(weight, TableWeight) and weight.facts is not None and weight.facts.is_live:
        mark = mark_like(weight)
        mark.dense_table = weight.facts.name if weight.facts.was_dense else None
        weight.facts.grad = mark


def is_gradient_cleared(weight: torch.Tensor) -> bool:
    """Whether the ``grad`` from `mark_gradient` is None or zero."""
    if not (isinstance(weight, TableWeight) and weight.facts is not None and weight.facts.is_live):
        return False
    return weight.facts.grad is None or is_zero(weight.facts.grad)


def refuse_gradients(weight: torch.Tensor, name: str) -> None:
    """Make backward fail if the loss uses a table's weight directly, because the weight contains no rows."""

    def refuse(gradient: torch.Tensor) -> NoReturn:
        raise ConfigError(
            f"cannot compute the gradient of the weight of table {name!r}: the loss uses it, but its rows are on the"
            " servers; use the rows that the table returns, or torch.nn.Embedding if a step needs all of them"
        )

    if weight.requires_grad:
        weight.register_hook(unserializable_hook(refuse))  # type: ignore[no-untyped-call]


def iter_chunks(matrix: Any) -> Iterator[Array]:
    """Yield float32 chunks of rows from any object that has a shape and supports slicing."""
    for begin in range(0, matrix.shape[0], CHUNK_ROWS):
        piece = matrix[begin : begin + CHUNK_ROWS]
        yield np.ascontiguousarray(piece.detach().float().cpu() if isinstance(piece, torch.Tensor) else piece, "f4")


def iter_ids(ids: Array) -> Iterator[Array]:
    """Yield the ids of one chunk of rows at a time."""
    return (ids[begin : begin + CHUNK_ROWS] for begin in range(0, ids.size, CHUNK_ROWS))


def concat_chunks(pieces: Iterator[Array], shape: tuple[int, int]) -> torch.Tensor:
    """Copy chunks into a new matrix. Several chunks are backed by a temporary file that is freed with the matrix."""
    if shape[0] <= CHUNK_ROWS:
        return torch.tensor(next(pieces, np.empty(shape, np.float32)), device="cpu")
    with tempfile.TemporaryFile() as file:
        file.writelines(piece.data for piece in pieces)
        file.flush()
        return torch.from_numpy(np.memmap(file, np.float32, "r+", shape=shape))


def _caller(frame: FrameType) -> str:
    """Return the name of the module that called torch."""
    while (name := frame.f_globals.get("__name__", "")) in _TRANSPARENT and frame.f_back is not None:
        frame = frame.f_back
    return str(name)


def _checked(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any], caller: str) -> Any:
    """Run a call of the script, unless its result would need the rows."""
    tensors = list(tensors_in((args, kwargs)))
    guarded = [each for each in tensors if isinstance(each, _Guarded) and each.facts and not each.numel()]
    name = getattr(function, "__name__", "")
    is_setter = name == "__set__"
    name = function.__self__.__name__ if name in ("__get__", "__set__") else name
    if guarded and name == "zeros_like":  # it may become the gradient
        return mark_like(function(*args, **kwargs), was_zeroed=True)
    if not guarded or name in ("grad", "_grad") or name.startswith("new") or name.endswith("_like"):
        return function(*args, **kwargs)
    # What is computed from a live weight stands for live rows, even if a copy's weight took part.
    first = next((each for each in guarded if each.facts and each.facts.is_live), guarded[0])
    facts = first.facts
    assert facts is not None
    if _INIT in (caller, getattr(function, "__module__", "")):
        return _initialize(first, facts, function, args, kwargs)
    if is_setter and name == "data" and facts.is_live and isinstance(args[0], TableWeight):
        (_refuse_write if args[0] is first.weight() else _refuse_average)(facts)
    if is_setter or (name in _LIKE and args[0] is not first):
        return function(*args, **kwargs)
    if name in _SIZES and first is first.weight():
        return _size(function, facts, args, kwargs)
    if name in _EXPORTS:
        _refuse_read(facts, name)
    weights = [(each.facts, weight, weight._version) for each in guarded if (weight := each.weight()) is not None]
    try:
        result = function(*args, **kwargs)
    except (IndexError, RuntimeError) as error:
        _refuse_read(facts, name, error)
    for own, weight, version in weights:
        if own is not None and own.is_live and weight._version != version:
            _refuse_write(own)
    if facts.is_live and len(guarded) > 1 and is_in_place(name):
        _refuse_average(facts)
    return _guard_result(result, name, tensors, first)


def _guard_result(result: Any, name: str, tensors: list[torch.Tensor], source: _Guarded) -> Any:
    """Return the result of an operation on a weight, with its empty tensors guarded."""
    assert source.facts is not None
    results = list(tensors_in(result))
    if name in _OMITTING or (results and not any(each.dim() for each in results)):
        _warn(source.facts, f"{name} leaves out the rows of {_title(source.facts)}, which are on the servers; {_READ}")
    elif any(each.numel() and each.dim() for each in (*tensors, *results)):
        _refuse_read(source.facts, name)
    for each in results:
        if type(each) is torch.Tensor and not each.numel():
            _derive(each, source)
    return result


def _initialize(weight: _Guarded, facts: TableFacts, function: Any, args: Any, kwargs: Any) -> Any:
    """Run a call of ``nn.init``, some of whose functions return without touching an empty tensor."""
    if facts.is_live and not facts.has_std:
        raise ConfigError(
            f"cannot initialize {_title(facts)} with nn.init: its rows are generated on the servers; pass std= to the"
            " table to set their standard deviation, or load a matrix with load_state_dict"
        )
    if facts.is_live:
        _warn(facts, f"nn.init does not change the rows of {_title(facts)}, whose initial values follow its std=")
    torch.autograd.graph.increment_version(weight)
    return function(*args, **kwargs)


def _size(function: Any, facts: TableFacts, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    like = args[0] if facts.shape is None else torch.empty((), device="meta").expand(facts.shape)
    return function(like, *args[1:], **kwargs)


def _derive(tensor: torch.Tensor, source: _Guarded) -> torch.Tensor:
    tensor.__class__ = _Guarded
    vars(tensor).update(facts=source.facts, weight=source.weight)
    return tensor


def _title(facts: TableFacts) -> str:
    return f"table {facts.name!r}" if facts.name else "the table"


def _warn(facts: TableFacts, text: str) -> None:
    if text not in facts.warned:
        facts.warned.add(text)
        logger.warning("%s", text)


def _refuse_read(facts: TableFacts, name: str, cause: Exception | None = None) -> NoReturn:
    raise ConfigError(
        f"cannot use the weight of {_title(facts)} in {name}: it is a placeholder, and the rows are on the servers;"
        f" {_READ}"
    ) from cause


def _refuse_average(facts: TableFacts) -> NoReturn:
    raise ConfigError(
        f"cannot update a copy of {_title(facts)} from its weight: that is a placeholder, and the rows are on the"
        " servers; average with torch.optim.swa_utils.AveragedModel, and copy with load_state_dict"
    )


def _refuse_write(facts: TableFacts) -> NoReturn:
    raise ConfigError(
        f"cannot change the weight of {_title(facts)}: it has already joined a job, and its rows are on the servers;"
        f" {_WRITE}"
    )
