"""Start-up trials of the paths that gradients can take: the transport of pushes, and the reduction of a group.

Each trial runs the code that training would. Every function is collective over the workers and gives all the same
result; the first worker reports it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np

from hpcps.events import PathEvent
from hpcps.exchange.planner import find_topology
from hpcps.plan import CodecSpec
from hpcps.policy.chunk_placement import chunk_bytes
from hpcps.policy.codec_rules import AUTO
from hpcps.policy.paths import choose_path
from hpcps.units import MiB
from hpcps.worker.client import WorkerClient
from hpcps.worker.exchange import NUM_FACTS, Batch, GroupExchange
from hpcps.worker.exchange_control import SegmentRule
from hpcps.worker.link_survey import PROBE_SENDERS

__all__ = ["choose_reduction", "choose_transport", "keep_reductions", "survey_links"]

logger = logging.getLogger(__name__)

_NUM_TRIALS = 2
"""Timed runs of each path, of which the best counts."""
_TRIAL_S = 0.1
_LEAST_TRIAL_BYTES, _MOST_TRIAL_BYTES = MiB, 32 * MiB
"""A reduction is tried on the model's size, up to what the slowest link carries in that time within these bounds."""


def choose_transport(client: WorkerClient) -> PathEvent:
    """Let pushes go one-sided or as messages."""
    channel, mode, workers = client.channel, client.config.comm.mode, client.roles.workers
    memory_of, rates = channel.transport.memory_of, dict[str, float]()
    far = {server: [each for each in workers if memory_of(each) != memory_of(server)] for server in channel.servers}
    if mode != "auto":
        chosen, reason = mode, f"comm.mode={mode}"
    elif not any(far.values()):
        chosen, reason = "shared memory", "all ranks share one host"
    elif channel.why_no_windows:
        chosen, reason = "p2p", channel.why_no_windows
    else:
        server = max(far, key=lambda each: len(far[each]))
        rates, blocked_frac = _time_pushes(client, server, far[server][:PROBE_SENDERS])
        chosen, reason = choose_path(rates, blocked_frac=blocked_frac)
        if chosen == "rma":
            channel.put_to([server for server, senders in far.items() if client.rank in senders])
    return _report(client, PathEvent(what="transport", chosen=chosen, bytes_per_s=rates, reason=reason))


def choose_reduction(client: WorkerClient, place: str, model_bytes: int, *, everybody: bool = True) -> PathEvent:
    """Let groups sum by MPI's collectives or by the alternative.

    Args:
        client: this worker's end; its ``reductions`` get the choice.
        place: where the optimizer runs, ``workers`` or ``servers``; the alternatives are two hops, and the ring.
        model_bytes: of the gradient.
        everybody: all members want the sums, not only who pushes them.
    """
    forced, rates = client.config.comm.reduce, dict[str, float]()
    link = client.channel.slowest_link_bytes_per_s
    num_bytes = int(min(max(4, model_bytes), max(_LEAST_TRIAL_BYTES, min(_MOST_TRIAL_BYTES, link * _TRIAL_S))))
    if forced != "auto":
        chosen, reason = forced, f"comm.reduce={forced}"
    elif obstacle := _why_not_mpi(client, place):
        chosen, reason = "servers", obstacle
    elif not link or len(set(map(client.channel.transport.memory_of, client.roles.workers))) == 1:
        chosen, reason = "servers", "all workers share one host"
    elif len(client.grouping.groups) > 1:
        chosen, reason = "servers", "the groups were formed before there could be a trial"
    else:
        if place == "workers":
            rates = _time_exchanges(client, num_bytes // 4)
        else:
            rates = _time_shard_sums(client, num_bytes, everybody=everybody)
        chosen, reason = choose_path(rates)
    if chosen == "mpi" and place == "workers" and _is_compressed(client) and client.rank == client.roles.workers[0]:
        logger.warning("gradients travel uncompressed, as MPI sums no payloads; comm.reduce=auto would compress them")
    client.reductions[place] = chosen
    event = PathEvent(what="reduction", chosen=chosen, bytes_per_s=rates, reason=reason, optimizer_on=place)
    return _report(client, event)


def keep_reductions(client: WorkerClient, saved: Mapping[str, str]) -> None:
    """Sum as the resumed run did, as the order of a sum decides its rounding; before the first gradient."""
    for place, chosen in saved.items() if client.config.comm.reduce == "auto" else ():
        if chosen != client.reductions.get(place) and not (chosen == "mpi" and _why_not_mpi(client, place)):
            client.reductions[place] = chosen
            reason = "as before the checkpoint, which keeps the rounding"
            _report(client, PathEvent(what="reduction", chosen=chosen, reason=reason, optimizer_on=place))


def survey_links(client: WorkerClient) -> None:
    """Let the coordinator know the network, by which it forms groups."""
    topology = find_topology(client.roles.workers, client.roles.servers, client.channel.transport.memory_of)
    if len(topology.nodes) > 1:
        if client.rank == client.roles.workers[0]:
            client.links.rates(topology)
        client.meet("the first worker to measure the links")


def _report(client: WorkerClient, event: PathEvent) -> PathEvent:
    client.report(event)
    return event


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


def _time_exchanges(client: WorkerClient, numel: int) -> dict[str, float]:
    """Gradient bytes a second of both reductions for an optimizer on the workers."""
    exchange, rates = GroupExchange(client, is_trial=True), {}
    gradient = exchange.segment(0, SegmentRule(numel=numel, dtype="float32", codec="none"))

    def run(num_chunks: int) -> None:
        exchange.submit(Batch(stop=num_chunks))
        client.mail.wait("the trial of a reduction", tickets=[each for each in (exchange.ticket,) if each])
        exchange.end_round(np.zeros((1, NUM_FACTS)))

    for name in ("mpi", "servers"):
        client.reductions["workers"] = name
        plan = exchange.replan(lambda _, begin, __: begin)
        rates[name] = gradient.nbytes / _best_s(client, partial(run, len(plan.chunks)))
    client.compression.volume()  # the trial is no part of the first step
    return rates


def _time_shard_sums(client: WorkerClient, num_bytes: int, *, everybody: bool) -> dict[str, float]:
    """Likewise for an optimizer on the servers, in buckets of the size of its shards."""
    workers, whole = client.roles.workers, client.allocate(num_bytes // 4 * 4).view(np.float32)
    shard_bytes = max((shard.num_bytes for shard in client.route.shards), default=num_bytes)
    buckets = np.array_split(whole, min(whole.size, max(len(workers), num_bytes // shard_bytes)))

    def run(by_mpi: bool) -> None:
        tickets = [
            client.channel.sum(bucket, workers[key % len(workers)], everybody=everybody, by_mpi=by_mpi)
            for key, bucket in enumerate(buckets)
        ]
        client.mail.wait("the trial of a reduction", tickets=tickets)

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
