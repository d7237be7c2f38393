"""The two-hop exchange over MPI: streams, the probe of a link, and nodes of several ranks in shared memory."""

from __future__ import annotations

import numpy as np
import pytest
from mpi_ranks import Ranks

from hpcps.comm.channel import Channel
from hpcps.core.config import CommConfig, CompressionConfig, RunConfig
from hpcps.core.layout import Piece, Route, Shard
from hpcps.exchange.member import Batch
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.client import WorkerClient
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.exchange_control import SegmentRule

NUMEL, NUM_ROUNDS = 300_001, 4


def gradient_of(rank: int, number: int) -> np.ndarray:
    return np.random.default_rng([rank, number]).standard_normal(NUMEL, np.float32)


@pytest.mark.slow
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("codec", ["none", "int8", "topk:0.1"])
@pytest.mark.parametrize(("mode", "hosts"), [("auto", 0), ("auto", 2), ("auto", 4), ("messages", 0), ("rma", 4)])
def test_sums_and_residuals_add_up_to_the_gradients(ranks: Ranks, mode: str, hosts: int, codec: str) -> None:
    """With a new plan in the middle, which moves the residuals."""
    roles = ranks.roles(1)

    def body(channel: Channel) -> tuple[np.ndarray, np.ndarray] | None:
        if ranks.rank == 0:
            return None  # its progress thread sums until all have closed
        config = RunConfig(comm=CommConfig(mode=mode), compression=CompressionConfig(rules=(f"*={codec}",)))
        client = WorkerClient(channel, config, roles=roles, events=EventLog(None, rank=ranks.rank))
        pieces = (Piece(tensor=0, start=0, stop=NUMEL, offset=0),)
        shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=NUMEL, pieces=pieces)
        client._route = Route(epoch=0, num_servers=1, shards=(shard,))
        exchange = GroupExchange(client)
        gradient = exchange.segment(0, SegmentRule(numel=NUMEL, dtype="float32", codec=codec))
        total = np.zeros(NUMEL)
        for number in range(NUM_ROUNDS):
            if number % 2 == 0:
                plan = exchange.replan(lambda _, begin, end, sign=number - 1: sign * begin)
            gradient[:] = gradient_of(ranks.rank, number)
            for stop in sorted({1, (1 + len(plan.chunks)) // 2, len(plan.chunks)}):
                exchange.submit(Batch(stop=stop))
            client.control.wait("the sum", handles=[exchange.handle])
            exchange.end_round(np.zeros((len(roles.workers), 3)))
            total += gradient
        residuals = (exchange.own_residual(0), exchange.response_residual(0))
        return total, sum((each for each in residuals if each is not None), np.zeros(NUMEL))

    found = ranks.gather(ranks.play(mode, 1, body, hosts=hosts))[1:]
    expected = sum(gradient_of(rank, number).astype(float) for rank in roles.workers for number in range(NUM_ROUNDS))
    left_out = sum(residual for _, residual in found)
    assert all(np.array_equal(total, found[0][0]) for total, _ in found)
    assert left_out.any() == (codec != "none")
    np.testing.assert_allclose(found[0][0] + left_out, expected, rtol=0, atol=2e-5)
