"""A model and its optimizer, as the steps of a job know them."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import torch

from hpcps.core.plan import TensorSpec
from hpcps.core.update_rule import RuleSpec
from hpcps.errors import ConfigError
from hpcps.torch.server_optim import option_row

__all__ = ["State", "TrainedModel"]

State: TypeAlias = Mapping[int, Mapping[str, Any]]
"""An optimizer's state, by torch's numbers of its parameters."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class TrainedModel:
    """A model and the optimizer that trains it.

    Args:
        module: the model.
        optimizer: the script's own.
        params: those that were trainable when it was wrapped, in order of the groups; servers know of no others.
        specs: their description.
        rule: the optimizer as servers need it.
        refusal: why servers cannot run it; None: they can.
        num_moments: numbers of its state for each element.
        owned: each worker keeps the part of the gradient that it pushes.
        adds: losses are sums over samples, not means.
    """

    module: torch.nn.Module
    optimizer: torch.optim.Optimizer
    params: Sequence[torch.nn.Parameter]
    specs: tuple[TensorSpec, ...]
    rule: RuleSpec
    refusal: ConfigError | None
    num_moments: int
    owned: bool
    adds: bool

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The optimizer's own, whose numbers may change."""
        return self.optimizer.param_groups

    @property
    def has_custom_optimizer(self) -> bool:
        """True if the optimizer's class is none of torch.optim's own, so its kind is ``module:name``."""
        return ":" in self.rule.kind

    @property
    def options(self) -> tuple[float, ...]:
        """The numbers of all groups, as far as servers could follow them."""
        return tuple(number for group in self.param_groups for number in option_row(group, self.rule.option_names))

    @property
    def all_params(self) -> list[torch.nn.Parameter]:
        """Those of all groups as they are now, frozen ones too; torch numbers them so."""
        return [param for group in self.param_groups for param in group["params"]]

    @property
    def numbered_groups(self) -> list[dict[str, Any]]:
        """The groups as in torch's ``state_dict``, with numbers for parameters."""
        count = itertools.count()
        return [{**group, "params": [next(count) for _ in group["params"]]} for group in self.param_groups]

    @property
    def numbers(self) -> list[int]:
        """Torch's number of each of ``params``."""
        own = set(map(id, self.params))
        return [number for number, param in enumerate(self.all_params) if id(param) in own]

    def load(self, state_dict: Mapping[str, Any]) -> None:
        """The optimizer's own ``load_state_dict``, after which its groups are still the objects that a script holds."""
        optimizer, groups = self.optimizer, self.param_groups
        optimizer.load_state_dict(dict(state_dict))
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        optimizer.param_groups = groups

    def load_state(self, state: State, besides: Mapping[str, Any] | None = None, *, exact: bool = False) -> None:
        """The same for the state, and for what else the optimizer saves; the groups stay as they are.

        Args:
            state: by parameter.
            besides: further entries of the ``state_dict``.
            exact: keep dtypes and devices, which torch would make the parameters': it is on its way to the servers.
        """
        if exact:
            self.optimizer.state.update({self.all_params[number]: dict(each) for number, each in state.items()})
        else:
            self.load({**self.optimizer.state_dict(), **(besides or {}), "state": state})
            params = self.all_params
            for number, given in state.items():  # torch has given all of it the dtype of its parameter
                loaded = self.optimizer.state.get(params[number], {}) if isinstance(number, int) else {}
                for name, value in loaded.items() if self.has_custom_optimizer else ():
                    if torch.is_tensor(value) and torch.is_tensor(given.get(name)) and given[name].dtype != value.dtype:
                        loaded[name] = given[name].to(value.device)
