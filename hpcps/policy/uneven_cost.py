"""What uneven batches cost a DDP script, beside the compute time that the workers' fits predict.

Its workers then agree on weights in every step, while an even and steady job skips that. Short steps on equal devices
would otherwise follow the noise of their host, and lose more than they gain.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcps.policy.capacity import CapacityFit
from hpcps.policy.partition import equal_batch_sizes
from hpcps.policy.shapes import finish_s

__all__ = ["uneven_cost_frac"]

_COST_S = 0.002
"""Per step. Measured as uneven minus even steps in ``tests/bench/real.py --cases short-equal``."""
_MAX_FRAC = 0.1
"""A clear straggler is relieved however short the steps are."""


def uneven_cost_frac(fits: Sequence[CapacityFit], total: int) -> float:
    """Return that cost as a fraction of a step with equal batch sizes."""
    step_s = finish_s(fits, equal_batch_sizes(total, len(fits)))
    return _COST_S / max(step_s, _COST_S / _MAX_FRAC)
