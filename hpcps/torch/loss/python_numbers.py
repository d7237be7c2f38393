"""Tells the Python numbers that a script has computed from its local batch from the constants of its kernels.

Workers need not run the same operators: one may compute attention with a fused kernel, and another with products and a
scale. So a number that only some workers use is harmless if they use it in both batches of the check, and no other
worker has another number in its place. A local count may give 1 or another constant of the loss by chance, so workers
that use different numbers in the same place are found whatever those are.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence, Set

from hpcps.torch.trace.number_flow import Number

__all__ = ["UsedNumbers", "local_number"]

_Use = tuple[int, float]
"""A place and a value."""
_NEUTRAL = {0.0, 1.0}


class UsedNumbers:
    """The numbers behind one worker's losses in the two batches of a check.

    Attributes:
        sites: the script's line of each place.
        by_site: the values at each line.
        has_early: one was used before its batch's forward pass.
    """

    def __init__(self) -> None:
        self.sites: dict[int, str] = {}
        self.by_site: dict[str, set[float]] = {}
        self.has_early = False
        self._batches: tuple[set[_Use], set[_Use]] = set(), set()

    @property
    def digest(self) -> int:
        """A positive number that is equal on workers with the same values."""
        return 1 + zlib.crc32(
            repr([sorted({value for _, value in each} - _NEUTRAL) for each in self._batches]).encode()
        )

    def add(self, numbers: Set[Number], *, sites: Mapping[Number, str], is_first: bool) -> None:
        """Record the numbers of a loss."""
        self.sites |= {each.place: sites[each] for each in numbers}
        for each in numbers:
            self.by_site.setdefault(sites[each], set()).add(each.value)
        self._batches[not is_first].update((each.place, each.value) for each in numbers)

    def row(self) -> list[float]:
        """Return the batch, the place and the value of each use, for `local_number`."""
        return [each for index, uses in enumerate(self._batches) for use in sorted(uses) for each in (index, *use)]


def local_number(rows: Sequence[Sequence[float]]) -> int | None:
    """Return the place of a number that comes from a local batch; None if there is none.

    Args:
        rows: each worker's `UsedNumbers.row`, which may be padded with zeros.
    """
    workers = [_parse(row) for row in rows]
    for batch in (1, 0):
        for uses in workers[1:]:
            only_first = {place for place, _ in workers[0][batch] - uses[batch]}
            if places := only_first & {place for place, _ in uses[batch] - workers[0][batch]}:
                return min(places)
        values = [{value for _, value in uses[batch]} | _NEUTRAL for uses in workers]
        shared = set.intersection(*values)
        for uses, own in zip(workers, values, strict=True):
            replaced = {place for other in workers for place, value in other[batch] if value not in own}
            for place, value in sorted(uses[batch]):
                if value not in shared and (place in replaced or (place, value) not in uses[1 - batch]):
                    return place
    return None


def _parse(row: Sequence[float]) -> tuple[set[_Use], set[_Use]]:
    batches: tuple[set[_Use], set[_Use]] = set(), set()
    for batch, place, value in zip(row[::3], row[1::3], row[2::3], strict=False):
        if place:
            batches[int(batch)].add((int(place), float(value)))
    return batches
