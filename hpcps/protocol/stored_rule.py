"""A placeholder for an optimizer that runs only on the workers. It stores a shard's state for checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from hpcps.core.layout import Shard
from hpcps.errors import ProtocolError
from hpcps.kernels import RealArray
from hpcps.protocol.update_rule import Rule, RuleSpec, RuleState

__all__ = ["StoredRule", "stored_spec", "make_or_store"]


class StoredRule(Rule):
    """Holds values and optimizer state, but cannot step.

    Args:
        shard: the shard to hold.
        why_not: the error message that `step` raises.
    """

    adaptive = False

    def __init__(self, shard: Shard, why_not: str) -> None:
        self.values = np.zeros(shard.numel, shard.dtype)
        self._why_not = why_not
        self._state: RuleState = {}

    def adopt(self, values: RealArray) -> None:
        self.values = values

    def move_to(self, values: RealArray) -> None:
        np.copyto(values, self.values)
        self.values = values

    def step(
        self, gradient: RealArray, *, present: Sequence[bool], hyper: Sequence[Sequence[float]], step_frac: float
    ) -> None:
        raise ProtocolError(self._why_not)

    def state(self) -> RuleState:
        return self._state

    def restore(self, state: RuleState) -> None:
        self._state = {name: np.array(array) for name, array in state.items()}


def stored_spec(kind: str, num_groups: int) -> RuleSpec:
    """Return the spec of an optimizer that servers cannot run: a name without options."""
    return RuleSpec(kind=kind, option_names=(), options=((),) * num_groups, flags=((),) * num_groups)


def make_or_store(make: Callable[[], Rule], shard: Shard, spec: RuleSpec) -> Rule:
    """Return ``make()``, so that the job can still move the optimizer here, or a `StoredRule` if it is unsupported."""
    try:
        return make() if spec.option_names else StoredRule(shard, f"cannot run {spec.kind} on servers")
    except ProtocolError as error:
        return StoredRule(shard, str(error))
