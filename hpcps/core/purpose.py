"""What a job is run for: to train, or to be measured by ``hpcps probe`` or ``hpcps compare``.

Only `purpose_of` interprets the settings of those commands. The other modules ask for the effect that concerns them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

__all__ = ["Purpose", "purpose_of"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Purpose:
    """How a job differs from training.

    Args:
        stops_script: hpcps ends the script after some batch, and saves nothing.
        needs_exact_times: step times are the result, so no estimate may replace them.
        alternates_sizes: local batch sizes vary around equal ones, which separates fixed time from time per sample.
        records_gradients: the first gradients are saved.
        num_batches: global batches until the stop; 0: until the speeds are measured.
    """

    stops_script: bool
    needs_exact_times: bool
    alternates_sizes: bool
    records_gradients: bool
    num_batches: int


@cache
def purpose_of(*, probe: bool, compare_batches: int) -> Purpose:
    """Interpret these ``capacity`` settings."""
    return Purpose(
        stops_script=probe,
        needs_exact_times=probe,
        alternates_sizes=probe and not compare_batches,
        records_gradients=compare_batches > 0,
        num_batches=compare_batches,
    )
