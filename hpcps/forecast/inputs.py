"""Turns what ``hpcps plan`` is given, a profile, a run or typed values, into a `Scenario`."""

from __future__ import annotations

import argparse
import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from hpcps.coordinator.cluster_facts import with_event
from hpcps.core.cluster import HostLink
from hpcps.core.units import counted, format_bytes
from hpcps.errors import ConfigError, DataError
from hpcps.forecast.flags import Typed, refusal
from hpcps.forecast.scenario import DDP_BUCKET_BYTES, Pace, Scenario
from hpcps.policy.capacity import MIN_STALLS, SpeedFit, find_stalls
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.cost_model import ClusterFacts
from hpcps.telemetry.profile import Profile, model_bytes_of, read_profile
from hpcps.telemetry.reader import RunEvents, read_run

__all__ = ["read_scenario"]

_SERVER_BYTES_PER_S = 1e9
"""Assumed for a server that was not measured: about what one core sums and applies."""
GOODPUT_FRAC = 0.95
"""The part of a nominal link rate that packet headers leave."""
MAX_STEPS = 1000
"""Steps to read per rank."""
RECENT_STEPS = 16
"""The last steps, which give a worker's speed."""


def _read_source(path: Path) -> Scenario:
    """Read a profile, or the directory of a run or of a probe. Workers are numbered from 0, host by host.

    Raises:
        HpcpsError: it is neither, or the run has too few steps.
    """
    if not path.exists():
        raise ConfigError(
            f"cannot read {str(path)!r}: it does not exist, need a probe's profile or a run's --log-dir; write for"
            " example hpcps plan hpcps-run"
        )
    return _of_run(read_run(path, most_steps=MAX_STEPS)) if path.is_dir() else _of_profile(read_profile(path), path)


def _of_profile(profile: Profile, path: Path) -> Scenario:
    speeds = {each.rank: each.speed for each in profile.ranks if each.speed is not None}
    is_valid = all(0 <= each.fixed_s < math.inf and 0 < each.per_sample_s < math.inf for each in speeds.values())
    if not (speeds and is_valid and profile.model_bytes > 0):
        raise ConfigError(
            f"cannot read profile {str(path)!r}: need a model_bytes above 0, and workers with a speed whose"
            " per_sample_s is above 0 and whose fixed_s is not negative; run hpcps probe again"
        )
    network = _by_links({each.rank: each.host for each in profile.ranks}, list(speeds), profile.links)
    ranks = [rank for host in network.hosts[: network.num_nodes] for rank in host]
    return Scenario(
        fits={at: Pace(1 / speeds[rank].per_sample_s, speeds[rank].fixed_s) for at, rank in enumerate(ranks)},
        caps={at: speeds[rank].max_samples for at, rank in enumerate(ranks)},
        cluster=replace(network, servers=tuple(range(len(profile.ranks) - len(speeds))), raw_bytes=profile.model_bytes),
        global_batch=sum(each.share for each in speeds.values()),
    )


def _of_run(run: RunEvents) -> Scenario:
    steps = {rank: own[own.num_samples > 0] for rank, own in run.by_rank().items()}
    workers = sorted(each.rank for each in run.runs if each.role == "worker")
    world_size = run.runs[0].world_size
    config = run.runs[0].config
    drop_steps = config.capacity.drop_steps
    num_steps = min((len(steps.get(rank, ())) for rank in workers), default=0) - drop_steps
    if len(run.runs) < world_size or num_steps < 1:
        raise DataError(
            f"cannot forecast from {str(run.folder)!r}: need the events of all {world_size} ranks, with more than"
            f" {drop_steps} batches from a loader on each worker; run longer, or use hpcps probe"
        )
    if run.topologies:
        network = with_event(ClusterFacts(), run.topologies[-1])
    else:
        hosts = {each.rank: each.host for each in run.runs}
        network = _by_links(hosts, workers, run.networks[0].links if run.networks else ())
    ranks = [rank for host in network.hosts[: network.num_nodes] for rank in host]
    fit = SpeedFit(len(ranks))
    caps = {}
    for fitted in run.capacities[-1:]:
        order = np.searchsorted(fitted.workers, ranks)
        fit.overhead = np.divide(fitted.fixed_s, fitted.per_sample_s)[order]
        caps = dict(enumerate(np.take(fitted.caps, order).tolist()))
    timed = [steps[rank][drop_steps:][:num_steps][::-1] for rank in ranks]
    work = np.array([own.num_samples for own in timed], dtype=np.float64)
    seconds = np.maximum(1e-12, [own.compute_s for own in timed])
    fit.update(work[:, :RECENT_STEPS], seconds[:, :RECENT_STEPS], np.full(len(ranks), num_steps))
    stalls_s = find_stalls(*(np.pad(each, [(0, 0), (1, 1)], "reflect") for each in (work, seconds)))[:, 1:-1]
    busy_s = sum(each.busy_s for each in run.loads)
    notes = []
    if num_steps + drop_steps < config.capacity.settle_steps + RECENT_STEPS:
        notes.append(f"the run has only {num_steps + drop_steps} steps, so its speeds are uncertain")
    if config.ddp:
        notes.append("the run used a DDP script; if the script has an adapter, launch it without --ddp")
    cluster = replace(
        network,
        servers=tuple(range(len(run.runs) - len(workers))),
        server_bytes_per_s=sum(each.raw_bytes for each in run.loads) / busy_s if busy_s else math.inf,
        raw_bytes=max(1, model_bytes_of(run)),
        stalls_s=dict(enumerate(stalls_s)) if np.count_nonzero(stalls_s) >= MIN_STALLS else {},
        jitter_frac=float(fit.noise_frac.mean()),
    )
    fits = dict(enumerate(map(Pace, 1 / fit.lines.per_sample_s, fit.lines.fixed_s)))
    batch = round(float(np.median(work.sum(axis=0))))
    return Scenario(fits=fits, caps=caps, cluster=cluster, global_batch=batch, is_ddp=config.ddp, notes=notes)


def _by_links(hosts: Mapping[int, str], workers: Sequence[int], links: Sequence[HostLink]) -> ClusterFacts:
    """The hosts with their start-up rates. The first server's own link is at least as fast as any path to it."""
    by_host: dict[str, list[int]] = {}
    for rank in workers:
        by_host.setdefault(hosts[rank], []).append(rank)
    names = dict.fromkeys([*by_host, *hosts.values()])
    known = {link.host: link.bytes_per_s for link in links if 0 < link.bytes_per_s < math.inf}
    fastest = max(known.values(), default=0.0)
    return ClusterFacts(
        hosts=tuple(tuple(by_host.get(name, ())) for name in names),
        num_nodes=len(by_host),
        rates=tuple(HostRates(link_bytes_per_s=known.get(name, fastest)) for name in names if known),
    )


def read_scenario(options: argparse.Namespace) -> Scenario:
    """Return the scenario of ``options.source``, if there is one, with the typed values in place of its own.

    Raises:
        HpcpsError: a value is missing or invalid, or the source cannot be read.
    """
    typed = Typed(vars(options))
    if options.source is None:
        typed.require("--speeds", "--sample-time", "--global-batch", "--model-size")
    known = (
        _read_source(options.source) if options.source else Scenario(fits={}, cluster=ClusterFacts(), global_batch=0)
    )
    fits = _fits(typed, list(known.fits.values()))
    is_same = "--speeds" not in typed.values
    num_samples = typed.get("--global-batch", known.global_batch)
    if num_samples < len(fits):
        raise refusal("--global-batch", f"got {num_samples}", f"a sample for each of {len(fits)} workers")
    model_bytes = typed.get("--model-size", int(known.cluster.raw_bytes))
    last_bytes = typed.get("--last-tensor", 0)
    if last_bytes > model_bytes:
        need = f"at most the model's {format_bytes(model_bytes)}"
        raise refusal("--last-tensor", f"got {format_bytes(last_bytes)}", need)
    cluster = _network(typed, known.cluster, num_workers=len(fits))
    one_server = known.cluster.server_bytes_per_s  # a run measures each server while it is busy
    cluster = replace(
        cluster,
        server_bytes_per_s=len(cluster.servers) * (one_server if 0 < one_server < math.inf else _SERVER_BYTES_PER_S),
        raw_bytes=model_bytes,
        stalls_s=known.cluster.stalls_s if is_same else {},
        jitter_frac=known.cluster.jitter_frac,
        micro_batch=typed.get("--micro-batch", 0),
        last_bytes=last_bytes,
    )
    notes = list(known.notes)
    if cluster.num_nodes < 2 and "--links" in typed.values:
        notes.append("all workers share one host, so sync mode uses no link; --workers-per-host spreads them")
    return Scenario(
        fits=dict(enumerate(fits)),
        cluster=cluster,
        global_batch=num_samples,
        caps=known.caps if is_same and not cluster.micro_batch else {},
        ddp_bucket_bytes=typed.get("--ddp-bucket", DDP_BUCKET_BYTES),
        is_ddp=options.ddp or known.is_ddp,
        notes=notes,
    ).with_codec(typed.get("--compression", "none"))


def _fits(typed: Typed, known: list[Pace]) -> list[Pace]:
    """With measurements, speed 1 is that of the slowest measured worker."""
    slowest = min(known, default=Pace(1.0, 0.0))
    if known and typed.values.keys().isdisjoint(("--speeds", "--sample-time", "--fixed-time")):
        return known
    speeds = typed.get("--speeds", [fit.speed / slowest.speed for fit in known])
    sample_s = typed.get("--sample-time", 1 / slowest.speed)
    fixed_s = typed.get("--fixed-time", slowest.fixed_s)
    return [Pace(speed / sample_s, fixed_s) for speed in speeds]


def _network(typed: Typed, network: ClusterFacts, *, num_workers: int) -> ClusterFacts:
    """Workers have the first ranks, host by host, and servers the next ones."""
    known = [len(host) for host in network.hosts[: network.num_nodes]] or [1]
    sizes = typed.get("--workers-per-host", known if sum(known) == num_workers else known[:1])
    if len(sizes) == 1:
        sizes = [min(sizes[0], num_workers - at) for at in range(0, num_workers, sizes[0])]
    if sum(sizes) != num_workers:
        raise refusal(
            "--workers-per-host", f"got {counted(sum(sizes), 'worker')} in all", f"{num_workers}, one per speed"
        )
    num_servers = typed.get("--server-num", len(network.servers) or 1)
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
        slowest = HostRates(link_bytes_per_s=min(each.link_bytes_per_s for each in known))
        return list(known) if len(known) == num_hosts else [slowest] * num_hosts
    links: list[float] = typed.get(name, None)
    if len(links) not in (1, num_hosts):
        raise refusal(
            name, f"got {counted(len(links), 'rate')}", f"one, or one for each of {counted(num_hosts, 'host')}"
        )
    return [HostRates(link_bytes_per_s=GOODPUT_FRAC * each) for each in links] * (num_hosts // len(links))
