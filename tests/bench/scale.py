"""What the first server spends on coordination as the workers grow, and how many messages a rank handles in a step.

The coordinator, its policies, the wire format, the event file and the progress line are the real ones; the workers are
numbers (simulated_job.py). They have speeds 3:2:1:1 with 2 % noise, four to a host, and steps of about 0.5 s.
A run has 128 steps, that of 1,024 workers 512, warm-up included. At step 80 every 50th worker becomes half as fast.
Each run is a process.

    figure                   what it is
    scale_step_MODE          milliseconds per step at 1,024 workers, the mean of the run
    scale_pause_MODE         the same for the longest step
    scale_time_MODE_N        time at N workers over that at a tenth of them
    scale_memory_MODE_N      the same for the growth of the process, the simulated workers included
    scale_messages_MODE      messages of the busiest worker at the largest size over those at a tenth of it

Control messages are counted in the last steps of the run. Gradient messages are counted in the real exchange plan,
shard route and rings, for a model of 128 MiB, links of 25 Gb/s and two servers.

These also grow with the job and are not simulated: each step's summary allreduce, the exchange plan and start-up
records that every rank receives, the sums within one of several groups, the plans with ``cost=``, and the
search for racks.

    python tests/bench/scale.py [--workers 100,1000,1024,10000] [--modes sync,hybrid,async] [--runs N] [--store]
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import resource
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from runs import Figure
from simulated_job import LINK_BYTES_PER_S, MODEL_BYTES, NUM_SERVERS, SimulatedJob
from storing import Store, add_store_option

from hpcps.core.config import RunConfig
from hpcps.core.host_memory import frozen_heap
from hpcps.exchange.plan import Segment
from hpcps.exchange.planner import Topology, find_topology, make_plan
from hpcps.exchange.ring import Ring
from hpcps.policy.chunk_placement import HostRates
from hpcps.telemetry.event_log import EventLog

SPEEDS = (3.0, 2.0, 1.0, 1.0)
NUM_STEPS, CHANGE_STEP, COUNTED_STEPS = 128, 80, 32
BAR_WORKERS, BAR_STEPS = 1024, 512


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """Times and memory of a run; messages per step, sent and received, of the busiest worker and server."""

    step_s: float
    pause_s: float
    grown_bytes: int
    num_groups: int
    worker_control: float
    server_control: float
    worker_data: int
    server_data: int


def exchange_messages(topology: Topology) -> Counter[int]:
    """By rank, the chunks of one group's sum."""
    segment = Segment(numel=MODEL_BYTES // 4, dtype="float32", push=("none",) * len(topology.nodes), response="none")
    rates = [HostRates(link_bytes_per_s=LINK_BYTES_PER_S)] * len(topology.hosts)
    plan, _ = make_plan(topology, rates, [segment], ready_at=lambda _, begin, __: begin)
    counts = Counter[int]()
    for number, chunk in enumerate(plan.chunks):
        firsts = zip(chunk.relays or [chunk.aggregator], plan.racks or [range(len(plan.nodes))], strict=True)
        hops = [(plan.delegate(node, number), first) for first, nodes in firsts for node in nodes]
        for hop in (*hops, *((relay, chunk.aggregator) for relay in chunk.relays)):
            counts.update(2 * hop if hop[0] != hop[1] else ())
    return counts


def shard_messages(job: SimulatedJob) -> Counter[int]:
    """By rank, the groups' sums, pushes and responses of a step when the servers run the optimizer."""
    counts, host_of = Counter[int](), {rank: str(host) for host, ranks in enumerate(job.hosts) for rank in ranks}
    for group in job.service.state.grouping.groups:
        if len(group.workers) > 1:
            counts += exchange_messages(find_topology(group.workers, (), lambda rank: int(host_of[rank])))
        ring = Ring(group.workers, host_of)
        for shard in job.route.shards:
            owner = group.workers[shard.key % len(group.workers)]
            counts.update(2 * (owner, shard.server))
            for rank in group.workers[: len(job.route.shards)]:  # the owners, which are the busiest
                counts[rank] += len(ring.next_ranks(rank, owner)) + (rank != owner)
    return counts


def run(mode: str, num_workers: int) -> Result:
    num_steps = BAR_STEPS if num_workers == BAR_WORKERS else NUM_STEPS
    before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    config = RunConfig(sync_mode=mode, heterogeneous=True, server_num=NUM_SERVERS)
    with tempfile.TemporaryDirectory() as folder, frozen_heap(num_workers=num_workers):  # as on a server
        speeds = [SPEEDS[len(SPEEDS) * index // num_workers] for index in range(num_workers)]
        job = SimulatedJob(config, speeds, events=EventLog(Path(folder), rank=0))
        ends_s = [0.0, job.busy_s]
        for step in range(num_steps):
            for worker in list(job.workers.values())[::50] if step == CHANGE_STEP else ():
                worker.speed /= 2
            if step == num_steps - COUNTED_STEPS:
                job.num_messages.clear()
            job.step()
            ends_s.append(job.busy_s)
    grown_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib
    num_groups = len(job.service.state.grouping.groups)
    whole = Topology(nodes=job.hosts[:-NUM_SERVERS], servers=job.hosts[-NUM_SERVERS:])
    data = exchange_messages(whole) if num_groups == 1 else shard_messages(job)
    return Result(
        step_s=job.busy_s / num_steps,
        pause_s=max(after - before for before, after in itertools.pairwise(ends_s)),
        grown_bytes=1024 * grown_kib,
        num_groups=num_groups,
        worker_control=max(job.num_messages[rank] for rank in job.workers) / COUNTED_STEPS,
        server_control=job.num_messages[0] / COUNTED_STEPS,
        worker_data=max(data[rank] for rank in job.workers),
        server_data=max(data[rank] for rank in job.roles.servers),
    )


def figures_of(mode: str, results: Mapping[int, Result]) -> Iterator[Figure]:
    if BAR_WORKERS in results:
        yield Figure(name=f"scale_step_{mode}", value=1e3 * results[BAR_WORKERS].step_s, bar=30, at_most=True)
        yield Figure(name=f"scale_pause_{mode}", value=1e3 * results[BAR_WORKERS].pause_s, bar=150, at_most=True)
    for size, large in results.items():
        if size % 10 == 0 and (small := results.get(size // 10)):
            yield Figure(name=f"scale_time_{mode}_{size}", value=large.step_s / small.step_s, bar=15, at_most=True)
            grown = large.grown_bytes / small.grown_bytes
            yield Figure(name=f"scale_memory_{mode}_{size}", value=grown, bar=15, at_most=True)
            if size == max(results):
                more = (large.worker_control + large.worker_data) / (small.worker_control + small.worker_data)
                yield Figure(name=f"scale_messages_{mode}", value=more, bar=1.5, at_most=True)


def main() -> None:
    parser = argparse.ArgumentParser(description="The coordinator's cost for many workers.")
    parser.add_argument("--workers", default="100,1000,1024,10000")
    parser.add_argument("--modes", default="sync,hybrid,async")
    parser.add_argument("--runs", type=int, default=1, help="repetitions of each mode and size")
    add_store_option(parser)
    args = parser.parse_args()
    store = Store("scale", is_on=args.store)
    print(f"{'':46}{'control messages':>20}{'gradient messages':>20}")
    print(f"mode     workers  groups  ms/step  longest  MB{'worker':>10}{'server':>10}{'worker':>10}{'server':>10}")
    figures = []
    for number, mode in itertools.product(range(args.runs), args.modes.split(",")):
        results = {}
        for size in map(int, args.workers.split(",")):
            with multiprocessing.get_context("fork").Pool(1) as pool:
                found = results[size] = pool.apply(run, (mode, size))
            store.add(str(size), [(number, {mode: asdict(found)})])
            cost = f"{1e3 * found.step_s:9.1f}{1e3 * found.pause_s:9.0f}{found.grown_bytes / 1e6:4.0f}"
            counts = (
                f"{found.worker_control:10.2f}{found.server_control:10.0f}{found.worker_data:10}{found.server_data:10}"
            )
            print(f"{mode:<8}{size:8}{found.num_groups:8}{cost}{counts}", flush=True)
        figures += figures_of(mode, results)
    print("", *(figure.line() for figure in figures), sep="\n")


if __name__ == "__main__":
    main()
