"""A model with its optimizer, and their description for the shard layout."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import torch

from hpcps.core.layout import TensorSpec
from hpcps.engine.model.flat import describe_parameters
from hpcps.engine.server.rules import describe_optimizer, needs_unsplit, num_moments, option_row
from hpcps.errors import ConfigError
from hpcps.protocol.update_rule import RuleSpec, stored_spec
from hpcps.worker.client import WorkerClient

__all__ = ["Sharding", "State", "TrainedModel", "choose_servers", "describe_model", "restore_dtypes_", "spread"]

State: TypeAlias = Mapping[int, Mapping[str, Any]]
"""An optimizer's state, by torch's parameter numbers."""
Sharding: TypeAlias = Callable[[str, int, float], int | None]
"""Maps a parameter's name, element count and updates per step to a server index, or to None for any server."""

_FREQUENCY = 1.0
"""Every dense parameter is pushed once per step, even if a batch has no gradient for it."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class TrainedModel:
    """A model and the optimizer that trains it.

    Args:
        module: the model.
        optimizer: the script's own.
        params: the parameters that were trainable at wrapping, in group order; servers know no others.
        specs: their description.
        rule: the optimizer's description for the servers.
        refusal: why servers cannot run it; None if they can.
        num_moments: elements of optimizer state per parameter element.
        sharded: each worker keeps only the part of the gradient that it pushes.
        loss: "mean" or "sum" over the samples, or "auto" if the graph of the loss decides.
    """

    module: torch.nn.Module
    optimizer: torch.optim.Optimizer
    params: Sequence[torch.nn.Parameter]
    specs: tuple[TensorSpec, ...]
    rule: RuleSpec
    refusal: ConfigError | None
    num_moments: int
    sharded: bool
    loss: str

    @property
    def sums_loss(self) -> bool:
        """True if the loss is declared to be a sum over samples, not a mean."""
        return self.loss == "sum"

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The optimizer's own groups, whose hyperparameters may change."""
        return self.optimizer.param_groups

    @property
    def has_custom_optimizer(self) -> bool:
        """True if the optimizer's class is not from torch.optim; its kind is then ``module:name``."""
        return ":" in self.rule.kind

    @property
    def options(self) -> tuple[float, ...]:
        """The hyperparameters of all groups that servers can follow, flattened."""
        return tuple(number for group in self.param_groups for number in option_row(group, self.rule.option_names))

    @property
    def all_params(self) -> list[torch.nn.Parameter]:
        """The current parameters of all groups, including frozen ones, in torch's numbering."""
        return [param for group in self.param_groups for param in group["params"]]

    @property
    def numbered_groups(self) -> list[dict[str, Any]]:
        """The groups as in torch's ``state_dict``, with numbers in place of parameters."""
        count = itertools.count()
        return [{**group, "params": [next(count) for _ in group["params"]]} for group in self.param_groups]

    @property
    def numbers(self) -> list[int]:
        """Torch's number of each of ``params``."""
        own = set(map(id, self.params))
        return [number for number, param in enumerate(self.all_params) if id(param) in own]

    def own_state(self) -> State:
        """Return the state that the script's optimizer holds, without running its ``state_dict`` hooks."""
        state = self.optimizer.state
        return {number: state[param] for number, param in enumerate(self.all_params) if state.get(param)}

    def load(self, state_dict: Mapping[str, Any]) -> None:
        """Call the optimizer's ``load_state_dict``, but keep the group objects, which the script may hold."""
        optimizer = self.optimizer
        groups = self.param_groups
        optimizer.load_state_dict(dict(state_dict))
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        optimizer.param_groups = groups

    def load_state(self, state: State, extra: Mapping[str, Any] | None = None, *, exact: bool = False) -> None:
        """Load the optimizer's state without changing its groups.

        Args:
            state: the optimizer state, by parameter number.
            extra: further entries of the ``state_dict``.
            exact: keep dtypes and devices, which torch would convert; for state that is on its way to the servers.
        """
        if exact:
            self.optimizer.state.update({self.all_params[number]: dict(each) for number, each in state.items()})
        else:
            self.load({**self.optimizer.state_dict(), **(extra or {}), "state": state})
            if self.has_custom_optimizer:
                restore_dtypes_(self.optimizer, state)


def restore_dtypes_(optimizer: torch.optim.Optimizer, state: State) -> None:
    """Undo the cast of loaded state to its parameter's dtype, which would round master weights."""
    params = [param for group in optimizer.param_groups for param in group["params"]]
    for number, given in state.items():
        loaded = optimizer.state.get(params[number], {}) if isinstance(number, int) else {}
        for name, value in loaded.items():
            if torch.is_tensor(value) and torch.is_tensor(given.get(name)) and given[name].dtype != value.dtype:
                loaded[name] = given[name].to(value.device)


def describe_model(
    client: WorkerClient,
    module: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    sharded: bool,
    loss: str,
    sharding: Sharding | None,
) -> TrainedModel:
    """Describe a model and its optimizer, and choose each parameter's codec and, if pinned, its server."""
    names = {id(param): name for name, param in reversed(list(module.named_parameters(remove_duplicate=False)))}
    for param in (param for group in optimizer.param_groups for param in group["params"] if param.is_meta):
        raise ConfigError(
            f"cannot train parameter {names.get(id(param), '')!r}: it is on the meta device; call"
            " model.to_empty(device=job.device) and initialize the model before creating the optimizer"
        )
    refusal = None
    try:
        rule = describe_optimizer(optimizer)
    except ConfigError as error:
        kind = f"{type(optimizer).__module__}:{type(optimizer).__qualname__}"
        rule = stored_spec(kind, len(optimizer.param_groups))
        refusal = error
    whole = needs_unsplit(optimizer)
    num_servers = len(client.roles.servers)
    params, specs = describe_parameters(optimizer.param_groups, names, whole=whole)
    specs = client.with_rules(specs, [name for name, _ in module.named_parameters()])
    if not client.roles.is_single_process:
        specs = choose_servers(specs, sharding, num_servers=num_servers)
        if whole:
            specs = spread(specs, servers=client.config.routing.servers or range(num_servers))
    return TrainedModel(
        module=module,
        optimizer=optimizer,
        params=params,
        specs=specs,
        rule=rule,
        refusal=refusal,
        num_moments=num_moments(optimizer),
        sharded=sharded,
        loss=loss,
    )


def choose_servers(
    specs: tuple[TensorSpec, ...], sharding: Sharding | None, *, num_servers: int
) -> tuple[TensorSpec, ...]:
    """Pin each tensor to the server that the user's function returns.

    Raises:
        ConfigError: the function returned something other than None or a server index.
    """
    if sharding is None:
        return specs
    chosen = []
    for spec in specs:
        server = sharding(spec.name, spec.numel, _FREQUENCY)
        if server is not None and not (type(server) is int and 0 <= server < num_servers):
            raise ConfigError(
                f"cannot assign parameter {spec.name!r} to a server: sharding returned {server!r}, need None or an"
                f" integer from 0 to {num_servers - 1}; correct the sharding function"
            )
        chosen.append(spec if server is None else dataclasses.replace(spec, server=server))
    return tuple(chosen)


def spread(specs: tuple[TensorSpec, ...], *, servers: Sequence[int]) -> tuple[TensorSpec, ...]:
    """Pin the unassigned tensors, which stay unsplit, largest first to the least loaded of ``servers``."""
    loads = dict.fromkeys(servers, 0)
    chosen = {}
    for index in sorted(range(len(specs)), key=lambda index: -specs[index].numel):
        server = specs[index].server if specs[index].server >= 0 else min(loads, key=lambda each: loads[each])
        loads[server] = loads.get(server, 0) + specs[index].numel
        chosen[index] = server
    return tuple(dataclasses.replace(spec, server=chosen[index]) for index, spec in enumerate(specs))
