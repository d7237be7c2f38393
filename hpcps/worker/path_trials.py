"""Start-up trials of the paths that gradients can take: the transport of pushes, and the reduction of a group.

Each trial runs the code that training would. Every function is collective over the workers and gives all the same
result; the first worker reports it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec
import numpy as np

from hpcps.compression.rules import AUTO
from hpcps.compression.spec import CodecSpec
from hpcps.core.events import ONE_HOST, SHARED_MEMORY, PathEvent
from hpcps.core.units import KiB, MiB
from hpcps.exchange.planner import find_topology
from hpcps.policy.chunk_placement import chunk_bytes
from hpcps.policy.paths import choose_path
from hpcps.worker.client import WorkerClient
from hpcps.worker.exchange import NUM_FACTS, Batch, GroupExchange
from hpcps.worker.exchange_control import SegmentRule
from hpcps.worker.link_survey import PROBE_SENDERS

__all__ = [
    "choose_exchange",
    "choose_push_transport",
    "choose_shard_sums",
    "keep_reductions",
    "spans_hosts",
    "survey_links",
]

logger = logging.getLogger(__name__)

_KEPT = "as before the checkpoint, which keeps the rounding"
_NUM_TRIALS = 2
"""Timed runs of each path, of which the best counts."""
_TRIAL_S = 0.1
_LEAST_TRIAL_BYTES, _MOST_TRIAL_BYTES = 256 * KiB, 32 * MiB
"""A reduction is tried on the model's size, up to what the slowest link carries in that time within these bounds."""


def choose_exchange(client: WorkerClient, model_bytes: int, *, on_gpu: bool = False) -> list[PathEvent]:
    """For an optimizer on the workers: MPI's collectives or two hops, and how the first hop reaches servers."""
    roles, memory_of = client.roles, client.channel.transport.memory_of
    transport, why_transport = _given_transport(client)
    topology = find_topology(roles.workers, roles.servers, memory_of)
    if not topology.servers and (not transport or (transport == "rma" and len(topology.nodes) > 1)):
        transport, why_transport = "p2p", "no server sums gradients, so nothing is pushed into a window"
    reduction, why_reduction = _given_reduction(client, "workers")
    may_use_nccl = len(topology.nodes) < len(roles.workers) and client.config.comm.sums == "auto"
    if not reduction and may_use_nccl and client.gather([on_gpu], "the other workers to say where they train").any():
        reduction, why_reduction = "servers", "the GPUs of a host may sum by NCCL first, which no trial would show"
    ways = [] if reduction == "mpi" else [transport] if transport else ["rma", "p2p"]
    ways += [] if reduction == "servers" else ["mpi"]
    rates, blocked_frac = _time_exchanges(client, _trial_bytes(client, model_bytes), ways) if ways[1:] else ({}, 0.0)
    events = []
    if reduction != "mpi":
        compared = {} if transport else {name: rates[name] for name in ("rma", "p2p")}
        if compared:
            transport, why_transport = choose_path(compared, blocked_frac=blocked_frac)
        events.append(PathEvent(what="transport", chosen=transport, bytes_per_s=compared, reason=why_transport))
    elif client.config.comm.mode != "auto":
        events.append(PathEvent(what="transport", chosen="none", reason="with comm.reduce=mpi nothing is pushed"))
    compared = {} if reduction else {"mpi": rates["mpi"], "servers": rates[transport]}
    if compared:
        reduction, why_reduction = choose_path(compared)
    events.append(PathEvent(what="reduction", chosen=reduction, bytes_per_s=compared, reason=why_reduction))
    if reduction == "mpi" and _is_compressed(client) and client.rank == roles.workers[0]:
        logger.warning(
            "gradients travel uncompressed while the workers run the optimizer, as MPI sums no payloads;"
            " comm.reduce=auto would compress them"
        )
    client.reductions["workers"], client.is_exchange_one_sided = reduction, transport == "rma"
    return [_report(client, event, "workers") for event in events]


def choose_push_transport(client: WorkerClient) -> PathEvent:
    """For an optimizer on the servers: let pushes go one-sided or as messages."""
    (chosen, reason), rates = _given_transport(client), dict[str, float]()
    if not chosen:
        memory_of, workers = client.channel.transport.memory_of, client.roles.workers
        far = {rank: [each for each in workers if memory_of(each) != memory_of(rank)] for rank in client.roles.servers}
        server = max(far, key=lambda each: len(far[each]))
        rates, blocked_frac = _time_pushes(client, server, far[server][:PROBE_SENDERS])
        chosen, reason = choose_path(rates, blocked_frac=blocked_frac)
        if chosen == "rma":
            client.channel.put_to([server for server, senders in far.items() if client.rank in senders])
    return _report(client, PathEvent(what="transport", chosen=chosen, bytes_per_s=rates, reason=reason), "servers")


def choose_shard_sums(client: WorkerClient, model_bytes: int, *, everybody: bool) -> PathEvent:
    """For an optimizer on the servers: let groups sum by MPI's collectives or round a ring.

    Args:
        client: this worker's end.
        model_bytes: of the gradient.
        everybody: all members want the sums, not only who pushes them.
    """
    (chosen, reason), rates = _given_reduction(client, "servers"), dict[str, float]()
    if not chosen:
        rates = _time_shard_sums(client, _trial_bytes(client, model_bytes), everybody=everybody)
        chosen, reason = choose_path(rates)
    if reason != ONE_HOST:  # later groups may span hosts
        client.reductions["servers"] = chosen
    return _report(client, PathEvent(what="reduction", chosen=chosen, bytes_per_s=rates, reason=reason), "servers")


def keep_reductions(client: WorkerClient, saved: Mapping[str, str]) -> None:
    """Sum as the resumed run did, as the order of a sum decides its rounding; before the first gradient."""
    for place, chosen in saved.items() if client.config.comm.reduce == "auto" else ():
        if chosen == "mpi" and _why_not_mpi(client, place):
            continue
        client.kept_reductions.add(place)
        before, client.reductions[place] = client.reductions.get(place), chosen
        if chosen != before:
            _report(client, PathEvent(what="reduction", chosen=chosen, reason=_KEPT), place)


def spans_hosts(client: WorkerClient) -> bool:
    """True if some group sums over a real network; asks nobody."""
    channel, groups = client.channel, client.grouping.groups
    is_real = channel.slowest_link_bytes_per_s > 0 and not channel.transport.stated_bytes_per_s()
    return is_real and any(len(set(map(channel.transport.memory_of, each.workers))) > 1 for each in groups)


def survey_links(client: WorkerClient) -> None:
    """Let the coordinator know the network, by which it forms groups."""
    roles, memory_of = client.roles, client.channel.transport.memory_of
    topology = find_topology(roles.workers, roles.servers, memory_of, is_for_sums=False)
    if len(topology.hosts) > 1 and len(roles.workers) > 1:
        if client.rank == client.roles.workers[0]:
            client.links.rates(topology)
        client.meet("the first worker to measure the links")


def _report(client: WorkerClient, event: PathEvent, place: str) -> PathEvent:
    event = msgspec.structs.replace(event, optimizer_on=place)
    client.report(event)
    return event


def _given_transport(client: WorkerClient) -> tuple[str, str]:
    """The transport and its reason where no trial decides; else empty."""
    channel, mode = client.channel, client.config.comm.mode
    if mode != "auto":
        return mode, f"comm.mode={mode}"
    if len(set(map(channel.transport.memory_of, (*client.roles.workers, *client.roles.servers)))) == 1:
        return SHARED_MEMORY, "all ranks share one host"
    if client.config.emulate.link_bytes_per_s:
        return "p2p", "the links are emulated, so a trial would show nothing"
    return ("p2p", channel.why_no_windows) if channel.why_no_windows else ("", "")


def _given_reduction(client: WorkerClient, place: str) -> tuple[str, str]:
    """Likewise the reduction, given where the optimizer runs."""
    forced = client.config.comm.reduce
    if forced != "auto":
        return forced, f"comm.reduce={forced}"
    if obstacle := _why_not_mpi(client, place):
        return "servers", obstacle
    if place in client.kept_reductions:
        return client.reductions[place], _KEPT
    return ("", "") if spans_hosts(client) else ("servers", ONE_HOST)


def _trial_bytes(client: WorkerClient, model_bytes: int) -> int:
    most = max(_LEAST_TRIAL_BYTES, min(_MOST_TRIAL_BYTES, client.channel.slowest_link_bytes_per_s * _TRIAL_S))
    return int(min(max(4, model_bytes), most)) // 4 * 4


def _is_compressed(client: WorkerClient) -> bool:
    rules = client.config.compression.parsed_rules()
    return any(codec == AUTO or not CodecSpec.parse(codec).lossless for _, codec in rules)


def _why_not_mpi(client: WorkerClient, place: str) -> str:
    reasons = {
        "MPI cannot sum compressed gradients": place == "workers" and _is_compressed(client),
        "--survive cannot leave a large collective that a dead rank is part of": client.config.survive,
        "emulated links do not slow MPI's collectives": client.config.emulate.link_bytes_per_s > 0,
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _time_pushes(client: WorkerClient, server: int, senders: list[int]) -> tuple[dict[str, float], float]:
    """Rates at which a server receives by each transport, and for which part of the time Flush blocked a sender."""
    rates, put_s, before_s = {"rma": 0.0, "p2p": 0.0}, 0.0, client.channel.flush_s
    piece_bytes = chunk_bytes(client.channel.slowest_link_bytes_per_s)
    client.meet("the other workers to start")
    for name in [*rates] * _NUM_TRIALS if client.rank == client.roles.workers[0] else ():
        began_s = time.monotonic()
        rates[name] = max(rates[name], client.links.receive_rate(server, senders, piece_bytes, one_sided=name == "rma"))
        put_s += (time.monotonic() - began_s) * (name == "rma")
    client.meet("the trial of one-sided pushes")
    row = [*rates.values(), put_s, client.channel.flush_s - before_s]
    one_sided, two_sided, put_s, flush_s = client.gather(row, "the trial of one-sided pushes").max(axis=0).tolist()
    return {"rma": one_sided, "p2p": two_sided}, flush_s / put_s


def _time_exchanges(client: WorkerClient, num_bytes: int, ways: Sequence[str]) -> tuple[dict[str, float], float]:
    """Gradient bytes a second by ``mpi``, or in two hops by a transport; and as above for Flush."""
    exchange, rates, blocked_frac = GroupExchange(client, is_trial=True), {}, 0.0
    exchange.segment(0, SegmentRule(numel=num_bytes // 4, dtype="float32", codec="none"))

    def run(num_chunks: int) -> None:
        exchange.submit(Batch(stop=num_chunks))
        client.control.wait("the trial of a reduction", handles=[each for each in (exchange.handle,) if each])
        exchange.end_round(np.zeros((1, NUM_FACTS)))

    for way in ways:
        client.reductions["workers"], client.is_exchange_one_sided = "mpi" if way == "mpi" else "servers", way == "rma"
        plan = exchange.replan(lambda _, begin, __: begin)
        began_s, before_s = time.monotonic(), client.channel.flush_s
        rates[way] = num_bytes / _best_s(client, partial(run, len(plan.chunks)))
        blocked_frac = max(blocked_frac, (client.channel.flush_s - before_s) / (time.monotonic() - began_s))
    client.compression.volume()  # the trial is no part of the first step
    return rates, float(client.gather([blocked_frac], "the trial of a reduction").max())


def _time_shard_sums(client: WorkerClient, num_bytes: int, *, everybody: bool) -> dict[str, float]:
    """Likewise for an optimizer on the servers, by all groups at once, in buckets of the size of its shards."""
    workers, whole = client.group.workers, client.allocate(num_bytes).view(np.float32)
    shard_bytes = max((shard.num_bytes for shard in client.route.shards), default=0) if client.registered else 0
    buckets = np.array_split(whole, min(whole.size, max(len(workers), num_bytes // (shard_bytes or num_bytes))))

    def run(by_mpi: bool) -> None:
        handles = [
            client.channel.sum(bucket, workers[key % len(workers)], everybody=everybody, by_mpi=by_mpi)
            for key, bucket in enumerate(buckets)
        ]
        client.control.wait("the trial of a reduction", handles=handles)

    return {name: whole.nbytes / _best_s(client, partial(run, name == "mpi")) for name in ("mpi", "servers")}


def _best_s(client: WorkerClient, run: Callable[[], None]) -> float:
    """Seconds until the last worker is through; the first run opens connections and touches memory."""
    times_s = []
    for _ in range(1 + _NUM_TRIALS):
        client.meet("the other workers to try a reduction")
        began_s = time.monotonic()
        run()
        times_s.append(time.monotonic() - began_s)
    return float(client.gather(times_s[1:], "the trial of a reduction").max(axis=0).min())
