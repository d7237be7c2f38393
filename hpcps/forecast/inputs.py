"""Turns what ``hpcps plan`` is given, a profile, a run or typed values, into a `Scenario`."""

from __future__ import annotations

import argparse
import dataclasses
import itertools
from collections.abc import Sequence
from pathlib import Path

from hpcps.core.units import counted, format_bytes
from hpcps.forecast.flags import Typed, refusal
from hpcps.forecast.measured import Measured, read_measured
from hpcps.forecast.scenario import DDP_BUCKET_BYTES, Scenario
from hpcps.policy.capacity import CapacityFit
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.cost_model import ClusterFacts

__all__ = ["read_scenario"]

_SERVER_BYTES_PER_S = 1e9
"""Assumed for a server that was not measured: about what one core sums and applies."""
GOODPUT_FRAC = 0.95
"""The part of a nominal link rate that packet headers leave."""


def read_scenario(options: argparse.Namespace) -> Scenario:
    """Return the scenario of ``options.source``, if there is one, with the typed values in place of its own.

    Raises:
        HpcpsError: a value is missing or invalid, or the source cannot be read.
    """
    source: Path | None = options.source
    typed = Typed(vars(options))
    measured = read_measured(source) if source is not None else None
    if measured is None:
        typed.require("--speeds", "--sample-time", "--global-batch", "--model-size")
    fits = _fits(typed, measured)
    is_same = measured is not None and "--speeds" not in typed.values
    num_samples = typed.get("--global-batch", measured.global_batch if measured else None)
    if num_samples < len(fits):
        raise refusal("--global-batch", f"got {num_samples}", f"a sample for each of {len(fits)} workers")
    model_bytes = typed.get("--model-size", measured.model_bytes if measured else None)
    micro_batch = typed.get("--micro-batch", 0)
    last_bytes = typed.get("--last-tensor", 0)
    if last_bytes > model_bytes:
        raise refusal(
            "--last-tensor", f"got {format_bytes(last_bytes)}", f"at most the model's {format_bytes(model_bytes)}"
        )
    cluster = _network(typed, measured, num_workers=len(fits))
    cluster = dataclasses.replace(
        cluster,
        server_bytes_per_s=len(cluster.servers) * ((measured and measured.server_bytes_per_s) or _SERVER_BYTES_PER_S),
        raw_bytes=model_bytes,
        stalls_s=dict(enumerate(measured.stalls_s)) if measured and is_same else {},
        exchange_factor=measured.exchange_factor if measured else 1.0,
        jitter_frac=measured.jitter_frac if measured else 0.0,
        micro_batch=micro_batch,
        last_bytes=last_bytes,
    )
    notes = list(measured.notes) if measured else []
    if cluster.num_nodes < 2 and "--links" in typed.values:
        notes.append("all workers share one host, so sync mode uses no link; --workers-per-host spreads them")
    return Scenario(
        fits=dict(enumerate(fits)),
        cluster=cluster,
        global_batch=num_samples,
        caps=dict(enumerate(measured.caps)) if measured and is_same and not micro_batch else {},
        ddp_bucket_bytes=typed.get("--ddp-bucket", DDP_BUCKET_BYTES),
        is_ddp=options.ddp or bool(measured and measured.is_ddp),
        notes=tuple(notes),
    ).with_codec(typed.get("--compression", "none"))


def _fits(typed: Typed, measured: Measured | None) -> list[CapacityFit]:
    """With measurements, speed 1 is that of the slowest measured worker."""
    known = list(measured.fits) if measured else []
    slowest = min(known, key=lambda fit: fit.speed, default=None)
    if known and typed.values.keys().isdisjoint(("--speeds", "--sample-time", "--fixed-time")):
        return known
    speeds = typed.get("--speeds", [fit.speed / slowest.speed for fit in known] if slowest else None)
    sample_s = typed.get("--sample-time", slowest.per_sample_s if slowest else None)
    fixed_s = typed.get("--fixed-time", slowest.fixed_s if slowest else 0.0)
    return [CapacityFit(fixed_s=fixed_s, per_sample_s=sample_s / speed) for speed in speeds]


def _network(typed: Typed, measured: Measured | None, *, num_workers: int) -> ClusterFacts:
    """Workers have the first ranks, host by host, and servers the next ones."""
    network = measured.network if measured else ClusterFacts()
    known = [len(host) for host in network.hosts[: network.num_nodes]] or [1]
    sizes = typed.get("--workers-per-host", known if sum(known) == num_workers else known[:1])
    if len(sizes) == 1:
        sizes = [min(sizes[0], num_workers - at) for at in range(0, num_workers, sizes[0])]
    if sum(sizes) != num_workers:
        raise refusal(
            "--workers-per-host", f"got {counted(sum(sizes), 'worker')} in all", f"{num_workers}, one per speed"
        )
    num_servers = typed.get("--server-num", measured.num_servers if measured else 1)
    servers = tuple(range(num_workers, num_workers + num_servers))
    node_rates = network.rates[: network.num_nodes]
    server_rates = network.rates[network.num_nodes :]
    if len(sizes) == 1 and not node_rates and typed.values.keys().isdisjoint(("--links", "--server-links")):
        return ClusterFacts(servers=servers)
    nodes = _rates(typed, "--links", node_rates, len(sizes))
    fastest = max(nodes, key=lambda each: each.link_bytes_per_s)
    is_given = not typed.values.keys().isdisjoint(("--server-num", "--server-links"))
    num_hosts = num_servers if is_given or not node_rates else len(server_rates)
    serving = _rates(typed, "--server-links", server_rates or [fastest], num_hosts)
    ends = itertools.accumulate(sizes)
    hosts = [tuple(range(end - size, end)) for end, size in zip(ends, sizes, strict=True)]
    hosts += [servers[number::num_hosts] for number in range(num_hosts)]
    return ClusterFacts(hosts=tuple(hosts), num_nodes=len(nodes), rates=(*nodes, *serving), servers=servers)


def _rates(typed: Typed, name: str, known: Sequence[HostRates], num_hosts: int) -> list[HostRates]:
    """Typed links, or the measured ones; for another number of hosts, the slowest of those."""
    if name not in typed.values and known:
        slowest = min(known, key=lambda each: each.link_bytes_per_s)
        return (
            list(known)
            if len(known) == num_hosts
            else [HostRates(link_bytes_per_s=slowest.link_bytes_per_s)] * num_hosts
        )
    links: list[float] = typed.get(name, None)
    if len(links) not in (1, num_hosts):
        raise refusal(
            name, f"got {counted(len(links), 'rate')}", f"one, or one for each of {counted(num_hosts, 'host')}"
        )
    return [HostRates(link_bytes_per_s=GOODPUT_FRAC * each) for each in links] * (num_hosts // len(links))
