"""Reductions, copies and broadcasts of the MPI channel between real ranks."""

from __future__ import annotations

import numpy as np
import pytest
from channel_cases import HOSTS, MODES
from mpi_ranks import Ranks, all_done

from hpcps.comm.channel import Channel, RequestHandle
from hpcps.transport.chunking import pieces


def reduce(channel: Channel, buffer: np.ndarray, root: int | None) -> RequestHandle:
    """Sum over the group's sub-communicator, as the exchange does with a chunk."""
    handle = RequestHandle()
    channel.transport.call(lambda: channel.transport.reduce(buffer, lambda: channel.finish(handle), root=root))
    return handle


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("all_members", [False, True])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@MODES
@HOSTS
def test_sums_reach_their_root_or_all_members(
    ranks: Ranks, mode: str, hosts: int, dtype: str, all_members: bool
) -> None:
    workers = ranks.roles(1).workers
    sizes = [1, 2, 1_000, 3, 300_000, 20_000, 7] * 3

    def body(channel: Channel) -> None:
        if ranks.rank == 0:
            return
        for turn in range(3):
            buffers = []
            for number, size in enumerate(sizes):
                shared = channel.allocate(size * np.dtype(dtype).itemsize).view(dtype)
                buffers.append(shared if number % 2 else np.empty(size, dtype))
                buffers[-1][:] = ranks.rank * 100 + number + turn
            roots = [workers[number % len(workers)] for number in range(len(sizes))]
            handles = [
                reduce(channel, buffer, None if all_members else root)
                for buffer, root in zip(buffers, roots, strict=True)
            ]
            all_done(channel, handles, "the sums")
            for number, (buffer, root) in enumerate(zip(buffers, roots, strict=True)):
                if all_members or root == ranks.rank:
                    assert (buffer == sum(worker * 100 + number + turn for worker in workers)).all()
                buffer[:] = -1.0  # it is this member's again: nobody may read it any more

    ranks.play(mode, 1, body, hosts=hosts)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_group_and_global_reductions_run_concurrently(
    ranks: Ranks, dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "__defaults__", (4_000,))
    workers = ranks.roles(1).workers
    sizes = [1, 0, 1_000, 3, 30_001]

    def body(channel: Channel) -> None:
        if ranks.rank == 0:
            return
        for _ in range(3):
            buffers = [np.full(size, ranks.rank + number, dtype) for number, size in enumerate(sizes * 2)]
            handles = [channel.allreduce(buffer, everyone=number % 2 == 1) for number, buffer in enumerate(buffers)]
            all_done(channel, handles, "reductions")
            for number, buffer in enumerate(buffers):
                assert buffer.dtype == dtype and (buffer == sum(worker + number for worker in workers)).all()

    ranks.play("auto", 1, body)


@pytest.mark.mpi(min_size=2)
def test_broadcast_from_each_worker_in_pieces(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "__defaults__", (1_000,))
    workers = ranks.roles(1).workers

    def body(channel: Channel) -> None:
        for root in workers if ranks.rank else ():
            for size in (1, 10, 10_000):
                buffer = np.arange(size, dtype=np.float64) + root if ranks.rank == root else np.full(size, -1.0)
                all_done(channel, [channel.broadcast(buffer, root)], "a broadcast")
                assert (buffer == np.arange(size) + root).all()

    ranks.play("auto", 1, body)


@pytest.mark.mpi(min_size=4)
@MODES
def test_regrouped_workers_reduce_in_their_groups(ranks: Ranks, mode: str) -> None:
    workers = ranks.roles(1).workers
    first, *others = workers
    groupings = [[[first], others], [[*others, first]], [[rank] for rank in workers], [others, [first]]]

    def body(channel: Channel) -> None:
        if ranks.rank == 0:
            return
        for groups in groupings:
            channel.regroup(groups)
            group = next(group for group in groups if ranks.rank in group)
            mine, everyone, large = (np.full(size, float(ranks.rank)) for size in (1_000, 1_000, 50_000))
            handles = [
                channel.allreduce(mine),
                channel.allreduce(everyone, everyone=True),
                reduce(channel, large, None),
            ]
            all_done(channel, handles, "reductions")
            assert (mine == sum(group)).all() and (large == sum(group)).all()
            assert (everyone == sum(workers)).all()

    ranks.play(mode, 1, body)
