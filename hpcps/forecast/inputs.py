"""Turns what ``hpcps plan`` is given, a profile, a run or typed values, into a `Scenario`."""

from __future__ import annotations

import argparse
import itertools
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar

import numpy as np

from hpcps.coordinator.cluster_facts import with_event
from hpcps.core.cluster import HostLink
from hpcps.core.codecs import CodecSpec
from hpcps.core.setting_values import abbreviate, split_numbers
from hpcps.core.units import counted, format_bytes, parse_bytes, parse_rate, parse_seconds
from hpcps.errors import ConfigError, DataError
from hpcps.forecast.scenario import DDP_BUCKET_BYTES, Pace, Scenario
from hpcps.policy.capacity import MIN_STALLS, SpeedFit, find_stalls
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.cost_model import ClusterFacts
from hpcps.telemetry.profile import Profile, model_bytes_of, read_profile
from hpcps.telemetry.reader import RunEvents, read_run

__all__ = ["FLAGS", "read_scenario"]

_SERVER_BYTES_PER_S = 1e9
"""Assumed for a server that was not measured: about what one core sums and applies."""
GOODPUT_FRAC = 0.95
"""The part of a nominal link rate that packet headers leave."""
MAX_STEPS = 1000
"""Steps to read per rank."""
RECENT_STEPS = 16
"""The last steps, which give a worker's speed."""

_T = TypeVar("_T")
_MAX_RANKS = 100_000


# The values that can be typed for ``hpcps plan``: their flags, parsers and examples.


class _Ambiguous(ValueError):
    """A value that a reader would probably misunderstand; the text says how, and ``meant`` is the likely value."""

    def __init__(self, text: str, *, meant: str = "") -> None:
        super().__init__(text)
        self.meant = meant


def _positive(number: float) -> float:
    if not 1e-12 <= number <= 1e15:
        raise ValueError
    return number


def _count(text: str) -> int:
    return int(_positive(int(text)))


def _num_ranks(text: str) -> int:
    if not 0 < int(text) <= _MAX_RANKS:
        raise ValueError
    return int(text)


def _size(text: str) -> int:
    if not text.strip().lower().endswith("b"):  # 350M could mean parameters
        raise ValueError
    return int(_positive(parse_bytes(text)))


def _model_size(text: str) -> int:
    billions = re.fullmatch(r"(\d{1,3}(?:\.\d*)?|\.\d+)\s*b", text.strip().lower())
    if billions is not None:
        meant = f"{4 * float(billions[1]):g}GB"
        raise _Ambiguous(f"{text.strip()} may mean billions of parameters, which take {meant}", meant=meant)
    return _size(text)


def _codec(text: str) -> str:
    if (text := text.removeprefix("*=")) != "auto":
        CodecSpec.parse(text)
    return text


def _duration_s(text: str) -> float:
    if not text.strip()[-1:].isalpha():  # a bare number would mean minutes
        raise ValueError
    return parse_seconds(text)


def _link(text: str) -> float:
    return _positive(parse_rate(text))


def _listed(read: Callable[[str], _T]) -> Callable[[str], list[_T]]:
    """Read values between colons or commas, where ``8xVALUE`` repeats one."""

    def read_all(text: str) -> list[_T]:
        values: list[_T] = []
        for item in split_numbers(text):
            times, _, value = item.replace("X", "x").rpartition("x")
            values += [read(value)] * _num_ranks(times or "1")
            if len(values) > _MAX_RANKS:
                raise ValueError
        return values

    return read_all


@dataclass(frozen=True, slots=True)
class Flag:
    """A typed value: its parser, what it must be, an example, and its help."""

    read: Callable[[str], object]
    need: str
    example: str
    help: str


_RATES = "rates in bits (Mb/s) or bytes (MB/s), one for all hosts or one for each"
FLAGS: Mapping[str, Flag] = {
    "--speeds": Flag(
        _listed(lambda text: _positive(float(text))),
        "a speed above 0 for each worker, with a decimal point as in 1.5",
        "3:2:1:1",
        "relative speed of each worker; 8x3:16x1 means 8 workers of speed 3 and 16 of speed 1",
    ),
    "--sample-time": Flag(
        lambda text: _positive(_duration_s(text)),
        "a time above 0 with a unit",
        "15ms",
        "forward and backward time of one sample at speed 1",
    ),
    "--fixed-time": Flag(
        _duration_s,
        "a time with a unit",
        "20ms",
        "time per step that does not depend on the batch size, such as the optimizer's; default: 0",
    ),
    "--model-size": Flag(
        _model_size, "a size in bytes with a unit", "500MB", "size of the gradient: 4 bytes per parameter in float32"
    ),
    "--last-tensor": Flag(
        _size,
        "a size in bytes with a unit",
        "150MB",
        "size of a large input embedding, whose gradient cannot overlap with backward",
    ),
    "--global-batch": Flag(_count, "a whole number above 0", "256", "samples of a step over all workers"),
    "--micro-batch": Flag(_count, "a whole number above 0", "2", "samples per forward pass; default: the local batch"),
    "--workers-per-host": Flag(
        _listed(_num_ranks),
        "whole numbers, one for all hosts or one for each",
        "4",
        "workers of each host; default: as measured, or 1",
    ),
    "--links": Flag(_listed(_link), _RATES, "25Gb/s", "bandwidth of each worker host, each way"),
    "--server-num": Flag(
        _num_ranks,
        "a whole number above 0",
        "2",
        "number of servers, each on its own host if the job has network links; default: as measured, or 1",
    ),
    "--server-links": Flag(_listed(_link), _RATES, "25Gb/s", "server bandwidth; default: the fastest of --links"),
    "--compression": Flag(
        _codec, "auto or one codec, such as int8 or topk:0.01", "int8", "gradient codec; default: that of each mode"
    ),
    "--ddp-bucket": Flag(_size, "a size in bytes with a unit", "25MiB", "DDP's bucket_cap_mb; default: 25MiB"),
}


@dataclass(slots=True)
class Typed:
    """The typed values by flag."""

    texts: Mapping[str, str | None]
    values: dict[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name, flag in FLAGS.items():
            if (text := self.texts[name[2:].replace("-", "_")]) is not None:
                try:
                    self.values[name] = flag.read(text)
                except _Ambiguous as error:
                    raise refusal(name, str(error), example=error.meant) from error
                except (ValueError, OverflowError, ConfigError) as error:
                    raise refusal(name, f"got {abbreviate(text)}") from error

    def require(self, *names: str) -> None:
        """Refuse all missing flags at once."""
        if missing := [name for name in names if name not in self.values]:
            example = " ".join(f"{name} {FLAGS[name].example}" for name in missing)
            raise ConfigError(f"cannot forecast: need a profile, a run, or {', '.join(missing)}; write {example}")

    def get(self, name: str, known: _T | None) -> _T:
        """Return a typed value, or else the known one."""
        value: _T | None = self.values.get(name, known)  # type: ignore[assignment]
        if value is None:
            raise refusal(name, "it is missing")
        return value


def refusal(name: str, problem: str, need: str = "", *, example: str = "") -> ConfigError:
    """The error for a flag, which names an example."""
    flag = FLAGS[name]
    return ConfigError(
        f"cannot accept {name}: {problem}, need {need or flag.need}; write {name} {example or flag.example}"
    )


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
    busy_s = sum(each.busy_s for each in run.loads if each.raw_bytes)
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
        codec=typed.get("--compression", ""),
    )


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
