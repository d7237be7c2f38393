"""Judges a job of hpcps: nothing differs from torchrun, and the script is balanced."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence

import torch
from script_choices import Choices
from script_runs import Result, Run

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
"""Of the fastest worker's rows, over an even part: its speed deserves at least 1.5."""
_MOVES = "balancing whole micro-batches"
_DECLINES = "hpcps does not speed this up"


def faults(choices: Choices, run: Run, oracle: Sequence[Result]) -> list[str]:
    """Return all that is wrong with a job."""
    tolerance = TOLERANCES[choices.precision]
    found = distances(run.results, oracle)
    differences = [f"{name} is at distance {far:.2g}" for name, far in found.items() if not far <= tolerance]
    return [*differences, *_replica_faults(run.results), *_balance_faults(choices, run, oracle)]


def summary(choices: Choices, run: Run, oracle: Sequence[Result]) -> str:
    """Describe a job in a few lines."""
    found = distances(run.results, oracle)
    name = max(found, key=found.__getitem__)
    rows = [each["num_rows"] for each in run.results]
    head = f"rows {rows}; distance {found[name]:.2g} ({name}), tolerance {TOLERANCES[choices.precision]:.2g}"
    notices = dict.fromkeys(re.findall(rf"(?:balancing behind|{_MOVES}|{_DECLINES}).*", run.output))
    return "\n".join([head, *(f"  | {text}" for text in notices)])


def distance(own: torch.Tensor, expected: torch.Tensor, origin: torch.Tensor | float = 0.0) -> float:
    """Return the distance from the expected values, over their distance from where they began."""
    if own.shape != expected.shape:
        return math.inf
    return 0.0 if torch.equal(own, expected) else float((own - expected).norm() / (expected - origin).norm())


def distances(results: Sequence[Result], oracle: Sequence[Result]) -> dict[str, float]:
    """Return the `distance` of each rank's state and metrics; infinite where a count or a number of steps differs."""
    found = {}
    for rank, (own, expected) in enumerate(zip(results, oracle, strict=True)):
        for name in sorted(expected.keys() - {"initial", "metrics", "num_rows"}):
            found[f"{name} of rank {rank}"] = _distance_of(name, own[name], expected)
        for name in sorted({*own["metrics"], *expected["metrics"]}):
            values = (torch.tensor(each["metrics"].get(name, []), dtype=torch.float64) for each in (own, expected))
            found[f"logged {name} of rank {rank}"] = distance(*values)
    return found


def _distance_of(name: str, own, oracle: Result) -> float:
    expected = oracle[name]
    if name == "scale":
        return 0.0 if own == expected else math.inf
    if name in ("kept", "gathered"):  # pairs of sample numbers and outputs
        if [ids.tolist() for ids, _ in own] != [ids.tolist() for ids, _ in expected]:
            return math.inf
        return distance(*(torch.cat([outputs for _, outputs in each]) for each in (own, expected)))
    if name == "observed":
        if [count for count, _ in own] != [count for count, _ in expected]:
            return math.inf
        own, expected = (torch.stack([values for _, values in each]) for each in (own, expected))
    return distance(own, expected, oracle["initial"])


def _replica_faults(results: Sequence[Result]) -> Iterator[str]:
    for name in ("parameters", "average", "teacher"):
        if name in results[0] and not all(torch.equal(each[name], results[0][name]) for each in results):
            yield f"the ranks differ in their {name}"


def _balance_faults(choices: Choices, run: Run, oracle: Sequence[Result]) -> Iterator[str]:
    rows, expected = ([result["num_rows"] for result in each] for each in (run.results, oracle))
    if sum(rows) != sum(expected):
        yield f"the workers have computed {sum(rows)} rows, and torchrun's {sum(expected)}"
    if _MOVES in run.output and not choices.moves_micro_batches:
        yield "micro-batches have moved, although the loop is neither known nor declared"
    if choices.num_workers * rows[0] >= _MIN_GAIN * sum(rows):
        return
    if choices.must_be_balanced:
        yield f"the script is not balanced: its workers have computed {rows} rows"
    elif _DECLINES not in run.output:
        yield "the script is not balanced, and the log gives no reason"
