"""Weights each term of a DDP script's loss, so that the average over the ranks is the gradient of the pooled batch.

A term is a sum over local samples, divided by something. Comparing that divisor between workers shows what it is: one
that differs is a local count (samples, tokens, class weights), and the term is weighted by it. One that is the same
everywhere is a constant or a count over all ranks, and the term keeps weight 1.

A native script has other weights (``torch/loss/weights.py``), because its workers do not compare before backward.

`PartMatching` matches the parts of a loss between workers that reach them through different operators. The key of a
part digests the operators just below it, and those may depend on the worker's kernels or precision. Two keys then stand
for the same part if they have the same kind of reduction, and no worker has ever had both.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch

from hpcps.torch.device.host_bridge import read_together
from hpcps.torch.loss.counts import Count, is_empty, is_number
from hpcps.torch.loss.graph import Constant, LossTerm, TermKind
from hpcps.worker.columns import RowFormat, Rows
from hpcps.worker.step_state import Floats

__all__ = [
    "FACTS",
    "NUM_FACTS",
    "Floats",
    "Part",
    "Weight",
    "describe",
    "facts_of",
    "has_own_multiplier",
    "have_common_part",
    "is_close",
    "weigh",
    "PartMatching",
]

FACTS = RowFormat("key", "family", "count", "divisor", "multiplier")
"""Of a part: its key, its kind of reduction, what its mean is over, its divisor and its multiplier."""
NUM_FACTS = FACTS.width
_SAME_FRAC = 1e-5
"""Relative difference below which two float32 constants count as equal."""


@dataclass(slots=True)
class Part:
    """Terms of a loss that get one weight: a single term, or penalties with the same constants.

    Args:
        key: equal for the corresponding part on other workers and batches; never 0.
        count: what its terms are a mean over.
        terms: one or more terms of the loss.
        is_python_count: its divisor is a local count that the script has computed in Python.
    """

    key: int
    count: Count
    terms: list[LossTerm]
    is_python_count: bool = False


class Weight(NamedTuple):
    """The factor of a part's gradient on each worker.

    Args:
        factors: the factor of each worker.
        is_by_count: they follow neither the samples nor torchrun's equal weights.
        is_known: False if the constants of the part differ between workers in a way that no weight explains.
    """

    factors: Floats
    is_by_count: bool = False
    is_known: bool = True


def facts_of(parts: Sequence[Part], *, num_samples: int, has_graph: bool) -> list[float]:
    """Return `NUM_FACTS` numbers per part. Waits for the device if one of them is there.

    Args:
        parts: those of one loss.
        num_samples: the local batch size.
        has_graph: backward has not yet freed the masks that tell a count of 1 from a clamped count of 0.
    """
    groups: list[Sequence[Constant]] = []
    for part in parts:
        term = part.terms[0]
        own = term.num_elems if term.total_weight is None else term.total_weight
        count = {Count.SAMPLES: num_samples, Count.ELEMENTS: own, Count.TARGETS: own}.get(part.count, 1)
        groups += [(count,), term.divisors, term.multipliers]
    tensors = [each.detach().reshape(()) for group in groups for each in group if torch.is_tensor(each)]
    on_devices = iter(read_together([each.double() for each in tensors if not each.is_cpu]))
    read = iter([each.item() if each.is_cpu else next(on_devices) for each in tensors])
    values = [[abs(next(read) if torch.is_tensor(each) else each) for each in group] for group in groups]
    facts: list[float] = []
    for index, part in enumerate(parts):
        (count,), divisors, multipliers = values[3 * index : 3 * index + 3]
        divisor = 0.0 if has_graph and _has_clamped_count(part, divisors) else math.prod(divisors)
        family = 2 * part.terms[0].kind.value + part.terms[0].is_mean
        facts += [part.key, family, count, divisor, math.prod(multipliers)]
    return facts


def has_own_multiplier(facts: Rows, *, samples: Floats) -> bool:
    """Return whether the multipliers of a part differ between workers with equal batches, as random ones do."""
    return _is_constant(samples) and not _is_constant(facts["multiplier"][facts["key"] > 0])


def have_common_part(table: Rows) -> bool:
    """Return whether the workers that have a loss share a part of it, other than a penalty on parameters."""
    is_data = (table["key"] > 0) & (table["family"] // 2 != TermKind.PARAMETERS.value)
    keys = [set(facts["key"][own]) for facts, own in zip(table, is_data, strict=True) if own.any()]
    return not keys or bool(set.intersection(*keys))


def weigh(part: Part, facts: Rows, *, samples: Floats, keeps_multiplier: bool = False) -> Weight:
    """Return the weight of a part.

    Args:
        part: this worker's part of the loss.
        facts: its `facts_of` on all workers; zeros for a worker whose loss lacks it.
        samples: the local batch size of each worker.
        keeps_multiplier: the multiplier is known not to follow the batch size.
    """
    divisors = facts["divisor"]
    has_part = facts["key"] > 0
    by_samples = _relative(samples)
    if not np.isfinite(facts.tolist()).all():  # the gradient is not finite either, and a loss scaler skips the step
        return Weight(np.ones_like(samples))
    if part.count in (Count.SAMPLES, Count.ELEMENTS) and not has_part.all():
        factors = by_samples
    else:
        factors = np.ones_like(samples) if part.count in (Count.NOTHING, Count.DIVISOR) else _relative(facts["count"])
    is_known = True
    if part.count is not Count.DIVISOR and _follows(divisors[has_part], samples[has_part]):
        factors = factors * by_samples
    elif part.count is Count.DIVISOR or not _is_constant(divisors[has_part]):
        is_whole = bool((divisors == np.round(divisors)).all())
        is_known = part.count is Count.DIVISOR or (part.count is Count.NOTHING and is_whole)
        factors = factors * _relative(divisors)
    own = facts["multiplier"][has_part]
    if not _is_constant(own):  # the script may have weighted the term itself
        if _is_constant(own / np.maximum(factors[has_part], _SAME_FRAC)):
            factors = np.ones_like(factors)
        elif not keeps_multiplier and _is_constant(own / samples[has_part]):
            factors = factors / by_samples
        elif not keeps_multiplier and _is_constant(own * samples[has_part]):
            factors = factors * by_samples
        else:  # a mean may have a random factor on each rank, as in mixup; that of a sum may be an inverse count
            is_known &= not _is_constant(factors) or part.count not in (Count.NOTHING, Count.DIVISOR)
    is_by_count = not any(is_close(factors, by_samples**power) for power in (0, 1, -1, 2))
    return Weight(factors, is_by_count=is_by_count, is_known=is_known)


def describe(parts: Sequence[Part]) -> str:
    """Say how the parts of a loss are weighted."""
    return "; ".join(dict.fromkeys(map(_describe, parts))) or "not at all: it has no gradient"


def is_close(first: Floats, second: Floats) -> bool:
    """Return whether two arrays are equal up to the rounding of float32."""
    return bool((np.abs(first - second) <= _SAME_FRAC * np.abs(second)).all())


def _has_clamped_count(part: Part, divisors: Sequence[float]) -> bool:
    """A Python number beside a counted tensor is a constant, as of accumulation steps."""
    pairs = zip(part.terms[0].divisors, divisors, strict=True)
    counts = [value for each, value in pairs if part.is_python_count or not is_number(each)]
    return part.count is Count.DIVISOR and min(counts or divisors, default=2) <= 1 and is_empty(part.terms[0])


def _describe(part: Part) -> str:
    term = part.terms[0]
    name = "the loss" if term.name in ("Mean", "Sum") else term.name
    if term.kind is TermKind.PARAMETERS:
        return "a penalty on parameters counts once"
    if part.count in (Count.SAMPLES, Count.ELEMENTS, Count.TARGETS):
        return f"{name} is a mean, so each worker is weighted by its number of {part.count.name.lower()}"
    if term.divisors:
        return f"{name} has a divided sum, which is weighted by its divisor if that differs between workers"
    return f"{name} is a sum, and needs no weight"


def _follows(values: Floats, samples: Floats) -> bool:
    """Whether values are proportional to batch sizes that differ."""
    return not _is_constant(samples) and _is_constant(values / samples)


def _relative(values: Floats) -> Floats:
    mean = float(values.mean())
    return values / mean if mean else np.ones_like(values)


def _is_constant(values: Floats) -> bool:
    return bool(np.ptp(values) <= _SAME_FRAC * values.max())


class PartMatching:
    """One worker's copy. It sees only what all workers know, so that all match alike."""

    def __init__(self) -> None:
        self._owners: defaultdict[float, set[int]] = defaultdict(set)
        """The workers that have had each key."""

    def unify(self, table: Rows) -> Rows:
        """Return the facts of all workers, shape [workers, parts], with one key for each part."""
        for worker, keys in enumerate(table["key"].tolist()):
            for key in keys:
                self._owners[key].add(worker)
        if (table["key"] == table["key"][0]).all():
            return table
        table = table.copy()
        families: defaultdict[float, dict[float, set[int]]] = defaultdict(dict)
        """By family, and by the first key of a part: the owners of all its keys."""
        unified: dict[float, float] = {}
        for facts in table.reshape(-1):
            key = facts["key"]
            if key and key not in unified:
                owners = self._owners[key]
                parts = families[facts["family"]]
                unified[key] = next((first for first, others in parts.items() if owners.isdisjoint(others)), key)
                parts.setdefault(unified[key], set()).update(owners)
            facts["key"] = unified.get(key, 0.0)
        return table
