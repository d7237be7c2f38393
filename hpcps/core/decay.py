"""The decay rules that ``staleness.decay`` can name.

To add a rule, add an entry to `DECAY_RULES`. The setting's validation and documentation and `StalenessPolicy` all
read this table.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

__all__ = ["DECAY_RULES", "DecayRule"]


@dataclass(frozen=True, slots=True)
class DecayRule:
    """The weight of a gradient that is t versions staler than usual.

    Args:
        formula: the weight in terms of t and rate, for the setting's documentation.
        factor: computes it from t and ``staleness.rate``; 1 at t = 0, non-increasing, and never negative.
    """

    formula: str
    factor: Callable[[int, float], float]


DECAY_RULES: Mapping[str, DecayRule] = {
    "none": DecayRule("1", lambda t, rate: 1.0),
    "inverse": DecayRule("1/(1+t)", lambda t, rate: 1.0 / (1.0 + t)),
    "exponential": DecayRule("exp(-rate t)", lambda t, rate: math.exp(-rate * t)),
}
