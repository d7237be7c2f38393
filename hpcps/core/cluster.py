"""Describes the cluster: its hosts, their devices, and where each rank runs. Data only; it probes nothing."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.units import format_bit_rate

__all__ = ["Cluster", "Host", "HostLink", "RankPlace"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """One machine.

    Args:
        name: host name as the launcher knows it.
        num_cores: cores that this job may use on it, at least 1.
        memory_bytes: its total memory.
        gpus: one entry per GPU that a rank sees; empty on a CPU-only host.
    """

    name: str
    num_cores: int = 1
    memory_bytes: int = 0
    gpus: tuple[str, ...] = ()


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


@dataclass(frozen=True, slots=True, kw_only=True)
class RankPlace:
    """Where one rank runs: world rank, host, local rank, and the component index in a heterogeneous Slurm job.

    A rank that ``is_gpu_hidden`` sees none of its host's GPUs.
    """

    rank: int
    host: str
    local_rank: int
    component: int = 0
    is_gpu_hidden: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """All hosts of a job and the place of every rank, in rank order."""

    hosts: tuple[Host, ...]
    places: tuple[RankPlace, ...]

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return len(self.places)
