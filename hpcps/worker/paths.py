"""Chooses how a group sums its gradients and how pushes travel. Nothing is timed but the links."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace

from hpcps.compression.rules import AUTO, BREAK_EVEN_BYTES_PER_S, choose_codec
from hpcps.core.events import ONE_HOST, SHARED_MEMORY, PathEvent
from hpcps.core.units import format_bit_rate
from hpcps.exchange.planner import Topology, find_topology, group_topology
from hpcps.policy.paths import MARGIN_FRAC, two_hop_speedup
from hpcps.worker.client import WorkerClient

__all__ = ["ExchangeUse", "choose_push_path", "choose_reduction", "survey_links", "warn_of_fast_links"]

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeUse:
    """What a group's sums are for.

    Args:
        optimizer_on: ``workers`` or ``servers``.
        is_sharded: only the member that pushes a shard needs its sum.
    """

    optimizer_on: str = "workers"
    is_sharded: bool = False

    def is_followed_by_pushes(self, client: WorkerClient) -> bool:
        """Whether the group also pushes gradients or changes to the servers."""
        return self.optimizer_on == "servers" or len(client.grouping.groups) > 1

    def topology(self, client: WorkerClient, memory_of: Callable[[int], int]) -> Topology:
        """Return the hosts of two hops. Only servers with shards aggregate, so ``job.use_servers`` frees the others."""
        roles = client.roles
        groups = client.grouping.ranks
        servers = set(roles.servers)
        if client.registered:
            servers = {roles.servers[shard.server] for shard in client.route.shards}
        # Pushes of gradients that overlap with the next sum need the servers' links for themselves.
        are_busy = self.optimizer_on == "servers" and (len(groups) > 1 or client.config.overlap > 0)
        may_be_far = len(groups) > 1 and client.has_racks
        if are_busy or may_be_far or self.is_sharded:
            servers = set()
        # Groups see a new route at different times, so their servers are assigned without regard to it.
        found = group_topology(groups, client.group.index, roles.servers, memory_of)
        hosts = (tuple(rank for rank in host if rank in servers) for host in found.servers)
        return replace(found, servers=tuple(filter(None, hosts)))


def choose_reduction(
    client: WorkerClient, use: ExchangeUse, *, is_lossy: bool, widening: float = 0.0, has_process_group: bool = False
) -> str:
    """Return how this worker's group sums, as a value of ``comm.reduce``. Collective over the group.

    Args:
        client: this worker's client.
        use: what the sums are for.
        is_lossy: some gradient has a codec.
        widening: on a GPU, the bytes of its copy on the host per byte of the gradient; otherwise 0.
        has_process_group: a DDP script's own process group could sum.
    """
    config = client.config
    place = use.optimizer_on
    is_whole = len(client.grouping.groups) == 1
    chosen: str = config.comm.reduce
    if chosen != "auto":
        reason = f"comm.reduce={chosen}"
    elif obstacle := _why_two_hops(client, use, is_lossy=is_lossy):
        chosen, reason = "servers", obstacle
    elif is_whole and place in client.reductions:
        chosen, reason = client.reductions[place], "same as before, to keep the rounding"
    else:
        chosen, reason = _predict(client, use, widening=widening, has_process_group=has_process_group)
    if is_whole:
        client.reductions[place] = chosen
    if has_process_group or client.reported_reductions.get(place) != chosen:
        client.reported_reductions[place] = chosen
        client.report(PathEvent(what="reduction", chosen=chosen, reason=reason, optimizer_on=place))
        is_unused = chosen != "servers" and place == "workers" and config.compression.may_be_lossy()
        if is_unused and client.rank == client.roles.workers[0] and (chosen == "mpi" or not has_process_group):
            logger.warning(
                "gradients are sent uncompressed while the workers run the optimizer, because a collective cannot sum"
                " encoded payloads; comm.reduce=auto would compress them"
            )
    return chosen


def _why_two_hops(client: WorkerClient, use: ExchangeUse, *, is_lossy: bool) -> str:
    if use.is_sharded:
        return "each part goes straight to the member that pushes it"
    if is_lossy:
        return "MPI cannot sum compressed gradients"
    return "emulated links do not slow MPI's collectives" if client.channel.transport.link.emulated_bytes_per_s else ""


def _predict(client: WorkerClient, use: ExchangeUse, *, widening: float, has_process_group: bool) -> tuple[str, str]:
    """Return the reduction that the cost model prefers, and the reason. Collective over the group."""
    comm = client.config.comm
    what = "the group to choose its path"
    widenings = client.gather_group([widening], what)
    may_use_nccl = has_process_group or (comm.intra_node_reduce == "auto" and not client.config.ddp)
    uses_nccl = bool(widenings.all()) and may_use_nccl and comm.mode == "auto"
    library = "torch" if uses_nccl or (has_process_group and comm.mode == "auto") else "mpi"
    if not (client.channel.slowest_link_bytes_per_s and client.spans_hosts(client.group.workers)):
        if uses_nccl and has_process_group:
            return "torch", "the script's NCCL needs no copy"
        return "servers", ONE_HOST  # by NCCL or in shared memory, where MPI would have to be polled
    speedup = 0.0
    if client.rank == client.group.workers[0]:
        topology = use.topology(client, client.channel.transport.memory_of)
        rates = client.links.rates(topology, reports=not use.is_followed_by_pushes(client))
        speedup = two_hop_speedup(rates, list(map(len, topology.nodes)), widening=uses_nccl * widenings.max())
    speedup = float(client.gather_group([speedup], what)[0, 0])
    if speedup > 1 + MARGIN_FRAC:
        return "servers", f"predicted to be {speedup - 1:.0%} faster than an all-reduce"
    return library, f"two hops are predicted to gain at most {MARGIN_FRAC:.0%}"


def choose_push_path(client: WorkerClient) -> None:
    """Choose the transport of this worker's pushes, and the codec of ``auto`` for each server. Not collective."""
    channel = client.channel
    chosen, reason = _push_transport(client)
    if chosen == "rma" and client.config.comm.mode == "auto":
        channel.put_to([server for server in client.roles.servers if client.spans_hosts((client.rank, server))])
    host = channel.transport.host_of(client.rank)
    own_rate = next((each.bytes_per_s for each in channel.links if each.host == host), 0.0)
    own_rate = own_rate or channel.slowest_link_bytes_per_s  # the first server's host has measured none of its own
    shards = [shard for shard in client.route.shards if shard.codec == AUTO] if client.registered else []
    for dtype in {shard.dtype for shard in shards}:
        numel = sum(shard.numel for shard in shards if shard.dtype == dtype)
        for index, server in enumerate(client.roles.servers):
            rate = channel.transport.link.effective_rate(own_rate * client.spans_hosts((client.rank, server)))
            client.compression.auto_codecs[index, dtype] = choose_codec(client.config.compression, numel, dtype, rate)
    codec = "+".join(sorted(set(map(str, client.compression.auto_codecs.values()))))
    client.report(PathEvent(what="transport", chosen=chosen, reason=reason, optimizer_on="servers", codec=codec))


def _push_transport(client: WorkerClient) -> tuple[str, str]:
    channel = client.channel
    mode = client.config.comm.mode
    if mode != "auto":
        return mode, f"comm.mode={mode}"
    if not client.spans_hosts((*client.roles.workers, *client.roles.servers)):
        return SHARED_MEMORY, "all ranks share one host"
    if channel.why_no_windows:
        return "p2p", channel.why_no_windows
    if client.grouping.period:
        return "rma", "no step waits for the pushes of local steps"
    if any(link.interface for link in channel.links):  # ``make bench ONLY=race`` compares the two
        return "p2p", "steps wait for the pushes, and over TCP one-sided ones are slower"
    return "rma", "the network bypasses the kernel"


def survey_links(client: WorkerClient) -> None:
    """Measure the network for the coordinator, which forms groups from it. Collective over the workers."""
    roles = client.roles
    topology = find_topology(roles.workers, roles.servers, client.channel.transport.memory_of, is_for_sums=False)
    if len(topology.hosts) > 1 and len(roles.workers) > 1:
        rates = client.links.rates(topology) if client.rank == client.roles.workers[0] else []
        has_racks = any(each.rack for each in rates)
        client.has_racks = bool(client.gather([has_racks], "the first worker to measure the links").any())


def warn_of_fast_links(client: WorkerClient) -> None:
    """Warn a job that forces a lossy codec where it loses. A worker that measures its memory has a GPU to encode on."""
    config = client.config
    rate = client.link_bytes_per_s
    is_on_host = config.compression.where == "host" or not client.measures_memory
    is_slower = rate > BREAK_EVEN_BYTES_PER_S and is_on_host and config.compression.forces_lossy()
    if is_slower and client.rank == client.roles.workers[0]:
        logger.warning(
            "compression probably slows this job: its slowest link carries %s, and above %s encoding on the CPU takes"
            " longer than it saves; pass --compression auto, or leave it out",
            format_bit_rate(rate),
            format_bit_rate(BREAK_EVEN_BYTES_PER_S),
        )
