"""Finds out whether servers can run an optimizer class that is not torch's own, by a trial on small tensors.

A server rebuilds the optimizer from its class and defaults, and gives it only some of the parameters, each unsplit. The
trial steps such optimizers beside a copy of the script's, and compares the results. It never steps the script's own.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch.utils._pytree import tree_leaves

from hpcps.core.layout import Piece, Shard, TensorSpec
from hpcps.engine.device.devices import cpu_default_device
from hpcps.engine.model.flat import describe_tensor
from hpcps.engine.server.rules import TorchRule, describe_class
from hpcps.errors import ConfigError
from hpcps.protocol.update_rule import RuleSpec

__all__ = ["is_initial_point", "try_on_servers"]


_REMEDY = "keep only tensors and numbers, in self.state[param]"
_NUM_STEPS = 3
_FALLBACK_RATE = 0.01
_MAX_DIM = 3
"""Elements per dimension of a trial tensor."""
_GRADIENT_FACTOR = 100.0
"""An optimizer is adaptive if gradients that are this much larger move its weights less than the root of it as far."""
_MIN_SHIFT = 0.02
"""MADGRAD with a momentum of 0.99 follows its initial point by 0.01 per step."""
_NUMBERS = (bool, int, float)


class _Trial:
    """A copy of an optimizer, after some steps on small parameters with gradients of the size ``scale``.

    The state named ``shifted`` starts larger by 1.

    Attributes:
        first: the initial values of each parameter.
        first_states: its initial state, which some optimizers create in their constructor.
        gradients: per step, those of each parameter.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, *, scale: float = 1.0, shifted: str = "") -> None:
        self._generator = torch.Generator().manual_seed(0)
        self.optimizer: Any = type(optimizer).__new__(type(optimizer))
        groups = [
            {**_options(group), "params": [self._shrink(param) for param in group["params"] if param.requires_grad]}
            for group in optimizer.param_groups
        ]
        torch.optim.Optimizer.__init__(self.optimizer, [{"params": [torch.zeros(1)]}], dict(optimizer.defaults))
        own = {name: each for name, each in vars(optimizer).items() if name not in (*vars(self.optimizer), "step")}
        vars(self.optimizer).update({name: copy.copy(each) for name, each in own.items()})
        self.optimizer.param_groups = groups
        self.optimizer.state = defaultdict(dict)
        self.params: list[torch.Tensor] = [param for group in groups for param in group["params"]]
        originals = [param for group in optimizer.param_groups for param in group["params"] if param.requires_grad]
        self.first_states = [_small_state(optimizer.state.get(param, {})) for param in originals]
        for param, state in zip(self.params, copy.deepcopy(self.first_states), strict=True):
            self.optimizer.state[param].update(
                {name: each + 1 if name == shifted else each for name, each in state.items()}
            )
        self.first = [param.detach().clone() for param in self.params]
        self.gradients = [[scale * self._draw(param) for param in self.params] for _ in range(_NUM_STEPS)]
        for gradients in self.gradients:
            for param, gradient in zip(self.params, gradients, strict=True):
                param.grad = gradient.clone() if param.numel() else None  # a table's weight has no state
            type(optimizer).step.__wrapped__(self.optimizer)  # type: ignore[attr-defined]  # without the step hooks

    @property
    def updates(self) -> torch.Tensor:
        """The changes of all parameters, flattened."""
        return _flat(self.params) - _flat(self.first)

    def _shrink(self, param: torch.Tensor) -> torch.Tensor:
        like = torch.empty([min(size, _MAX_DIM) for size in param.shape], dtype=torch.float64)
        small = torch.nn.Parameter(self._draw(like if param.dtype == torch.float64 else like.float()))
        vars(small).update(vars(param))
        return small

    def _draw(self, like: torch.Tensor) -> torch.Tensor:
        return torch.randn(like.shape, dtype=like.dtype, generator=self._generator)


def try_on_servers(optimizer: torch.optim.Optimizer) -> RuleSpec:
    """Describe a custom optimizer for the servers, if they get its results.

    Raises:
        ConfigError: they do not; says why.
    """
    described = describe_class(optimizer)
    name = type(optimizer).__name__
    optimizer = _with_full_rates(optimizer)
    spec = describe_class(optimizer)
    try:
        with cpu_default_device():
            trial = _Trial(optimizer)
            why = _why_not_stored(trial.optimizer)
            if changed := _changed_option(trial.optimizer, optimizer):
                why = f"its step changes {changed!r} in a parameter group; {_REMEDY}"
            spec = msgspec.structs.replace(spec, numbers=_numbers(trial.optimizer))
            if not why and not _is_close(_on_servers(trial, spec), trial.updates) and not _is_random(trial, optimizer):
                why = (
                    "its result changes when it gets the parameters one by one, with only the settings that are in its"
                    " defaults; put all settings there, and compute no norm or sum over several parameters in step"
                )
            larger = _Trial(optimizer, scale=_GRADIENT_FACTOR).updates.norm()
    except Exception as error:  # the script's class may raise anything
        raise ConfigError(
            f"cannot run {name} on servers: a test step, without a closure and rebuilt from its defaults, raised"
            f" {error!r}; put its settings into the defaults, and create its state in step"
        ) from error
    if why:
        raise ConfigError(f"cannot run {name} on servers: {why}")
    is_adaptive = bool(larger < _GRADIENT_FACTOR**0.5 * trial.updates.norm())
    return msgspec.structs.replace(described, numbers=spec.numbers, is_adaptive=is_adaptive)


def is_initial_point(optimizer: torch.optim.Optimizer, name: str) -> bool:
    """Whether a state is a point from which the optimizer computes the parameters: constant, and they follow it."""
    optimizer = _with_full_rates(optimizer)
    replaced = {"step", *vars(torch.optim.Optimizer([torch.zeros(1, device="cpu")], {}))}  # a trial has its own
    own = [vars(optimizer)[key] for key in vars(optimizer).keys() - replaced]
    leaves = tree_leaves([own, *map(_options, optimizer.param_groups)])
    if any(callable(each) or hasattr(each, "param_groups") or getattr(each, "ndim", 0) for each in leaves):
        return False  # through a bound method, an inner optimizer or a tensor, the steps could change the real model
    try:
        with cpu_default_device(), torch.random.fork_rng(devices=()):
            trial = _Trial(optimizer, shifted=name)
            shifts = trial.updates - _Trial(optimizer).updates
        pairs = [
            (trial.optimizer.state[param], old) for param, old in zip(trial.params, trial.first_states, strict=True)
        ]
        is_constant = all(torch.equal(new[name], old[name] + 1) for new, old in pairs if name in old)
    except Exception:  # the script's class may raise anything
        return False
    return is_constant and bool(shifts.min() >= 0 and shifts.max() > _MIN_SHIFT)


def _with_full_rates(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return a shallow copy with the learning rates after a warm-up: steps at a rate of 0 would prove nothing."""
    full = type(optimizer).__new__(type(optimizer))
    vars(full).update(vars(optimizer), param_groups=[dict(group) for group in optimizer.param_groups])
    for group in full.param_groups:
        if (rate := group.get("lr")) is not None:
            group["lr"] = rate * 0 + (max(float(rate), float(group.get("initial_lr", 0))) or _FALLBACK_RATE)
    return full


def _numbers(stepped: torch.optim.Optimizer) -> tuple[tuple[str, Any], ...]:
    """Return `RuleSpec.numbers` of an optimizer that has stepped."""
    entries = (entry for state in stepped.state.values() if isinstance(state, dict) for entry in state.items())
    return tuple(sorted({name: type(each).__name__ for name, each in entries if type(each) in _NUMBERS}.items()))


def _changed_option(stepped: torch.optim.Optimizer, original: torch.optim.Optimizer) -> str:
    """Return an entry of a parameter group that the steps have changed; empty if there is none."""
    for group, before in zip(stepped.param_groups, original.param_groups, strict=True):
        for name, value in _options(group).items():
            if name not in before or repr(value) != repr(_options(before)[name]):
                return name
    return ""


def _why_not_stored(stepped: torch.optim.Optimizer) -> str:
    """Return why a shard cannot hold the state of an optimizer that has stepped; empty if it can."""
    for param, state in stepped.state.items():
        if not (torch.is_tensor(param) and isinstance(state, dict)):
            return f"it keeps state[{param!r}], which belongs to no parameter; {_REMEDY}"
        for name, value in state.items():
            if not (value is None or torch.is_tensor(value) or type(value) in _NUMBERS):
                return f"its state {name!r} is a {type(value).__name__}; {_REMEDY}"
    return ""


def _on_servers(trial: _Trial, spec: RuleSpec) -> torch.Tensor:
    """Return the `_Trial.updates` that servers compute if each parameter is a shard."""
    groups = [index for index, group in enumerate(trial.optimizer.param_groups) for _ in group["params"]]
    updates = []
    for index, (first, group) in enumerate(zip(trial.first, groups, strict=True)):
        if not first.numel():
            continue
        tensor = describe_tensor(first, "trial", param_group=group, whole=True)
        rule = TorchRule(_shard_of(tensor), spec, tensors=[tensor])
        state = trial.first_states[index]
        rule.restore({f"0/{name}": torch.as_tensor(each).numpy() for name, each in state.items() if each is not None})
        rule.load(_flat([first]).numpy())
        for gradients in trial.gradients:
            gradient = gradients[index].flatten().clone().numpy()
            rule.step(gradient, present=[True], hyper=spec.options, step_frac=1.0)
        updates.append(torch.from_numpy(rule.values).double() - _flat([first]))
    return _flat(updates)


def _shard_of(tensor: TensorSpec) -> Shard:
    piece = Piece(tensor=0, start=0, stop=tensor.numel, offset=0)
    return Shard(key=0, server=0, dtype=tensor.dtype, begin=0, numel=tensor.numel, pieces=(piece,))


def _is_random(trial: _Trial, optimizer: torch.optim.Optimizer) -> bool:
    """Whether the optimizer adds noise, so that no two results can be compared."""
    return not _is_close(_Trial(optimizer).updates, trial.updates)


def _is_close(updates: torch.Tensor, expected: torch.Tensor) -> bool:
    return bool((updates - expected).nan_to_num().norm() <= 1e-4 * expected.nan_to_num().norm())


def _options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a group's settings, without its parameters."""
    options = {name: copy.copy(value) for name, value in group.items() if name not in ("params", "param_names")}
    return {name: value.cpu().clone() if torch.is_tensor(value) else value for name, value in options.items()}


def _small_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Cut a parameter's state to the size of its trial tensor."""
    small = dict(state)
    for name, each in state.items():
        if torch.is_tensor(each):
            dtype = torch.float32 if each.is_floating_point() and each.itemsize < 4 else each.dtype
            small[name] = each.detach()[(slice(_MAX_DIM),) * each.dim()].to("cpu", dtype, copy=True).contiguous()
    return small


def _flat(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.cat([torch.zeros(0, dtype=torch.float64), *(each.detach().double().flatten() for each in tensors)])
