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
        groups: list[tuple[float, float, set[int]]] = []
        """The first key of each part, its family, and the owners of all its keys."""
        unified: dict[float, float] = {}
        for facts in table.reshape(-1, table.shape[2]):
            key = facts[KEY]
            if key and key not in unified:
                owners = self._owners[key]
                group = next((each for each in groups if each[1] == facts[FAMILY] and owners.isdisjoint(each[2])), None)
                if group is None:
                    group = key, facts[FAMILY], set()
                    groups.append(group)
                group[2].update(owners)
                unified[key] = group[0]
            facts[KEY] = unified.get(key, 0.0)
        return table
