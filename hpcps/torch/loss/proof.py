"""Decides from a `SampleFlow` whether a term of a loss can be weighted, and by what.

A term is safe if it is a sum over samples that do not depend on each other, scaled by shared constants and by at most
one count. Its gradient on the pooled batch is then a weighted sum of the workers' gradients.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from dataclasses import dataclass

import torch

from hpcps.torch.loss.counts import Count, classify
from hpcps.torch.loss.graph import Constant, LossTerm, TermKind
from hpcps.torch.trace.op_trace import OpTrace
from hpcps.torch.trace.sample_flow import SampleFlow
from hpcps.torch.trace.sample_labels import SHARED, Cause, Kind, Label

__all__ = ["Rule", "assumed_rule", "prove", "term_key"]

_KEY_DEPTH = 4
"""Operations below a term that tell it from other terms."""


@dataclass(frozen=True, slots=True)
class Rule:
    """How to weight a term, or why that cannot be done, and which line of the script is the cause."""

    count: Count = Count.NOTHING
    cause: Cause = Cause.NONE
    site: str = ""


def term_key(term: LossTerm) -> int:
    """Return a digest of the operations of a term, which is equal on other batches and workers."""
    names = [term.kind.name, str(term.is_mean)]
    node = term.node
    while node is not None and len(names) < 2 + _KEY_DEPTH and term.kind is not TermKind.PARAMETERS:
        names.append(type(node).__name__)
        node = next((each for each, _ in node.next_functions if each is not None), None)
    return zlib.crc32(" ".join(names).encode())


def assumed_rule(term: LossTerm) -> Rule:
    """Return the rule that the graph alone suggests, for a term that no trace has seen yet."""
    count = classify(term)
    return Rule(Count.NOTHING if count is Count.DIVISOR else count)  # the divisor may be a count over all ranks


def prove(term: LossTerm, flow: SampleFlow, trace: OpTrace, *, num_items: float | None = None) -> Rule:
    """Return the rule of a term whose operators ``flow`` has followed.

    Args:
        term: a term of the loss.
        flow: has followed the trace up to the backward pass.
        trace: describes the constants of the term.
        num_items: the ``num_items_in_batch`` that transformers has passed to the model.
    """
    label = _label_of_term(term, flow)
    if term.kind is TermKind.UNKNOWN and num_items:  # some models accept the count and ignore it
        is_shown = _has_number(term.divisors, num_items)
        if is_shown or (term.name == "CompiledFunction" and _has_number(term.node.saved_tensors, num_items)):
            if label is not None and label.is_certain and label.cause is Cause.GATHER:
                return Rule(cause=Cause.GATHER, site=label.site)
            return Rule(Count.NOTHING if is_shown else Count.ITEMS)
    if label is None or label.kind in (Kind.ROWS, Kind.COUNT):
        return Rule(cause=Cause.UNTRACKED)
    multipliers = [_label_of_constant(each, flow, trace) for each in term.multipliers]
    divisors = [_label_of_constant(each, flow, trace) for each in term.divisors]
    worst = max(label, *multipliers, *divisors, SHARED, key=lambda each: (each.cause, each.is_routed))
    if worst.cause or worst.is_routed:
        return Rule(cause=worst.cause or Cause.STATISTIC, site=worst.site)
    statistic = Rule(cause=Cause.STATISTIC, site=flow.sites.get(min(term.sequence_numbers, default=-1), ""))
    counts = [each for each in divisors if each.kind is not Kind.SHARED]
    if any(each.kind is Kind.MEAN for each in counts) or len(counts) > (label.kind is Kind.SUM):
        return statistic
    if any(each.kind is not Kind.SHARED for each in multipliers):
        return statistic
    if label.kind is not Kind.MEAN:
        return Rule(Count.DIVISOR if counts else Count.NOTHING)
    if term.kind is not TermKind.UNKNOWN and label.node in term.sequence_numbers:
        return Rule(Count.TARGETS if label.is_ragged or classify(term) is Count.TARGETS else Count.ELEMENTS)
    return Rule(cause=Cause.UNTRACKED) if label.is_ragged else Rule(Count.SAMPLES)


def _label_of_term(term: LossTerm, flow: SampleFlow) -> Label | None:
    """Return None for compiled and custom functions, whose backward pass may compute anything."""
    if term.kind is TermKind.PARAMETERS:
        return SHARED
    if hasattr(term.node, "_forward_cls") or term.is_recomputed:
        return None
    return flow.by_node.get(term.node._sequence_nr())


def _label_of_constant(constant: Constant, flow: SampleFlow, trace: OpTrace) -> Label:
    if not isinstance(constant, torch.Tensor):
        return flow.read.label(constant)
    label = flow.label(trace.describe(constant))
    if label.kind is Kind.SHARED and constant.is_cpu:  # autograd wraps Python numbers in tensors
        return flow.read.label(constant.item())
    return label


def _has_number(constants: Iterable[Constant | None], number: float) -> bool:
    for each in constants:
        is_number = not isinstance(each, torch.Tensor) or each.numel() == 1
        if is_number and each is not None and float(each) == number:
            return True
    return False
