"""Matches the parts of a loss between workers that reach them through different operators.

The key of a part digests the operators just below it, and those may depend on the worker's kernels or precision. Two
keys then stand for the same part if they have the same kind of reduction, and no worker has ever had both.
"""

from __future__ import annotations

from collections import defaultdict

from hpcps.ddp.loss.weights import FAMILY, KEY, Floats

__all__ = ["PartMatching"]


class PartMatching:
    """One worker's copy. It sees only what all workers know, so that all match alike."""

    def __init__(self) -> None:
        self._owners: defaultdict[float, set[int]] = defaultdict(set)
        """The workers that have had each key."""

    def unify(self, table: Floats) -> Floats:
        """Return the facts of all workers, shape [workers, parts, NUM_FACTS], with one key for each part."""
        for worker, keys in enumerate(table[:, :, KEY].tolist()):
            for key in keys:
                self._owners[key].add(worker)
        if (table[:, :, KEY] == table[0, :, KEY]).all():
            return table
        table = table.copy()
        families: defaultdict[float, dict[float, set[int]]] = defaultdict(dict)
        """By family, and by the first key of a part: the owners of all its keys."""
        unified: dict[float, float] = {}
        for facts in table.reshape(-1, table.shape[2]):
            key = facts[KEY]
            if key and key not in unified:
                owners = self._owners[key]
                parts = families[facts[FAMILY]]
                unified[key] = next((first for first, others in parts.items() if owners.isdisjoint(others)), key)
                parts.setdefault(unified[key], set()).update(owners)
            facts[KEY] = unified.get(key, 0.0)
        return table
