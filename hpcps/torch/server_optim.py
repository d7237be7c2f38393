"""Optimizers of torch.optim on the flat shards of a server, and their description for the wire.

Most are elementwise: their update of an element needs nothing but that element, so a shard may cut a tensor anywhere.
The others get whole tensors. Each piece of a shard is a parameter of its own, so a tensor without a gradient keeps its
moments and its step count, as on one process. A script's own optimizer may be made from one of these.
"""

from __future__ import annotations

import importlib
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias, cast

import numpy as np
import numpy.typing as npt
import torch

from hpcps.core.plan import Shard, TensorSpec
from hpcps.core.update_rule import Flag, Rule, RuleSpec, RuleState, read_state
from hpcps.errors import ConfigError, ProtocolError
from hpcps.torch.arrays import as_tensor
from hpcps.torch.devices import on_host

__all__ = [
    "ELEMENTWISE",
    "WHOLE",
    "TorchRule",
    "describe_optimizer",
    "make_rule",
    "needs_whole",
    "num_moments",
    "option_row",
]

RealArray: TypeAlias = npt.NDArray[np.floating[Any]]

ELEMENTWISE = {
    "ASGD": False,
    "Adadelta": True,
    "Adagrad": True,
    "Adam": True,
    "AdamW": True,
    "Adamax": True,
    "NAdam": True,
    "RAdam": True,
    "RMSprop": True,
    "Rprop": True,
    "SGD": False,
}
"""Optimizers that may work on a part of a tensor; True where the update does not grow with the gradient."""

WHOLE = {"Adafactor": True, "Muon": True}
"""Those that need whole tensors, in their shape; likewise."""

OF_ROWS = ("SparseAdam",)
"""Those that are for embedding tables alone."""

MOMENTS = {"SGD": 0, "ASGD": 1, "Adafactor": 0, "Adagrad": 1, "Muon": 0, "RMSprop": 1}
"""Numbers that an optimizer remembers of an element, without its options; the others of the list remember two."""

_MEMORY = {
    "Adadelta": ("rho",),
    "Adam": ("betas",),
    "AdamW": ("betas",),
    "Adamax": ("betas",),
    "NAdam": ("betas",),
    "RAdam": ("betas",),
    "RMSprop": ("alpha",),
}
"""Options that say how much of a mean over past gradients is left after a step."""

_FUSED = ("Adagrad", "Adam", "AdamW", "SGD")
"""Optimizers with a fused loop for the CPU: measured 1.3 to 3 times as fast, the same to a rounding."""

_LOCAL_FLAGS = ("capturable", "differentiable")
"""Settings that only make sense where the model is."""

_FIXED = ("ns_steps",)
"""Numbers that stay as they are, and whole."""


def describe_optimizer(optimizer: torch.optim.Optimizer) -> RuleSpec:
    """An optimizer as the servers need it.

    Raises:
        ConfigError: it is not elementwise, or has a setting that servers cannot follow.
    """
    own, base = type(optimizer), _base(type(optimizer))
    if own.__name__ in OF_ROWS and any(param.numel() for group in optimizer.param_groups for param in group["params"]):
        raise ConfigError(
            f"cannot run {own.__name__} on servers: it is for rows of embedding tables; give it the weights of"
            " ServerEmbedding and ServerEmbeddingBag alone, and all else to an optimizer of its own"
        )
    if base is None:
        raise ConfigError(
            f"cannot run {own.__module__}.{own.__name__} on servers: it is not one of torch.optim's"
            f" {', '.join(sorted(ELEMENTWISE | WHOLE))}, and not made from one; use one of these"
        )
    kind = own.__name__ if own is base else f"{own.__module__}:{own.__qualname__}"
    known = ("defaults", "param_groups", "state", "step")
    beside = [name for name in vars(optimizer) if not name.startswith("_") and name not in known]
    if own is not base and ("<locals>" in kind or beside):
        what = f"it keeps {', '.join(beside)} outside of its parameter groups" if beside else "a function defines it"
        raise ConfigError(
            f"cannot run {own.__name__} on servers: {what}, where they cannot find it; define the class at the top of a"
            " module, or of the script before hpcps.init, and put its settings into the defaults"
        )
    names = tuple(name for name, value in optimizer.defaults.items() for name in _option_names(name, value))
    flag_names = [name for name, value in optimizer.defaults.items() if not _option_names(name, value)]
    flags: list[tuple[tuple[str, Flag], ...]] = []
    for index, group in enumerate(optimizer.param_groups):
        for name in _LOCAL_FLAGS:
            if group.get(name):
                raise ConfigError(
                    f"cannot run {kind} on servers: parameter group {index} has {name}=True, which needs the model's"
                    " own process; leave it off"
                )
        flags.append(tuple((name, group[name]) for name in flag_names if name not in _LOCAL_FLAGS))
    rows = tuple(option_row(group, names) for group in optimizer.param_groups)
    return RuleSpec(kind=kind, option_names=names, options=rows, flags=tuple(flags))


def num_moments(optimizer: torch.optim.Optimizer) -> int:
    """Numbers that it remembers of an element of a tensor."""
    kind = _base(type(optimizer))
    base = MOMENTS.get(kind.__name__, 2) if kind is not None else 2
    options = ("amsgrad", "centered", "momentum")
    return base + max(sum(bool(group.get(name)) for name in options) for group in optimizer.param_groups)


def needs_whole(optimizer: torch.optim.Optimizer) -> bool:
    """True if it must see whole tensors."""
    kind = _base(type(optimizer))
    return kind is not None and kind.__name__ in WHOLE


def _base(kind: type) -> type[torch.optim.Optimizer] | None:
    """The optimizer of torch.optim that a class is, or is made from."""
    known = (each for each in kind.__mro__ if each.__name__ in (*ELEMENTWISE, *WHOLE, *OF_ROWS))
    return next((each for each in known if each is getattr(torch.optim, each.__name__, None)), None)


def _class_of(kind: str) -> type[torch.optim.Optimizer]:
    """The class that a spec names.

    Raises:
        ProtocolError: there is none here.
    """
    module, _, name = kind.rpartition(":")
    found: Any = torch.optim if not module else None
    try:
        found = found or sys.modules.get(module) or importlib.import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
        if _base(found) is not None:
            return cast(type[torch.optim.Optimizer], found)
    except (ImportError, AttributeError):
        pass
    raise ProtocolError(
        f"cannot make a server optimizer {kind!r}: need one of {sorted(ELEMENTWISE | WHOLE)}, or a class made from one"
        " at the top of a module, or of the script before hpcps.init"
    )


def option_row(group: Mapping[str, Any], names: Sequence[str]) -> tuple[float, ...]:
    """The present numbers of a parameter group, in the order of the spec."""
    row = []
    for name in names:
        field, _, index = name.partition(".")
        value = group[field][int(index)] if index else group[field]
        if value is None:  # Adafactor's least divisor: that of the parameters' numbers
            value = torch.finfo(group["params"][0].dtype).eps
        row.append(float(value))
    return tuple(row)


def _option_names(name: str, value: object) -> tuple[str, ...]:
    """Names of the numbers in a setting: none for a flag, one for a number, one each for a tuple."""
    if name in _FIXED:
        return ()
    if isinstance(value, (tuple, list)):
        return tuple(f"{name}.{index}" for index in range(len(value)))
    if isinstance(value, torch.Tensor) or (isinstance(value, (int, float)) and not isinstance(value, bool)):
        return (name,)
    return ()


def make_rule(shard: Shard, spec: RuleSpec, tensors: Sequence[TensorSpec]) -> Rule:
    """The optimizer of a shard."""
    return TorchRule(shard, spec, tensors=tensors)


class TorchRule(Rule):
    """A torch optimizer on one flat shard.

    Args:
        shard: what it holds.
        spec: the worker's optimizer.
        tensors: all tensors of the model, for their parameter groups.

    Raises:
        ProtocolError: the spec names no elementwise optimizer.
    """

    def __init__(self, shard: Shard, spec: RuleSpec, *, tensors: Sequence[TensorSpec]) -> None:
        self._class: Any = _class_of(spec.kind)
        base = cast(type, _base(self._class))
        self.adaptive = (ELEMENTWISE | WHOLE)[base.__name__]
        self._is_whole = base.__name__ in WHOLE
        self._memory = _MEMORY.get(base.__name__, ())
        self._spec = spec
        self._shard = shard
        self._pieces = [(piece.offset, piece.offset + piece.numel) for piece in shard.pieces]
        self._shapes = [tensors[piece.tensor].shape or (piece.numel,) for piece in shard.pieces]
        self._group_of = [tensors[piece.tensor].param_group for piece in shard.pieces]
        self._build(np.zeros(shard.numel, shard.dtype), fused=True)

    def adopt(self, values: RealArray) -> None:
        """Live in this memory; see `Rule.adopt`. One process computes what plain torch does, to the bit."""
        self._build(values, fused=False)

    def move_to(self, values: RealArray) -> None:
        np.copyto(values, self.values)
        self.values = values
        for param, part in zip(self._params, self._cut(values), strict=True):
            param.data = part

    def _build(self, values: RealArray, *, fused: bool) -> None:
        self.values = values
        self._params = self._cut(values)
        groups = []
        spec = self._spec
        faster: dict[str, Flag] = {"fused": True} if fused and spec.kind in _FUSED else {}
        for index, (row, flags) in enumerate(zip(spec.options, spec.flags, strict=True)):
            params = [p for p, group in zip(self._params, self._group_of, strict=True) if group == index]
            if params:
                options = {**_settings(spec.option_names, row), **_choose(dict(flags), faster)}
                groups.append({"params": params, "hpcps_group": index, **options})
        if ":" not in spec.kind:
            with on_host():
                self._optimizer: torch.optim.Optimizer = self._class(groups)
        else:  # a script's own class may ask for any arguments, and all that it knows is in the groups
            self._optimizer = self._class.__new__(self._class)
            torch.optim.Optimizer.__init__(self._optimizer, groups, dict.fromkeys(_LOCAL_FLAGS, False))
        # without the hooks that a script has for all optimizers: they act on its own one
        self._step: Callable[[torch.optim.Optimizer], object] = self._class.step.__wrapped__

    def _cut(self, values: RealArray) -> list[torch.Tensor]:
        """The pieces, whole tensors in their shape."""
        flat = as_tensor(values)
        return [flat[begin:end].view(shape) for (begin, end), shape in zip(self._pieces, self._shapes, strict=True)]

    def step(
        self,
        gradient: RealArray,
        *,
        present: Sequence[bool],
        hyper: Sequence[Sequence[float]],
        step_frac: float,
    ) -> None:
        if len(present) != len(self._params) or gradient.shape != self.values.shape:
            raise ProtocolError(
                f"cannot step: got {len(present)} pieces and shape {gradient.shape}, need {len(self._params)} and"
                f" {self.values.shape}; run the same plan on every rank"
            )
        if not all(math.isfinite(number) for row in hyper for number in row):
            raise ProtocolError(f"cannot step: an option of {hyper} is not finite; look at the scheduler")
        for group in self._optimizer.param_groups:
            group.update(_settings(self._spec.option_names, hyper[group["hpcps_group"]]))
            if step_frac != 1:
                group.update(self._part_of_step(group, step_frac))
        here = [
            (param, part) for param, part, has in zip(self._params, self._cut(gradient), present, strict=True) if has
        ]
        self._rescale_counts(here, 1 / step_frac)
        # torch's fused SGD takes no tensor without momentum beside others that have some
        begun = [bool(self._optimizer.state.get(param)) for param, _ in here]
        for turn in sorted(set(begun)):
            for (param, part), has_begun in zip(here, begun, strict=True):
                param.grad = part if has_begun is turn else None
            with on_host():
                self._step(self._optimizer)
        self._rescale_counts(here, step_frac)
        for param, _ in here:
            param.grad = None

    def _part_of_step(self, group: Mapping[str, Any], step_frac: float) -> dict[str, Any]:
        """The options of a group for a part of a step: it moves as far as that part, and forgets as much."""
        options = {"lr": group["lr"] * step_frac}
        for name in self._memory:
            kept = group[name]
            options[name] = tuple(each**step_frac for each in kept) if isinstance(kept, tuple) else kept**step_frac
        return options

    def _rescale_counts(self, params: Sequence[tuple[torch.Tensor, torch.Tensor]], factor: float) -> None:
        """Adam and its kin correct young means by a count of steps: it holds whole steps, and is told in parts."""
        if factor != 1 and "betas" in self._memory:
            for param, _ in params:
                if "step" in self._optimizer.state[param]:
                    self._optimizer.state[param]["step"] *= factor

    def state(self) -> RuleState:
        found: dict[str, npt.NDArray[Any]] = {}
        for index, param in enumerate(self._params):
            for name, value in self._optimizer.state.get(param, {}).items():
                if value is not None:
                    found[f"{index}/{name}"] = value.detach().cpu().numpy()
        return found

    def restore(self, state: RuleState) -> None:
        found = read_state(state, self._shard.pieces, whole=self._is_whole)
        self._optimizer.state.clear()
        groups = self._optimizer.param_groups
        fused = {id(param) for group in groups if group.get("fused") for param in group["params"]}
        for param, arrays in zip(self._params, found, strict=True):
            if arrays:
                self._optimizer.state[param] = {
                    name: _like(param, array, fused=id(param) in fused) for name, array in arrays.items()
                }


def _like(param: torch.Tensor, array: npt.NDArray[Any], *, fused: bool) -> torch.Tensor:
    """What an optimizer remembers of a parameter, in its shape if it is of each element; a fused one counts there."""
    tensor = torch.from_numpy(array)
    if tensor.dim() and tensor.numel() == param.numel():
        return tensor.view(param.shape).to(param.device)
    return tensor.to(param.device) if tensor.dim() or fused else tensor


def _choose(flags: dict[str, Flag], faster: dict[str, Flag]) -> dict[str, Flag]:
    """The user's flags; torch's fused loop where the user left the choice of a loop to torch."""
    return flags | faster if flags.get("fused") is None and flags.get("foreach") is None else flags


def _settings(names: Sequence[str], row: Sequence[float]) -> dict[str, Any]:
    """Numbers back in the form that torch wants."""
    settings: dict[str, Any] = {}
    for name, number in zip(names, row, strict=True):
        field, _, index = name.partition(".")
        if index:
            settings[field] = (*settings.get(field, ()), number)
        else:
            settings[field] = number
    return settings
