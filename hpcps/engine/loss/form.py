"""Classifies a loss by its terms: a mean, a mean over counted targets, a sum, or unknown. It reads no device value.

The kind depends on the structure of the graph and on whether the script has called ``job.sum``, which is collective,
so all workers find the same one. The exception is a sum that is divided by a number: it is a mean if that number is the
local batch size, and both outcomes give the same weight. A constant may equal that size too, which only other sizes can
rule out (``worker/loss_checks.py``).
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import itertools
import math
import operator
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import torch

from hpcps.engine.loss.counts import is_number
from hpcps.engine.loss.graph import Constant, LossTerm, TermKind

__all__ = ["BatchTerm", "LossForm", "LossKind", "as_multiplier", "describe_loss"]


class LossKind(enum.IntEnum):
    """How a loss is reduced over the batch."""

    MEAN = 1
    """The batch is weighted by its samples, and each term that needs another weight gets a factor."""
    COUNTED = 2
    """Every term is a mean over a count that depends on the targets, so the first count may weight the whole batch."""
    SUM = 3
    UNKNOWN = 4


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class BatchTerm:
    """A term that depends on the batch. If it is a mean, it equals ``sum / (count or num_elems) / divisor``.

    Args:
        term: its place in the graph.
        parts: the terms of the graph that it consists of: with label smoothing, two.
        count: what its sum is divided by, if that is a tensor.
        num_elems: the value of ``count`` if nothing is ignored or weighted.
        divisor: the Python numbers by which the script may have normalized it.
        is_by_size: it is a mean only because a number of the script equals a size of the batch.
        is_sum: it is a sum over the samples.
    """

    term: LossTerm
    parts: Sequence[LossTerm] = ()
    count: torch.Tensor | None = None
    num_elems: int = 1
    divisor: float = 1.0
    is_by_size: bool = False
    is_sum: bool = False

    @property
    def is_counted(self) -> bool:
        """Whether it is a mean over targets, whose number may not follow that of the samples."""
        return self.count is not None or self.term.is_selected

    @property
    def is_plain_mean(self) -> bool:
        """Whether it is a mean over all values of a tensor, which may or may not have a dimension for the samples."""
        return self.term.is_mean and not self.is_counted

    @property
    def is_divided(self) -> bool:
        """Whether it is a sum that the script divides by a count."""
        return self.count is not None and not self.term.is_mean


class LossForm(NamedTuple):
    """What the graph of a loss shows.

    Args:
        kind: the kind of the whole loss.
        terms: the terms that depend on the batch; none if the kind is unknown.
        penalties: the terms that depend on parameters alone.
        is_times_samples: a factor of the whole loss, or the number of its terms, equals the local batch size.
    """

    kind: LossKind
    terms: Sequence[BatchTerm] = ()
    penalties: Sequence[LossTerm] = ()
    is_times_samples: bool = False

    @property
    def signature(self) -> tuple[object, ...]:
        """A value that is equal for the same loss on different batches: its operations and their numbers of classes."""
        return self.kind, *((each.term.name, each.term.shape[1:2] * _is_nll(each.term)) for each in self.terms)

    @property
    def loss_scales(self) -> list[torch.Tensor]:
        """The tensors that multiply its sums, such as the scale of a ``GradScaler``."""
        return _tensors([constant for each in self.terms if each.is_sum for constant in each.term.multipliers])


def describe_loss(terms: Sequence[LossTerm], samples: int | None, *, knows_totals: bool) -> LossForm:
    """Classify a loss.

    Args:
        terms: the terms of the loss.
        samples: the local batch size; None if the script makes its own batches.
        knows_totals: the script has summed a number over the workers, so a factor of the loss may be its own weight.
            Otherwise a factor is taken for a constant, as a divisor is, and refused if it differs between members.
    """
    penalties = [term for term in terms if term.kind is TermKind.PARAMETERS]
    parts: list[list[LossTerm]] = []
    for term in terms:
        if parts and _is_smoothing(term, parts[-1][-1]):
            parts[-1].append(term)
        elif term.kind is not TermKind.PARAMETERS:
            parts.append([term])
    own = [each[0] for each in parts]
    # A loop over the samples gives each the same terms. Equally many heads would have a row for each sample.
    repeats = Counter(term.name for term in own if samples and term.shape[:1] != (samples,))
    is_by_sample = bool(samples and samples > 1) and any(count % (samples or 1) == 0 for count in repeats.values())
    if not own or (is_by_sample and all(term.num_averaged == samples for term in own)):
        return LossForm(kind=LossKind.MEAN, penalties=penalties)
    shared = [each for each in own[0].multipliers if all(any(each is c for c in term.multipliers) for term in own)]
    factors = _script_numbers(shared)
    described = []
    for each in parts:
        if (found := _describe_term(each, samples, factors)) is None:
            return LossForm(kind=LossKind.UNKNOWN)
        described.append(found)
    if all(each.is_sum for each in described):
        return LossForm(kind=LossKind.SUM, terms=described, penalties=penalties)
    is_counted = not (factors and knows_totals) and all(each.is_counted for each in described)
    rows = samples or (own[0].shape or (0,))[0]
    return LossForm(
        kind=LossKind.COUNTED if is_counted else LossKind.MEAN,
        terms=described,
        penalties=penalties,
        is_times_samples=is_by_sample or (rows > 1 and rows in factors and rows not in _numbers(own[0].divisors)),
    )


def as_multiplier(gradient: torch.Tensor) -> torch.Tensor:
    """Return a scalar argument of ``backward`` as autograd would have saved it in ``loss * number``."""
    number = float(gradient.item())
    size = round(1 / number) if 2.0**-53 < number < 1 else 0
    if size and math.isclose(number * size, 1.0, rel_tol=torch.finfo(gradient.dtype).eps):
        number = 1 / size  # undo the rounding to the tensor's dtype
    with torch.enable_grad():  # only autograd makes a tensor that `is_number` accepts
        product = torch.ones((), device="cpu", requires_grad=True) * number
    wrapped: torch.Tensor = product.grad_fn._saved_other  # type: ignore[union-attr]
    return wrapped


def _describe_term(parts: Sequence[LossTerm], samples: int | None, factors: Sequence[float]) -> BatchTerm | None:
    """Describe a term as a mean or a sum, or return None if it may be neither. ``factors`` multiply the whole loss."""
    term = parts[0]
    described = functools.partial(BatchTerm, term=term, parts=parts)
    counts = _tensors(term.divisors)
    divisors = _numbers(term.divisors)
    if term.kind is TermKind.UNKNOWN or not all(divisors):
        return None
    divisor = math.prod(divisors) / (math.prod(factors) or 1.0)
    if term.is_mean:
        return None if counts else described(count=term.total_weight, num_elems=term.num_elems, divisor=divisor)
    if term.kind is TermKind.LOSS and not (term.divisors or _script_numbers(term.multipliers)):
        return described(is_sum=True)
    num_elems = math.prod(term.shape) // (max(1, term.shape[1]) if _is_nll(term) and len(term.shape) > 1 else 1)
    if counts:
        is_innermost = len(counts) == 1 and counts[0] is term.divisors[-1]
        return described(count=counts[0], num_elems=num_elems, divisor=divisor) if is_innermost else None
    sizes = {samples or num_elems, num_elems, *itertools.accumulate(term.shape, operator.mul)}
    if not sizes.isdisjoint(divisors):
        is_by_torch = any(each in sizes for each in term.divisors if not isinstance(each, torch.Tensor))
        return described(divisor=divisor, is_by_size=not is_by_torch)
    for factor in _script_numbers(term.multipliers):
        if any(math.isclose(factor * size, 1.0) for size in sizes):
            return described(divisor=divisor if factor in factors else divisor / factor, is_by_size=True)
    return None


def _is_smoothing(term: LossTerm, before: LossTerm) -> bool:
    """Whether a term is the second of the two that a cross entropy with label smoothing consists of."""
    if not _is_nll(before) or term.kind is not TermKind.REDUCTION:
        return False
    return all(each.multipliers and isinstance(each.multipliers[-1], float) for each in (before, term))


def _is_nll(term: LossTerm) -> bool:
    return term.name.startswith("NllLoss")


def _numbers(constants: Sequence[Constant]) -> list[float]:
    return [float(each) for each in constants if is_number(each)]


def _script_numbers(constants: Sequence[Constant]) -> list[float]:
    """Return the Python numbers of the script. Those inside torch's loss functions are not wrapped in tensors."""
    return _numbers([each for each in constants if isinstance(each, torch.Tensor)])


def _tensors(constants: Sequence[Constant]) -> list[torch.Tensor]:
    return [each for each in constants if isinstance(each, torch.Tensor) and not is_number(each)]
