"""The ways of a group's shards: round the hosts, so each host talks to one other and its link carries a shard once.

to the root      b + c + d -> root      each host adds its parts before it sends on
from the root    root -> b -> c -> d    in the same direction
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

__all__ = ["Ring"]


class Ring:
    """The ways to and from each member of a group, the same on all of them.

    Args:
        members: world ranks of the group, ascending.
        hosts: host of each rank.
    """

    def __init__(self, members: Sequence[int], hosts: Mapping[int, str]) -> None:
        self._hosts = hosts
        self._place = {rank: place for place, rank in enumerate(members)}
        self._heads_of: dict[int, list[int]] = {}
        self._here: dict[str, list[int]] = {}
        for rank in members:
            self._here.setdefault(hosts[rank], []).append(rank)

    def goal(self, rank: int, root: int) -> int:
        """Who adds a member's part to a sum that the root wants; the root itself has no use for this."""
        heads = self._heads(root)
        if rank in heads:
            return heads[(heads.index(rank) + 1) % len(heads)]
        return next(head for head in heads if self._hosts[head] == self._hosts[rank])

    def sources(self, rank: int, root: int) -> tuple[int, ...]:
        """Whose parts a member adds to its own, in the order in which it does."""
        heads = self._heads(root)
        if rank not in heads:
            return ()
        place = heads.index(rank)
        before = () if place == 1 or len(heads) == 1 else (heads[place - 1],)
        return (*self._others_here(rank), *before)

    def following(self, rank: int, root: int) -> tuple[int, ...]:
        """Whom a member hands on to what comes from the root: the next host first."""
        heads = self._heads(root)
        if rank not in heads:
            return ()
        place = heads.index(rank)
        return (*heads[place + 1 : place + 2], *self._others_here(rank))

    def _others_here(self, rank: int) -> tuple[int, ...]:
        return tuple(other for other in self._here[self._hosts[rank]] if other != rank)

    def _heads(self, root: int) -> list[int]:
        """The member of each host that talks to other hosts about the root's shards, in the order of the ring.

        Roots are spread over the members of a host.
        """
        if root not in self._heads_of:
            hosts = list(self._here)
            first = hosts.index(self._hosts[root])
            here = [self._here[host] for host in hosts[first + 1 :] + hosts[:first]]
            self._heads_of[root] = [root, *(members[self._place[root] % len(members)] for members in here)]
        return self._heads_of[root]
