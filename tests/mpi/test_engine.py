"""The progress engine gives the bits, residuals and byte counts of the exchange in Python, and works beside it."""

from __future__ import annotations

import numpy as np
import pytest
from mpi_ranks import Ranks

from hpcps import kernels
from hpcps.comm.channel import Channel, RequestHandle
from hpcps.exchange.endpoint import GetResiduals, Install, SetResiduals
from hpcps.exchange.member import Batch, NodeMemory, Round
from hpcps.exchange.plan import Chunk, ExchangePlan, Segment, cut_segment
from hpcps.transport.base import NO_BYTES

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.skipif(not kernels.available(), reason="needs the extension")]

NUMEL = 50_001
PLANS = [
    ("int8", "int8", False),
    ("none", "none", False),  # it sends the residuals of the plan before
    ("topk:0.1", "fp16", False),
    ("none", "onebit", False),
    ("bf16", "none", True),
    ("none", "none", True),
]
"""The push codec, the response codec, and whether the plan is sharded."""


def plan_of(workers, push, response, is_sharded):
    """More chunks than an aggregator reads ahead, and room for only two of them in flight."""
    ranks = workers if is_sharded else (0, *workers)
    ranges = [(segment, *each) for segment in (1, 0) for each in cut_segment(NUMEL, 2048)]
    placed = [ranks[number % len(ranks)] for number in range(len(ranges))]
    return ExchangePlan(
        nodes=tuple((rank,) for rank in workers),
        segments=(
            Segment(numel=NUMEL, dtype="float32", push=(push,) * len(workers), response=response),
            Segment(numel=NUMEL, dtype="float64", push=("fp32",) * len(workers), response="none"),
        ),
        chunks=tuple(Chunk(*each, aggregator=rank, owner=rank) for each, rank in zip(ranges, placed, strict=True)),
        in_flight_bytes=dict.fromkeys((0, *workers), 16_000),
        is_sharded=is_sharded,
    )


class Worker:
    def __init__(self, channel: Channel, workers, *, is_host_only):
        self.channel = channel
        self.workers = workers
        self.is_host_only = is_host_only
        self.memory = [NodeMemory(gradients=[np.zeros(NUMEL, kind)], residual=np.zeros(NUMEL, kind)) for kind in "fd"]
        self.rng = np.random.default_rng(channel.rank)
        self.found = []

    def wait(self, handle):
        self.channel.wait(lambda: handle.done, "the exchange")

    def ask(self, rank, request, body=NO_BYTES):
        handle = RequestHandle()
        bodies = []
        self.channel.exchange.request(
            rank, request, body, lambda got: (bodies.append(got), self.channel.finish(handle))
        )
        self.wait(handle)
        return bodies[0]

    def install(self, plan):
        channel = self.channel
        self.wait(channel.allreduce(np.zeros(1)))
        for rank in (0, *self.workers) if channel.rank == self.workers[0] else ():
            residual = self.ask(rank, GetResiduals(0))
            self.found.append(residual.tobytes().strip(b"\0"))
            self.ask(rank, Install(plan))
            self.ask(rank, SetResiduals(0), NO_BYTES if plan.is_sharded else residual)
        self.wait(channel.allreduce(np.zeros(1)))
        channel.transport.call(lambda: channel.exchange.member.configure(plan, self.memory))
        self.wait(channel.allreduce(np.zeros(1)))

    def exchange(self, plan, *, overflows):
        for each in self.memory:
            each.gradients[0][:] = self.rng.standard_normal(NUMEL)
        self.memory[0].gradients[0][: 2 * overflows] = np.inf
        handle = RequestHandle()
        round_ = Round(finish=lambda: self.channel.finish(handle), is_host_only=self.is_host_only)
        for stop in (1, 17, len(plan.chunks)):
            self.channel.exchange.member.post(round_, Batch(stop=stop), is_first=stop == 1)
        self.wait(handle)
        arrays = [array.tobytes() for each in self.memory for array in (*each.gradients, each.residual)]
        self.found.append((arrays, round_.num_not_finite))


def run(ranks: Ranks, monkeypatch, *, has_engine, is_host_only=True):
    workers = ranks.roles(1).workers

    def body(channel):
        worker = Worker(channel, workers, is_host_only=is_host_only)
        for each in PLANS if ranks.rank else ():
            plan = plan_of(workers, *each)
            worker.install(plan)
            assert (channel.exchange.member.engine is not None) == has_engine
            for number in range(3):
                worker.exchange(plan, overflows=number == 1)
        return worker.found, channel.exchange.traffic

    with monkeypatch.context() as patch:
        if not has_engine:
            patch.setattr(kernels, "Engine", None)
        found, traffic = ranks.play("p2p", 1, body, hosts=1 + len(workers))
    return found, (traffic.sent_bytes, traffic.raw_bytes, traffic.received_bytes, traffic.summed_bytes)


def test_the_engine_gives_the_results_of_python(ranks: Ranks, monkeypatch) -> None:
    expected = run(ranks, monkeypatch, has_engine=False)
    variants = {
        "whole gradients": run(ranks, monkeypatch, has_engine=True),
        "chunk by chunk, as for a device": run(ranks, monkeypatch, has_engine=True, is_host_only=False),
        "on every second rank": run(ranks, monkeypatch, has_engine=ranks.rank % 2 == 0),
    }
    differing = ranks.gather([name for name, found in variants.items() if found != expected])
    assert not any(differing), differing
    assert all(expected[1])
