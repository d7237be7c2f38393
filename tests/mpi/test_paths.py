"""One-sided pushes and MPI's collectives: the bytes that MPI is given, the slots' rules, and how a path is chosen."""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from mpi4py import MPI
from mpi_ranks import Inbox, Ranks, all_done, free_world

import hpcps
import hpcps.torch as ht
from hpcps.comm.channel import Channel, Control, Push
from hpcps.comm.start import open_channel
from hpcps.core.cluster import HostLink
from hpcps.core.config import CommConfig, RunConfig
from hpcps.errors import ChannelError
from hpcps.policy.chunk_placement import HostRates
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.reader import read_run
from hpcps.transport import windows
from hpcps.transport.collectives import Collectives
from hpcps.transport.streams import Streams
from hpcps.transport.world import open_world
from hpcps.worker.client import WorkerClient
from hpcps.worker.link_survey import LinkSurvey
from hpcps.worker.paths import ExchangeUse, choose_push_path, choose_reduction

NUMEL, NUM_STEPS, BATCH = 30_000, 8, 12


class Spy:
    """An MPI window or communicator that counts the bytes of its transfers, and notes its other calls by target."""

    def __init__(self, real: Any, calls: Counter[str]) -> None:
        self._real, self._calls = real, calls

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._real, name)
        if not callable(found):
            return found

        def call(*arguments: Any, **options: Any) -> Any:
            if name in ("Rput", "Iallreduce", "Ireduce"):
                self._calls[name] += next(each for each in arguments if isinstance(each, list))[0].nbytes
            else:
                self._calls[f"{name}{list(arguments[:1])}"] += 1
            return found(*arguments, **options)

        return call


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Of this rank's windows, and of its group's communicator for buckets."""
    counted, allocate, join = Counter[str](), windows._allocate, Collectives.join

    def join_spied(self: Collectives, *arguments: Any) -> None:
        join(self, *arguments)
        self._comm = Spy(self._comm, counted)

    monkeypatch.setattr(windows, "_allocate", lambda *arguments: Spy(allocate(*arguments), counted))
    monkeypatch.setattr(Collectives, "join", join_spied)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    return counted


def train(folder: Path, *, owned: bool = False, epochs: int = 1, **settings: Any) -> np.ndarray | None:
    """A loss whose gradient is the batch's mean; None on a server."""
    data = torch.randn(NUM_STEPS * BATCH, NUMEL, generator=torch.Generator().manual_seed(0))
    try:
        with hpcps.init(log={"dir": str(folder / "run"), "progress_s": 1000.0}, **settings) as job:
            model = torch.nn.ParameterList([torch.zeros(NUMEL)])
            sgd = torch.optim.SGD(model.parameters(), lr=1.0)
            optimizer = ht.DistributedOptimizer(sgd, model, job, **({"gradients": "owned"} if owned else {}))
            loader = ht.DistributedLoader(data, BATCH, job)
            for _ in job.epochs(epochs):
                for batch in loader:
                    optimizer.zero_grad()
                    (batch @ model[0]).mean().backward()
                    optimizer.step()
            return model[0].detach().numpy() + epochs * data.sum(0).numpy() / BATCH
    except SystemExit as left:
        assert left.code == 0
        return None


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize(
    ("settings", "num_groups", "collective"),
    [
        ({"optimizer_on": "servers"}, 1, "Iallreduce"),
        ({"owned": True}, 1, "Ireduce"),
        ({"sync_mode": "hybrid", "sync_group_size": 3, "optimizer_on": "servers"}, 1, "Iallreduce"),
        ({"sync_mode": "async", "staleness": {"decay": "none"}}, 3, ""),
    ],
    ids=["sync", "owned", "hybrid", "async"],
)
def test_groups_reduce_on_their_sub_communicator_and_push_by_put(
    ranks: Ranks, tmp_path: Path, calls: Counter[str], settings: dict[str, Any], num_groups: int, collective: str
) -> None:
    error = train(tmp_path, server_num=ranks.size - 3, comm={"mode": "rma", "reduce": "mpi"}, **settings)
    servers, everyone = range(ranks.size - 3), ranks.gather((error, calls))
    workers = [each for error, each in everyone if error is not None]
    assert all(np.abs(error).max() < 1e-5 for error, _ in everyone if error is not None)
    assert sum(each["Rput"] for each in workers) == num_groups * NUM_STEPS * 4 * NUMEL
    for each in workers:
        reduced = {name: each[name] for name in ("Iallreduce", "Ireduce") if each[name]}
        assert reduced == ({collective: NUM_STEPS * 4 * NUMEL} if collective else {})
    names = {name for _, each in everyone for name in each}
    assert {name for name in names if name.startswith("Flush")} <= {f"Flush[{server}]" for server in servers}
    assert not any("get" in name.lower() or "accumulate" in name.lower() for name in names)


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("reduce", ["mpi", "servers"])
def test_workers_that_run_the_optimizer_use_the_collective_or_two_hops_and_put_nothing(
    ranks: Ranks, tmp_path: Path, calls: Counter[str], reduce: str
) -> None:
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    error = train(folder, comm={"mode": "rma", "reduce": reduce})
    everyone = ranks.gather((error, calls))[1:]
    for error, each in everyone:
        assert np.abs(error).max() < 1e-5
        assert each["Iallreduce"] == (reduce == "mpi") * NUM_STEPS * 4 * NUMEL
        assert not each["Rput"], "a Flush per chunk would block the progress thread"


@pytest.mark.slow
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("place", ["workers", "servers"])
@pytest.mark.parametrize("reduce", ["mpi", "servers"])
def test_a_resumed_run_keeps_its_reduction(
    ranks: Ranks, tmp_path: Path, calls: Counter[str], place: str, reduce: str
) -> None:
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    settings = {"optimizer_on": place, "checkpoint": {"dir": str(folder / "saved"), "every": "1h"}}
    train(folder, comm={"mode": "rma", "reduce": reduce}, **settings)
    error = train(folder, epochs=2, comm={"mode": "rma"}, **settings)
    errors, run = ranks.gather(error)[1:], read_run(folder / "run")
    assert all(np.abs(error).max() < 1e-5 for error in errors)
    assert [each.chosen for each in run.paths if each.what == "reduction"][-1] == reduce
    assert all(plan.is_collective == (reduce == "mpi") for plan in run.exchanges)


@pytest.mark.mpi(min_size=2)
def test_a_worker_that_is_ahead_overwrites_no_slot(
    ranks: Ranks, calls: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server begins to copy out only after every worker has queued more than its slots hold."""
    slot_bytes, transfer, held = 1 << 16, Streams.transfer, []
    workers, sizes = ranks.roles(1).workers, [1, 3 * windows.NUM_SLOTS * slot_bytes + 1]
    monkeypatch.setattr(windows, "_MAX_SLOT_BYTES", slot_bytes)
    if ranks.rank == 0:
        monkeypatch.setattr(Streams, "transfer", lambda *args, **how: held.append(partial(transfer, *args, **how)))

    def payload(worker: int, number: int) -> np.ndarray:
        return np.random.default_rng([worker, number]).integers(0, 256, sizes[number], np.uint8)

    def body(channel: Channel) -> None:
        inbox = Inbox(channel)
        if ranks.rank:
            handles = [channel.push(0, bytes([number]), payload(ranks.rank, number)) for number in range(len(sizes))]
            channel.send(0, b"queued")
            inbox.take(Control, "the server")
            assert 0 < calls["Rput"] <= windows.NUM_SLOTS * slot_bytes and not handles[-1].done
            channel.send(0, b"checked")
            all_done(channel, handles, "the server to read")
            return
        for _ in range(2 * len(workers)):
            if (control := inbox.take(Control, "the workers to fill their slots")).data == b"queued":
                channel.send(control.source, b"")
        for start in held:
            channel.transport.call(start)
        for _ in range(len(sizes) * len(workers)):
            push = inbox.take(Push, "a payload")
            assert np.array_equal(push.body, payload(push.source, push.head[0]))
            push.release()

    ranks.play("rma", 1, body)


def choose(ranks: Ranks, channel: Channel, *, interface: str = "", period: int = 0) -> list[Any]:
    """The events of a worker's choices: the reduction, then the transport."""
    if ranks.rank == 0:
        return []
    events: list[Any] = []
    channel.links = (HostLink(host="", way="messages", interface=interface, bytes_per_s=1e9),)
    client = WorkerClient(channel, RunConfig(), roles=ranks.roles(1), events=EventLog(None, rank=ranks.rank))
    client.grouping = dataclasses.replace(client.grouping, period=period)
    client.report = events.append
    choose_reduction(client, ExchangeUse(), is_lossy=False)
    choose_push_path(client)
    return events


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize(("slow_factor", "reduction"), [(1, "mpi"), (4, "servers")])
@pytest.mark.parametrize(("interface", "period", "transport"), [("", 0, "rma"), ("eth0", 4, "rma"), ("eth0", 0, "p2p")])
def test_all_workers_choose_the_path_that_the_links_suggest(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch, slow_factor, reduction, interface, period, transport
) -> None:
    def rates(_: LinkSurvey, topology: Any, **options: Any) -> list[HostRates]:
        """The first worker's link may be slow; the server's adds nothing."""
        return [HostRates(link_bytes_per_s=each) for each in (1e9 / slow_factor, *[1e9] * (ranks.size - 2), 1e3)]

    def body(channel: Channel) -> tuple[list[str], bool]:
        events = choose(ranks, channel, interface=interface, period=period)
        return [event.chosen for event in events], bool(channel.put_targets)

    monkeypatch.setattr(LinkSurvey, "rates", rates)
    found = ranks.gather(ranks.play("auto", 1, body, hosts=ranks.size))[1:]
    assert found == [([reduction, transport], transport == "rma")] * (ranks.size - 1)


@pytest.mark.slow
@pytest.mark.mpi(min_size=3)
def test_without_windows_auto_falls_back_and_rma_is_refused(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise MPI.Exception(MPI.ERR_WIN)

    monkeypatch.setattr(windows, "_allocate", refuse)
    events = ranks.gather(ranks.play("auto", 1, lambda channel: choose(ranks, channel), hosts=ranks.size))[1]
    assert [event.chosen for event in events if event.what == "transport"] == ["p2p"]
    assert "cannot create a window" in events[1].reason
    world = open_world(versions="test")
    with pytest.raises(ChannelError, match=r"comm.mode=rma: .*cannot create a window.*--comm-mode auto"):
        open_channel(world, ranks.roles(1).workers, CommConfig(mode="rma"))
    free_world(world)


@pytest.mark.mpi(min_size=2)
def test_windows_that_would_fill_the_shared_memory_are_not_created(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = open_world(versions="test")
    one_host = dataclasses.replace(world, ranks=(world.ranks[0],) * world.size)
    usage = windows.shutil.disk_usage("/")._replace(free=1 << 20)
    monkeypatch.setattr(windows.shutil, "disk_usage", lambda _: usage)
    problem = windows.open_windows(one_host, ranks.roles(1).workers)
    free_world(world)
    assert "/dev/shm" in problem
