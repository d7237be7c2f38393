"""Predicts what two hops gain over the all-reduce of MPI or NCCL, which vendors tune and which is therefore preferred.

The prediction uses only the topology and the link rates, of which similar ones count as equal. The same job on the same
cluster therefore takes the same path, unless its gain is as close to the margin as two measurements are to each other.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcps.policy.chunk_placement import HostRates, Volume
from hpcps.policy.cost_model import ring_seconds
from hpcps.policy.racks import place_in_racks

__all__ = ["MARGIN_FRAC", "two_hop_speedup"]

MARGIN_FRAC = 0.05
"""A gain is clear if it exceeds this."""
_STAGING_S_PER_BYTE = 2 / 10e9
"""A copy to the host and back at about 10 GB/s, as over PCIe 3. An estimate."""


def two_hop_speedup(hosts: Sequence[HostRates], node_sizes: Sequence[int], *, widening: float = 0.0) -> float:
    """Return the time of a lossless ring all-reduce over that of two hops.

    Args:
        hosts: two or more worker nodes, then the server hosts that may aggregate.
        node_sizes: the workers of each node.
        widening: against NCCL, the bytes that two hops copy to the host per byte that NCCL sums; 0 against MPI or gloo.
    """
    num_nodes = len(node_sizes)
    ring_s = ring_seconds(hosts[:num_nodes], 1.0)
    hops_s = place_in_racks(hosts, Volume(raw_bytes=1.0, push_bytes=(1.0,) * num_nodes, response_bytes=1.0)).seconds
    if widening:
        return ring_s / (widening * (hops_s + _STAGING_S_PER_BYTE))
    # Unlike NCCL, a plain ring does not sum within a node first.
    return ring_s * (1 - 1 / sum(node_sizes)) / (1 - 1 / num_nodes) / hops_s
