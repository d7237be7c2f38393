"""What a loss is computed with besides its batch and the trained parameters, and whether two workers agree on that.

A reassigned micro-batch meets the other worker's numbers and tensors. Workers need not run the same kernels, though:
one computes attention in a fused operator, and the other multiplies by a scale on the way. Where the operators differ,
a value that only one worker uses inside the computation therefore decides nothing. Different values in the same place,
and any difference in the factors of the reduced loss, still do.
"""

from __future__ import annotations

import enum
import json
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple

__all__ = ["Constant", "Role", "decode", "encode", "find_difference"]


class Role(enum.IntEnum):
    """How a loss depends on a constant."""

    OPERATOR = 0
    """It is an operator that is not elementwise, and has no value."""
    INNER = enum.auto()
    """It is a number inside the computation."""
    FACTOR = enum.auto()
    """It is a number in the arithmetic of the reduced loss, or a single value that was made beforehand."""
    TENSOR = enum.auto()
    """It is a tensor that was made beforehand; its value is a `fingerprint`."""


class Constant(NamedTuple):
    """One of those.

    Args:
        role: how the loss depends on it.
        place: is the same for the corresponding use on another worker.
        value: the number.
        tolerance: by how much another device's rounding may change the value.
        site: the script's file and line of its first use.
        is_required: the other workers must have it too, because it is in every loss and does not come from the batch.
    """

    role: Role
    place: str
    value: float = 0.0
    tolerance: float = 0.0
    site: str = ""
    is_required: bool = False


def encode(constants: Sequence[Constant]) -> bytes:
    """Return a worker's constants as bytes."""
    return json.dumps(constants).encode()


def decode(data: bytes) -> list[Constant]:
    """Undo `encode`."""
    return [Constant(Role(role), *rest) for role, *rest in json.loads(data)]


def find_difference(ours: Sequence[Constant], theirs: Sequence[Constant]) -> Constant | None:
    """Return a constant by which a batch would have another loss on the other worker, if there is one."""
    same_kernels = _operators(ours) == _operators(theirs)
    for one, other in ((ours, theirs), (theirs, ours)):
        replaced = {each.place for each in _missing(other, among=one, by_place=True)}
        for each in _missing(one, among=other, by_place=False):
            if each.is_required and (same_kernels or each.role is Role.FACTOR or each.place in replaced):
                return each
    return None


def _operators(constants: Sequence[Constant]) -> set[str]:
    return {each.place for each in constants if each.role is Role.OPERATOR}


def _missing(constants: Sequence[Constant], *, among: Collection[Constant], by_place: bool) -> list[Constant]:
    """Return the constants whose value is not among some others. A tensor must always be in the same place."""

    def key(constant: Constant) -> str:
        return constant.place if by_place or constant.role is Role.TENSOR else ""

    others = defaultdict(list)
    for each in among:
        if each.role is not Role.OPERATOR:
            others[key(each)].append(each)
    return [
        each
        for each in constants
        if each.role is not Role.OPERATOR
        and not any(
            abs(each.value - other.value) <= max(each.tolerance, other.tolerance) for other in others[key(each)]
        )
    ]
