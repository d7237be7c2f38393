"""Runs torch.optim optimizers on a server's flat shards, and describes them for the wire.

Most optimizers are elementwise, so a shard may split a tensor anywhere; the others get unsplit tensors. Each piece of a
shard is a separate parameter, so a tensor without a gradient keeps its moments and step count, as in a single process.
Any other class gets unsplit tensors, once ``engine/model/optimizer_trial.py`` has shown that it can run here.
"""

from __future__ import annotations

import importlib
import math
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch

from hpcps.core.host_memory import keep_freed_memory
from hpcps.core.layout import Shard, TensorSpec
from hpcps.engine.device.arrays import as_tensor
from hpcps.engine.device.devices import cpu_default_device
from hpcps.engine.server.sliced_step import step_in_slices
from hpcps.errors import ConfigError, ProtocolError
from hpcps.kernels import RealArray
from hpcps.protocol.update_rule import Flag, NumberType, Rule, RuleSpec, RuleState, split_state

__all__ = [
    "ELEMENTWISE",
    "UNSPLIT",
    "TorchRule",
    "describe_class",
    "describe_optimizer",
    "make_rule",
    "needs_unsplit",
    "num_moments",
    "option_row",
    "restore_numbers_",
]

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
"""Optimizers that can update part of a tensor. True: adaptive, so the update does not scale with the gradient."""

UNSPLIT = {"Adafactor": True, "Muon": True, "SparseAdam": True}
"""Optimizers that need unsplit tensors in their original shape. True: adaptive."""

EMBEDDING_ONLY = ("SparseAdam",)
"""Optimizers that need sparse gradients. Servers take the nonzero rows of a dense one."""

MOMENTS = {"SGD": 0, "ASGD": 1, "Adafactor": 0, "Adagrad": 1, "Muon": 0, "RMSprop": 1}
"""State values per parameter element, before options add more. The other supported optimizers keep two."""

_DECAY_OPTIONS = {
    "Adadelta": ("rho",),
    "Adam": ("betas",),
    "AdamW": ("betas",),
    "Adamax": ("betas",),
    "NAdam": ("betas",),
    "RAdam": ("betas",),
    "RMSprop": ("alpha",),
    "SparseAdam": ("betas",),
}
"""The options that are decay rates of moving averages of the gradient."""

_FUSED = ("Adagrad", "Adam", "AdamW", "SGD")
"""Optimizers with a fused CPU implementation: measured 1.3 to 3 times as fast, and equal up to rounding."""

_LOCAL_FLAGS = ("capturable", "differentiable")
"""Options that only work in the process that holds the model."""

_FIXED = ("ns_steps",)
"""Integer options that are constant during training."""


def describe_optimizer(optimizer: torch.optim.Optimizer) -> RuleSpec:
    """Describe an optimizer that is or derives from one of torch's, and takes dense gradients.

    Raises:
        ConfigError: the servers do not support this optimizer or one of its options.
    """
    own = type(optimizer)
    base = _base(type(optimizer))
    if base is torch.optim.SparseAdam and any(param.numel() for param in _params(optimizer)):
        raise ConfigError(f"cannot run {own.__name__} on servers with dense gradients; use ServerEmbedding")
    if base is None:
        raise ConfigError(
            f"cannot run {own.__module__}.{own.__name__} on servers: it is not one of torch.optim's"
            f" {', '.join(sorted(ELEMENTWISE | UNSPLIT))}, or a subclass of one; use one of these"
        )
    return describe_class(optimizer)


def describe_class(optimizer: torch.optim.Optimizer) -> RuleSpec:
    """Describe any optimizer by its class and its defaults.

    Raises:
        ConfigError: the servers cannot rebuild it from those.
    """
    own = type(optimizer)
    base = _base(type(optimizer))
    kind = own.__name__ if own is base else f"{own.__module__}:{own.__qualname__}"
    known = ("defaults", "param_groups", "state", "step")
    attributes = [name for name in vars(optimizer) if not name.startswith("_") and name not in known]
    if own is not base and ("<locals>" in kind or attributes):
        what = (
            f"it keeps {', '.join(attributes)} outside of its parameter groups" if attributes else "it is a local class"
        )
        raise ConfigError(
            f"cannot run {own.__name__} on servers: {what}, so the servers cannot rebuild it; define the class at the"
            " top level of a module, or of the script before hpcps.init, and put its settings into the defaults"
        )
    names = tuple(name for name, value in optimizer.defaults.items() for name in _option_names(name, value))
    odd = [name for name, value in optimizer.defaults.items() if not _is_sendable(value)]
    if own is not base and (odd or "lr" not in names):
        what = f"its default {odd[0]!r} is no number, string or tuple of numbers" if odd else "it has no default 'lr'"
        raise ConfigError(f"cannot run {own.__name__} on servers: {what}; change its defaults")
    flag_names = [name for name, value in optimizer.defaults.items() if not _option_names(name, value)]
    flags: list[dict[str, Flag]] = []
    for index, group in enumerate(optimizer.param_groups):
        for name in _LOCAL_FLAGS:
            if group.get(name):
                raise ConfigError(
                    f"cannot run {kind} on servers: parameter group {index} has {name}=True, which needs the model's"
                    " own process; turn it off"
                )
        flags.append({name: group[name] for name in flag_names if name not in _LOCAL_FLAGS})
    rows = tuple(option_row(group, names) for group in optimizer.param_groups)
    numbers: tuple[tuple[str, NumberType], ...] = (("step", "int"),) if base is torch.optim.SparseAdam else ()
    return RuleSpec(kind=kind, option_names=names, options=rows, flags=tuple(flags), numbers=numbers)


def restore_numbers_(states: Iterable[dict[str, Any]], numbers: Sequence[tuple[str, str]]) -> None:
    """Turn the entries of parameters' states that shards hold as arrays back into the optimizer's Python numbers."""
    for state in states:
        for name, kind in numbers:
            if name in state:
                number = float(state[name])  # fractional steps leave a fractional count
                state[name] = (
                    bool(number) if kind == "bool" else int(number) if kind == "int" and number.is_integer() else number
                )


def num_moments(optimizer: torch.optim.Optimizer) -> int:
    """Return the number of state values that an optimizer keeps per parameter element."""
    kind = _base(type(optimizer))
    base = MOMENTS.get(kind.__name__, 2) if kind is not None else 2
    options = ("amsgrad", "centered", "momentum")
    return base + max(sum(bool(group.get(name)) for name in options) for group in optimizer.param_groups)


def needs_unsplit(optimizer: torch.optim.Optimizer) -> bool:
    """Whether an optimizer of `describe_optimizer` needs unsplit tensors. A subclass may look at their shapes."""
    kind = _base(type(optimizer))
    params = _params(optimizer)
    if kind is None or kind is torch.optim.SparseAdam or any(param.is_complex() for param in params):
        return False
    return kind.__name__ in UNSPLIT or kind is not type(optimizer)


def _params(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [param for group in optimizer.param_groups for param in group["params"]]


def _is_sendable(default: object) -> bool:
    if isinstance(default, tuple | list):
        return all(isinstance(each, int | float | torch.Tensor | None) for each in default)
    return isinstance(default, int | float | str | torch.Tensor | None)


def _base(kind: type) -> type[torch.optim.Optimizer] | None:
    """Return the supported torch.optim class that ``kind`` is or derives from."""
    known = (each for each in kind.__mro__ if each.__name__ in (*ELEMENTWISE, *UNSPLIT))
    return next((each for each in known if each is getattr(torch.optim, each.__name__, None)), None)


def _class_of(kind: str) -> type[torch.optim.Optimizer]:
    """Resolve the optimizer class that a spec names.

    Raises:
        ProtocolError: this process has no such supported class.
    """
    module, _, name = kind.rpartition(":")
    found: Any = torch.optim if not module else None
    try:
        found = found or sys.modules.get(module) or importlib.import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
        if issubclass(found, torch.optim.Optimizer) and (module or _base(found) is not None):
            return cast(type[torch.optim.Optimizer], found)
    except (ImportError, AttributeError, TypeError):
        pass
    raise ProtocolError(
        f"cannot create the server optimizer {kind!r}: need one of {sorted(ELEMENTWISE | UNSPLIT)}, or a"
        " subclass of Optimizer defined at the top level of a module, or of the script before hpcps.init"
    )


def option_row(group: Mapping[str, Any], names: Sequence[str]) -> tuple[float, ...]:
    """Return the current numeric options of a parameter group, in the order of ``names``."""
    row = []
    for name in names:
        field, _, index = name.partition(".")
        value = group[field][int(index)] if index else group[field]
        if value is None:  # Adafactor's first epsilon defaults to that of the parameter dtype
            value = torch.finfo(group["params"][0].dtype).eps
        row.append(float(value))
    return tuple(row)


def _option_names(name: str, value: object) -> tuple[str, ...]:
    """Name the numbers in an option: none for a flag, one for a scalar, one per element for a tuple."""
    if name in _FIXED:
        return ()
    if isinstance(value, (tuple, list)):
        return tuple(f"{name}.{index}" for index in range(len(value)))
    if isinstance(value, torch.Tensor) or (isinstance(value, (int, float)) and not isinstance(value, bool)):
        return (name,)
    return ()


def make_rule(shard: Shard, spec: RuleSpec, tensors: Sequence[TensorSpec]) -> Rule:
    """Create the optimizer of a shard."""
    return TorchRule(shard, spec, tensors=tensors)


class TorchRule(Rule):
    """A torch optimizer on one flat shard.

    Args:
        shard: the shard to update.
        spec: the worker's optimizer.
        tensors: all tensors of the model, for their parameter groups.

    Raises:
        ProtocolError: the spec names an unsupported optimizer.
    """

    def __init__(self, shard: Shard, spec: RuleSpec, *, tensors: Sequence[TensorSpec]) -> None:
        self._class: Any = _class_of(spec.kind)
        base = getattr(_base(self._class), "__name__", "")
        self.adaptive = (ELEMENTWISE | UNSPLIT).get(base, False) or spec.is_adaptive
        self._is_whole = any(tensors[piece.tensor].shape for piece in shard.pieces)
        self._is_sparse = base in EMBEDDING_ONLY
        self._decay_options = _DECAY_OPTIONS.get(base, ())
        self._spec = spec
        self._shard = shard
        self._has_stepped = False
        self._pieces = [(piece.offset, piece.offset + piece.numel) for piece in shard.pieces]
        self._shapes = [tensors[piece.tensor].shape or (piece.numel,) for piece in shard.pieces]
        self._group_of = [tensors[piece.tensor].param_group for piece in shard.pieces]
        self._build(np.zeros(shard.numel, shard.dtype), fused=True)

    def adopt(self, values: RealArray) -> None:
        """Update ``values`` in place; see `Rule.adopt`. Not fused, so one process matches plain torch bit for bit."""
        was_prepared = self._optimizer is not None
        self._build(values, fused=False)
        if was_prepared:
            self.prepare()

    def move_to(self, values: RealArray) -> None:
        np.copyto(values, self.values)
        self.values = values
        for param, part in zip(self._params, self._cut(values), strict=True):
            param.data = part

    def _build(self, values: RealArray, *, fused: bool) -> None:
        self.values = values
        self._params = self._cut(values)
        self._optimizer: torch.optim.Optimizer | None = None
        self._state: defaultdict[torch.Tensor, Any] = defaultdict(dict)
        self._groups: list[dict[str, Any]] = []
        spec = self._spec
        faster: dict[str, Flag] = {"fused": True} if fused and spec.kind in _FUSED else {}
        for index, (row, flags) in enumerate(zip(spec.options, spec.flags, strict=True)):
            params = [p for p, group in zip(self._params, self._group_of, strict=True) if group == index]
            if params:
                options = {**_settings(spec.option_names, row), **_choose(dict(flags), faster)}
                self._groups.append({"params": params, "hpcps_group": index, **options})
        # Only a server's own CPU shards may be fused. If they are not, a step is many operators with temporaries.
        self._has_temporaries = fused and not all(group.get("fused") for group in self._groups)

    def prepare(self) -> None:
        self._get_optimizer()

    def _get_optimizer(self) -> torch.optim.Optimizer:
        """Make the optimizer on first use. That imports torch's compiler, which takes seconds and about 70 MB."""
        if self._optimizer is not None:
            return self._optimizer
        spec = self._spec
        if ":" not in spec.kind:
            with cpu_default_device():
                optimizer: torch.optim.Optimizer = self._class(self._groups)
        else:  # a subclass may require any constructor arguments, and all its settings are in the groups
            optimizer = self._class.__new__(self._class)
            defaults = _settings(spec.option_names, spec.options[0]) | spec.flags[0]
            torch.optim.Optimizer.__init__(optimizer, self._groups, dict.fromkeys(_LOCAL_FLAGS, False) | defaults)
        optimizer.state.update(self._state)
        self._state = optimizer.state
        self._optimizer = optimizer
        return optimizer

    def _cut(self, values: RealArray) -> list[torch.Tensor]:
        """View the shard's pieces; unsplit tensors get their original shape."""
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
                f" {self.values.shape}; build the same model on every rank"
            )
        if not all(math.isfinite(number) for row in hyper for number in row):
            raise ProtocolError(f"cannot step: an option of {hyper} is not finite; check the scheduler")
        optimizer = self._get_optimizer()
        for group in optimizer.param_groups:
            group.update(_settings(self._spec.option_names, hyper[group["hpcps_group"]]))
            if step_frac != 1:
                group.update(self._fractional_options(group, step_frac))
        here = [
            (param, part) for param, part, has in zip(self._params, self._cut(gradient), present, strict=True) if has
        ]
        self._rescale_counts(here, 1 / step_frac)
        # Torch's fused SGD cannot mix tensors with and without a momentum buffer.
        begun = [":" in self._spec.kind or bool(self._state.get(param)) for param, _ in here]
        for turn in sorted(set(begun)):
            for (param, part), has_begun in zip(here, begun, strict=True):
                param.grad = (part.to_sparse(1) if self._is_sparse else part) if has_begun is turn else None
            with cpu_default_device():
                self._run(optimizer)
        self._rescale_counts(here, step_frac)
        for param, _ in here:
            param.grad = None

    def _run(self, optimizer: torch.optim.Optimizer) -> None:
        step = self._class.step.__wrapped__  # the script's global hooks are meant for its own optimizer
        if self._has_temporaries and not self._has_stepped:  # not earlier: a script's process may still adopt the shard
            keep_freed_memory()
        self._has_stepped = True
        if self._has_temporaries and self._spec.kind in ELEMENTWISE and not self._is_whole:
            step_in_slices(optimizer, step)
        else:
            step(optimizer)

    def _fractional_options(self, group: Mapping[str, Any], step_frac: float) -> dict[str, Any]:
        """Scale a group's learning rate and decay rates for a fractional step."""
        options = {"lr": group["lr"] * step_frac}
        for name in self._decay_options:
            decay = group[name]
            options[name] = tuple(each**step_frac for each in decay) if isinstance(decay, tuple) else decay**step_frac
        return options

    def _rescale_counts(self, params: Sequence[tuple[torch.Tensor, torch.Tensor]], factor: float) -> None:
        """Rescale the step count for Adam-style bias correction: stored in whole steps, applied in fractional ones."""
        if factor != 1 and "betas" in self._decay_options:
            for param, _ in params:
                if "step" in self._state[param]:
                    self._state[param]["step"] *= factor

    def state(self) -> RuleState:
        found: dict[str, npt.NDArray[Any]] = {}
        for index, param in enumerate(self._params):
            for name, value in self._state.get(param, {}).items():
                if value is not None:
                    is_tensor = torch.is_tensor(value)
                    found[f"{index}/{name}"] = value.detach().cpu().numpy() if is_tensor else np.array(float(value))
        return found

    def restore(self, state: RuleState) -> None:
        found = split_state(state, self._shard.pieces, whole=self._is_whole)
        self._state.clear()
        fused = {id(param) for group in self._groups if group.get("fused") for param in group["params"]}
        for param, arrays in zip(self._params, found, strict=True):
            if arrays:
                self._state[param] = {
                    name: _like(param, array, fused=id(param) in fused) for name, array in arrays.items()
                }
        restore_numbers_(self._state.values(), self._spec.numbers)


def _like(param: torch.Tensor, array: npt.NDArray[Any], *, fused: bool) -> torch.Tensor:
    """Convert a state array: per-element state gets the parameter's shape; fused optimizers count on its device."""
    tensor = torch.from_numpy(array)
    if tensor.dim() and tensor.numel() == param.numel():
        return tensor.view(param.shape).to(param.device)
    return tensor.to(param.device) if tensor.dim() or fused else tensor


def _choose(flags: dict[str, Flag], faster: dict[str, Flag]) -> dict[str, Flag]:
    """Add the ``faster`` flags unless the user has set ``fused`` or ``foreach``."""
    return flags | faster if flags.get("fused") is None and flags.get("foreach") is None else flags


def _settings(names: Sequence[str], row: Sequence[float]) -> dict[str, Any]:
    """Convert a row of numeric options back to the form that torch expects."""
    settings: dict[str, Any] = {}
    for name, number in zip(names, row, strict=True):
        field, _, index = name.partition(".")
        if index:
            settings[field] = (*settings.get(field, ()), number)
        else:
            settings[field] = number
    return settings
