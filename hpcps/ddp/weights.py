"""Weights each term of a DDP script's loss, so that the average over the ranks is the gradient of the pooled batch.

A term is a sum over local samples, divided by something. Comparing that divisor between workers shows what it is: one
that differs is a local count (samples, tokens, class weights), and the term is weighted by it. One that is the same
everywhere is a constant or a count over all ranks, and the term keeps weight 1.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from hpcps.torch.host_bridge import read_together
from hpcps.torch.loss_graph import Constant, LossTerm, TermKind

__all__ = [
    "NUM_FACTS",
    "Floats",
    "Weight",
    "compared",
    "describe",
    "has_in_batch_negatives",
    "is_close",
    "looks_like_mean",
    "signature",
    "term_facts",
    "weigh",
]

Floats = npt.NDArray[np.float64]

NUM_FACTS = 4
"""Per term: what its mean is over, its divisor, its multiplier, and a digest of the reduced shape."""
_SAME_FRAC = 1e-5
"""Relative difference below which two float32 constants count as equal."""
_MIN_NEGATIVES = 6
"""With fewer rows, ordinary labels are too likely to be 0, 1, ... by chance."""


class Weight(NamedTuple):
    """The factor of a term's gradient on each worker, and what the script should be told about it."""

    factors: Floats
    is_guess: bool = False
    is_by_count: bool = False
    """It follows neither the samples nor torchrun's equal weights."""


def compared(terms: Sequence[LossTerm]) -> list[LossTerm]:
    """Return the terms whose weight depends on their `term_facts`; the others are weighted by samples."""
    return [term for term in terms if term.kind in (TermKind.LOSS, TermKind.REDUCTION)]


def looks_like_mean(term: LossTerm) -> bool:
    """Return whether a term is best weighted by samples if nothing is known of the other workers."""
    return term.is_mean or bool(term.divisors) or term.kind in (TermKind.PARAMETERS, TermKind.UNKNOWN)


def signature(terms: Sequence[LossTerm]) -> int:
    """Return a digest of the structure of a loss, which is equal on workers whose terms correspond."""
    return zlib.crc32(repr([(term.name, term.kind.name, term.is_mean, bool(term.divisors)) for term in terms]).encode())


def term_facts(terms: Sequence[LossTerm]) -> list[float]:
    """Return `NUM_FACTS` numbers per term. Waits for the device if one of them is there."""
    counts = [(term.num_elems if term.total_weight is None else term.total_weight,) for term in terms]
    groups: list[Sequence[Constant]] = [
        each for term, count in zip(terms, counts, strict=True) for each in (count, term.divisors, term.multipliers)
    ]
    tensors = [each.detach().double().reshape(()) for group in groups for each in group if torch.is_tensor(each)]
    values = iter(read_together(tensors))
    products = [abs(math.prod(next(values) if torch.is_tensor(each) else each for each in group)) for group in groups]
    return [
        float(number)
        for index, term in enumerate(terms)
        for number in (*products[3 * index : 3 * index + 3], zlib.crc32(repr(term.shape).encode()))
    ]


def weigh(term: LossTerm, facts: Floats | None, *, samples: Floats) -> Weight:
    """Return the weight of a term.

    Args:
        term: this worker's.
        facts: its `term_facts` on all workers, shape [workers, NUM_FACTS]; None if the others have other terms.
        samples: the local batch size of each worker.
    """
    by_samples, is_even = _relative(samples), _is_constant(samples)
    if term.kind is TermKind.PARAMETERS:
        return Weight(by_samples)
    if term.kind is TermKind.UNKNOWN:
        return Weight(by_samples, is_guess=True)
    if facts is None or not np.isfinite(facts).all():
        return Weight(by_samples if looks_like_mean(term) else np.ones_like(samples), is_guess=not is_even)
    counts, divisors, multipliers, shapes = facts.T
    factors = _relative(counts) * _relative(divisors)
    is_guess = term.has_weights and not (is_even or term.is_mean) and _is_constant(factors) and np.allclose(divisors, 1)
    if term.kind is TermKind.REDUCTION and not np.ptp(shapes) and _is_constant(factors):
        factors, is_guess = by_samples, not (is_even or term.is_mean)  # the batch was reduced earlier
    if not _is_constant(multipliers):  # the script may have weighted the term itself
        own = _relative(multipliers)
        if is_close(own, factors):
            factors = np.ones_like(factors)
        elif is_close(own, by_samples):
            factors = factors / by_samples
        elif _is_constant(own * by_samples):
            factors = factors * by_samples
        else:
            is_guess |= _is_constant(factors) and not is_even
    is_by_count = not any(is_close(factors, by_samples**power) for power in (0, 1, 2))
    return Weight(factors, is_guess=is_guess, is_by_count=is_by_count)


def describe(terms: Sequence[LossTerm]) -> str:
    """Say how the terms of a loss are weighted."""
    return "; ".join(dict.fromkeys(map(_describe, terms))) or "not at all: it has no gradient"


def has_in_batch_negatives(terms: Sequence[LossTerm]) -> bool:
    """Return whether a cross entropy has the rows of its own batch as classes, as contrastive losses do."""
    for term in terms:
        if term.targets is not None and len(term.shape) == 2 and _MIN_NEGATIVES <= term.shape[0] <= term.shape[1] + 1:
            rows, classes = term.shape
            shifts = (term.targets - torch.arange(rows, device=term.targets.device)) % rows
            if classes % rows == 0 and (shifts == shifts[0]).all():  # the positives are on a diagonal
                return True
            if classes <= rows + 1 and not term.targets.any():  # or in the first column
                return True
    return False


def _describe(term: LossTerm) -> str:
    if term.kind is TermKind.PARAMETERS:
        return "a penalty on parameters counts once"
    if term.kind is TermKind.UNKNOWN:
        return f"{term.name} is assumed to be a mean, and is weighted by samples"
    if term.total_weight is not None:
        return f"{term.name} is a mean, and is weighted by its targets"
    if term.is_mean:
        return f"{'the loss' if term.name == 'Mean' else term.name} is a mean, and is weighted by its elements"
    name = "the loss" if term.name == "Sum" else term.name
    if term.divisors:
        return f"{name} is a sum over a divisor, and is weighted by the divisor where workers differ in it"
    return f"{name} is a sum, and needs no weight"


def _relative(values: Floats) -> Floats:
    mean = float(values.mean())
    return values / mean if mean else np.ones_like(values)


def is_close(first: Floats, second: Floats) -> bool:
    """Return whether two arrays are equal up to the rounding of float32."""
    return bool((np.abs(first - second) <= _SAME_FRAC * np.abs(second)).all())


def _is_constant(values: Floats) -> bool:
    return bool(np.ptp(values) <= _SAME_FRAC * values.max())
