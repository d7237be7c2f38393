"""Ranks on described hosts, for tests of the placement of roles."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from hpcps.core.cluster import RankFacts
from hpcps.core.units import GiB


def ranks_on(hosts: Mapping[str, tuple[int, int]], rank_hosts: Sequence[str]) -> list[RankFacts]:
    """``hosts`` has the GPUs and the GiB of memory of each host, and ``rank_hosts`` the host of each rank."""
    return [
        RankFacts(
            host=name,
            local_rank=list(rank_hosts[:rank]).count(name),
            cpus=(0,),
            memory_bytes=hosts[name][1] * GiB,
            gpus=tuple(map(str, range(hosts[name][0]))),
            versions="",
            settings={},
            began_s=0.0,
        )
        for rank, name in enumerate(rank_hosts)
    ]
