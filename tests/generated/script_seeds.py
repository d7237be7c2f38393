"""The seeds of the suite, and what the first of them must cover together."""

from __future__ import annotations

from collections.abc import Callable

from script_choices import DIMENSIONS, Choices, Permission
from script_losses import LOSSES

__all__ = ["COMBINATIONS", "COVERING_SEEDS", "seeds"]

COVERING_SEEDS = (15, 24, 58, 124, 134, 165, 169, 226, 253, 290, 448, 453, 686, 820, 1007, 1683, 2462, 5430, 6157, 6731)
"""A cover of all values of all dimensions, and of `COMBINATIONS`."""


def seeds(count: int) -> list[int]:
    """The covering seeds, and then the smallest others."""
    return [*COVERING_SEEDS, *(seed for seed in range(count) if seed not in COVERING_SEEDS)][:count]


def _must_cut(choices: Choices) -> bool:
    return choices.cutting is Permission.EXPECTED and choices.moving is Permission.FORBIDDEN


def _must_move(choices: Choices) -> bool:
    return choices.moving is Permission.EXPECTED and choices.cutting is Permission.FORBIDDEN


def _would_move(choices: Choices) -> bool:
    """Whether only what its micro-batches leave behind keeps them in place."""
    return choices.accumulation == 4 and choices.loop != "plain"


COMBINATIONS: dict[str, Callable[[Choices], bool]] = {
    "a scaler, and a width that is a multiple of the batch size": lambda c: (
        c.precision == "fp16" and c.width % c.batch == 0 and c.accumulation == 1 and _must_cut(c)
    ),
    "label smoothing, divided by accelerate's one accumulation step": lambda c: (
        (c.loss, c.loop, c.accumulation) == ("label_smoothing", "accelerate", 1) and _must_cut(c)
    ),
    "equal masks, divided by Lightning's one accumulation step": lambda c: (
        (c.loss, c.loop, c.accumulation) == ("equal_masks", "lightning", 1) and _must_cut(c)
    ),
    "bf16 attention by different kernels, in micro-batches that must move": lambda c: (
        (c.kernels, c.precision) == ("math", "bf16") and _must_move(c)
    ),
    "different kernels, in a classifier that prints its accuracy": lambda c: (
        (c.kernels, c.outputs) == ("math", "printed") and _must_cut(c)
    ),
    "a literal from the batch, on a device": lambda c: (
        (c.loss, c.device, c.loop, c.precision) == ("batch_literal", "mock", "plain", "fp32")
    ),
    "a list of indices, on a device": lambda c: (c.loss, c.device) == ("indexed", "mock") and _must_cut(c),
    "a table on a device, whose length is a multiple of the batch size": lambda c: (
        (c.loss, c.device) == ("focal", "mock") and c.num_classes % c.batch == 0 and _must_cut(c)
    ),
    "Dice's factor 2 at a batch of 2": lambda c: (c.loss, c.batch) == ("dice", 2) and _must_cut(c),
    "a batch that the device's memory limits": lambda c: c.has_little_memory and _must_cut(c),
    "micro-batches that travel between devices": lambda c: c.device == "mock" and _must_move(c),
    "an average by iteration in accelerate's loop": lambda c: (
        (c.average, c.loop) == ("iteration", "accelerate") and c.teacher != "iteration" and _would_move(c)
    ),
    "a teacher by iteration": lambda c: c.teacher == "iteration" and _would_move(c),
    "a teacher by step, beside micro-batches that move": lambda c: c.teacher == "step" and _must_move(c),
    "Lightning's periodic sync_dist": lambda c: (c.collective, c.loop) == ("iteration", "lightning"),
    "gathered outputs of cut batches": lambda c: c.outputs == "gathered" and _must_cut(c),
    "a mean over a count, after micro-batches have stayed": lambda c: (
        bool(LOSSES[c.loss].count) and _would_move(c) and _must_cut(c)
    ),
    "in-batch negatives that only cutting could balance": lambda c: (
        c.loss == "in_batch_negatives" and c.moving is Permission.FORBIDDEN
    ),
}
for _loop in DIMENSIONS["loop"]:
    COMBINATIONS[f"cutting in a loop of kind {_loop}"] = lambda c, loop=_loop: c.loop == loop and _must_cut(c)
    if _loop != "plain":
        COMBINATIONS[f"moving in a loop of kind {_loop}"] = lambda c, loop=_loop: (
            c.loop == loop and c.moving is Permission.EXPECTED and c.accumulation == 4
        )
