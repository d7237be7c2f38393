"""The seeds of the suite, and what the first of them must cover together."""

from __future__ import annotations

from collections.abc import Callable

from script_choices import DIMENSIONS, Choices
from script_losses import COUPLED_LOSSES

__all__ = ["COMBINATIONS", "COVERING_SEEDS", "seeds"]

COVERING_SEEDS = (
    15, 24, 58, 124, 134, 165, 169, 204, 213, 226, 253, 290, 448, 453, 686, 820, 1007, 1683, 2462, 5430, 6157, 6731,
)  # fmt: skip
"""A cover of all values of all dimensions, and of `COMBINATIONS`."""


def seeds(count: int) -> list[int]:
    """The covering seeds, and then the smallest others."""
    return [*COVERING_SEEDS, *(seed for seed in range(count) if seed not in COVERING_SEEDS)][:count]


def _moves_rows(choices: Choices) -> bool:
    return choices.must_be_balanced and not choices.moves_micro_batches


COMBINATIONS: dict[str, Callable[[Choices], bool]] = {
    "a scaler, and a width that is a multiple of the batch size": lambda c: (
        c.precision == "fp16" and c.width % c.batch == 0 and _moves_rows(c)
    ),
    "bf16 attention by different kernels": lambda c: (
        (c.kernels, c.precision) == ("math", "bf16") and c.must_be_balanced
    ),
    "a literal from the batch, on a device": lambda c: (c.loss, c.device) == ("batch_literal", "mock"),
    "a mean over tokens": lambda c: c.loss in ("masked_mean", "ignored_tokens") and _moves_rows(c),
    "a loss that couples the samples of moved rows": lambda c: c.loss in COUPLED_LOSSES and _moves_rows(c),
    "rows that the device's memory limits": lambda c: c.has_little_memory and _moves_rows(c),
    "micro-batches that travel between devices": lambda c: c.device == "mock" and c.moves_micro_batches,
    "Trainer's micro-batches": lambda c: c.loop == "trainer" and c.moves_micro_batches,
    "a teacher by iteration": lambda c: c.teacher == "iteration" and c.accumulation > 1,
    "a teacher by step, beside micro-batches that move": lambda c: c.teacher == "step" and c.moves_micro_batches,
    "Lightning's periodic sync_dist": lambda c: (c.collective, c.loop) == ("iteration", "lightning"),
    "gathered outputs of moved rows": lambda c: c.outputs == "gathered" and _moves_rows(c),
}
for _loop in sorted(DIMENSIONS["loop"].keys() - {"micro_batches"}):
    COMBINATIONS[f"rows in a loop of kind {_loop}"] = lambda c, loop=_loop: c.loop == loop and _moves_rows(c)
