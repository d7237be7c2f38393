"""Routes a group's pull responses around a ring of hosts, so that each link carries a shard once.

    root -> b -> c -> d

The *root* is the member that pushes a shard and receives its response. On each host one *leader* passes it to the local
members and to the next host, so the traffic of a link does not grow with the group. The latency does: a shard visits
the hosts one after the other. This module only computes the routes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

__all__ = ["Ring"]


class Ring:
    """The broadcast route for each root of a group, the same on all members.

    Args:
        members: world ranks of the group, ascending.
        hosts: host of each rank.
    """

    def __init__(self, members: Sequence[int], hosts: Mapping[int, str]) -> None:
        self._hosts = hosts
        self._index = {rank: index for index, rank in enumerate(members)}
        self._leaders_of: dict[int, list[int]] = {}
        self._by_host: dict[str, list[int]] = {}
        for rank in members:
            self._by_host.setdefault(hosts[rank], []).append(rank)

    def next_ranks(self, rank: int, root: int) -> tuple[int, ...]:
        """Return the ranks to which a member forwards the root's broadcast, the next host first."""
        leaders = self._leaders(root)
        if rank not in leaders:
            return ()
        index = leaders.index(rank)
        local_peers = [other for other in self._by_host[self._hosts[rank]] if other != rank]
        return (*leaders[index + 1 : index + 2], *local_peers)

    def _leaders(self, root: int) -> list[int]:
        """Return each host's leader for the root's shards, in ring order. Only leaders talk to other hosts.

        Different roots get different leaders, which spreads the load over a host's members.
        """
        if root not in self._leaders_of:
            hosts = list(self._by_host)
            first = hosts.index(self._hosts[root])
            per_host = [self._by_host[host] for host in hosts[first + 1 :] + hosts[:first]]
            self._leaders_of[root] = [root, *(members[self._index[root] % len(members)] for members in per_host)]
        return self._leaders_of[root]
