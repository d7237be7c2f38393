"""Judges a job of hpcps: nothing differs from the oracle, and what is separable is balanced."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence

import torch
from script_choices import NUM_EPOCHS, STEPS_PER_EPOCH, Choices, Permission
from script_losses import LOSSES
from script_runs import SCRIPT, Result, Run

__all__ = ["TOLERANCES", "distance", "distances", "faults", "summary"]

TOLERANCES = {
    "fp32": 256 * torch.finfo(torch.float32).eps,
    "fp16": 4 * torch.finfo(torch.float16).eps,
    "bf16": 4 * torch.finfo(torch.bfloat16).eps,
}
"""Bounds of `distance`. A 16-bit gradient is off by a few roundings, because it is summed over other samples or made by
another kernel. In float32 the parameters' own rounding counts too, and they move by only a few percent.
"""
_MIN_GAIN = 1.15
"""Of the fastest worker's samples in the last epoch, over an even part: its speed deserves at least 1.5."""


def faults(choices: Choices, run: Run, oracle: Sequence[Result]) -> list[str]:
    """Return all that is wrong with a job."""
    tolerance = TOLERANCES[choices.precision]
    found = distances(choices, run.results, oracle)
    differences = [f"{name} is at distance {far:.2g}" for name, far in found.items() if not far <= tolerance]
    return [*differences, *_replica_faults(run.results), *_balance_faults(choices, run)]


def summary(choices: Choices, run: Run, oracle: Sequence[Result]) -> str:
    """Describe a job in a few lines."""
    largest = max(distances(choices, run.results, oracle).values())
    head = f"cutting is {choices.cutting.name.lower()}, moving is {choices.moving.name.lower()}"
    figures = f"late step {run.sizes[-3]}; distance {largest:.2g}, tolerance {TOLERANCES[choices.precision]:.2g}"
    return "\n".join([f"{head}; {figures}", *(f"  | {text}" for text in run.notices)])


def distance(own: torch.Tensor, expected: torch.Tensor, origin: torch.Tensor | float = 0.0) -> float:
    """Return the distance from the expected values, over their distance from where they began."""
    return float((own - expected).norm() / (expected - origin).norm()) if own.shape == expected.shape else math.inf


def distances(choices: Choices, results: Sequence[Result], oracle: Sequence[Result]) -> dict[str, float]:
    """Return the `distance` of each part of each rank's state; infinite where a count or a number of steps differs."""
    found = {}
    for rank, (own, expected) in enumerate(zip(results, oracle, strict=True)):
        for name in sorted(expected.keys() - {"initial", "kept"}):
            found[f"{name} of rank {rank}"] = _distance_of(name, choices, own[name], expected)
    if choices.outputs == "kept":  # a sample's output is kept by the rank that has trained on it
        own, expected = ([pair for result in each for pair in result["kept"]] for each in (results, oracle))
        found["kept of all ranks"] = _distance_of_outputs(choices, own, expected)
    return found


def _distance_of(name: str, choices: Choices, own, oracle: Result) -> float:
    expected = oracle[name]
    if name == "scale":
        return 0.0 if own == expected else math.inf
    if name == "logged":
        return distance(torch.tensor(own), torch.tensor(expected))
    if name == "gathered":
        return max(_distance_of_outputs(choices, [a], [b]) for a, b in zip(own, expected, strict=True))
    if name == "observed":
        if [count for count, _ in own] != [count for count, _ in expected]:
            return math.inf
        own, expected = (torch.stack([values for _, values in each]) for each in (own, expected))
    return distance(own, expected, oracle["initial"])


def _distance_of_outputs(choices: Choices, own: list, expected: list) -> float:
    """Compare pairs of sample numbers and outputs, in any order."""
    numbers = []
    sums = []
    for pairs in (own, expected):
        ids, outputs = (torch.cat(column) for column in zip(*pairs, strict=True))
        numbers.append(sorted(ids.tolist()))
        sums.append(torch.zeros(choices.num_samples, *outputs.shape[1:]).index_add(0, ids, outputs))
    return distance(*sums) if numbers[0] == numbers[1] else math.inf


def _replica_faults(results: Sequence[Result]) -> Iterator[str]:
    for name in ("parameters", "average", "teacher"):
        if name in results[0] and not all(torch.equal(each[name], results[0][name]) for each in results):
            yield f"the ranks differ in their {name}"


def _balance_faults(choices: Choices, run: Run) -> Iterator[str]:
    sizes = run.sizes
    if len(sizes) < NUM_EPOCHS * STEPS_PER_EPOCH:
        yield f"only {len(sizes)} steps are reported"
    is_uneven = any(len(set(step)) > 1 for step in sizes)
    has_moved = is_uneven and any(text.startswith("balancing whole micro-batches") for text in run.notices)
    is_cut = is_uneven and not has_moved
    if has_moved and choices.moving is Permission.FORBIDDEN:
        yield "micro-batches have moved, although they leave something behind"
    if is_cut and choices.cutting is Permission.FORBIDDEN:
        yield "batches were cut, although their samples depend on each other"
    if run.count_warning and not LOSSES[choices.loss].count:
        yield "hpcps warns of a count that differs between samples, and the loss has none"
    late = [step for step in sizes if sum(step) >= sum(sizes[-3])][-STEPS_PER_EPOCH // 2 :]
    gain = choices.num_workers * sum(step[0] for step in late) / sum(map(sum, late))
    if gain >= _MIN_GAIN:
        is_bound = any(each.get("memory_bound") for each in run.of_event("capacity"))
        if is_cut and choices.has_little_memory and not is_bound:
            yield "the fastest worker's memory is not reported as its limit"
    elif choices.is_separable:
        yield f"the script is separable, and is not balanced: its late steps have {late[-1]} samples"
    elif not any(re.search(rf"\b{re.escape(SCRIPT)}:\d+", text) for text in run.notices):
        yield f"the script is not balanced, and no reason names a line of {SCRIPT}"
