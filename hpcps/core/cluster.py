"""Describes the cluster: each rank with its host and devices, and the hosts' links. Data only; it probes nothing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from hpcps.core.units import format_bit_rate

__all__ = ["HostLink", "RankFacts"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RankFacts:
    """What a rank reports about itself at start-up."""

    host: str
    local_rank: int
    cpus: tuple[int, ...]
    """Its CPU affinity, in the operating system's numbering."""
    memory_bytes: int
    gpus: tuple[str, ...]
    """Its visible GPUs in device order, by names that all ranks of the host agree on."""
    versions: str
    settings: Mapping[str, str]
    """Its non-default settings, each with its source."""
    began_s: float
    """Its start time on the wall clock."""
    component: int = 0
    """Its component in a heterogeneous Slurm job."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostLink:
    """The link from a host to the first server.

    Args:
        host: the host's name.
        way: the transport: shared memory or messages.
        interface: the network interface that carried the traffic; empty if the traffic bypassed the kernel.
        bytes_per_s: measured bandwidth; 0 if nothing was sent.
        error_frac: its relative standard error; 0 if too little was sent to estimate it.
    """

    host: str
    way: str
    interface: str = ""
    bytes_per_s: float = 0.0
    error_frac: float = 0.0

    def __str__(self) -> str:
        rate = format_bit_rate(self.bytes_per_s) if self.bytes_per_s else ""
        return f"{self.host}: {', '.join(filter(None, [self.interface, self.way, rate]))}"
