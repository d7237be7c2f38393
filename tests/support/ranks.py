"""A whole job in one process: ranks are threads over the in-process transport.

``run_ranks`` gives every worker thread a real ``Job``, as ``hpcps.init()`` does, runs a real ``ServerLoop`` a server,
and raises the first error of any of them. Servers have the first ranks, workers the rest.
"""

from __future__ import annotations

import faulthandler
import gc
import json
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch
from faults import Faults, Network
from torch.utils._python_dispatch import TorchDispatchMode

from hpcps.comm.channel import Channel
from hpcps.core.config import RunConfig
from hpcps.core.emulation import Emulation
from hpcps.core.events import Event
from hpcps.core.layout import Roles
from hpcps.engine.server.rules import make_rule as make_torch_rule
from hpcps.engine.update.on_workers import WorkerUpdate
from hpcps.runtime.features import make_features
from hpcps.runtime.job import Job
from hpcps.server.loop import ServerLoop
from hpcps.server.parts import MakeRule
from hpcps.server.stats import ServerStats
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.client import WorkerClient
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["EventList", "Outcome", "run_ranks", "seeded", "as_read"]

torch.set_num_threads(1)
# torch loads its compiler with the first optimizer: seconds, and better done before there are threads
torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)

_CHANNEL_DEADLINE_S = 30.0
_RATE = 1e9
"""The throughput in bytes per second that every server reports, so that all get equal loads."""
_QUIET_S = 1e9
"""The progress interval: long enough that no line is printed."""
_DRAWING = threading.Lock()
"""Dispatch modes set a flag of the process, which they restore only if they end in reverse order."""


class _OwnGenerator(TorchDispatchMode):
    """Gives the random operations of this thread a generator of their own."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._generator = torch.Generator().manual_seed(seed)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **(kwargs or {}))
        return func.overloadpacket(*args, **{**(kwargs or {}), "generator": self._generator})


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Draw what the seed gives in every rank, although another rank's DataLoader draws from torch's one generator."""
    with _DRAWING, _OwnGenerator(seed):
        torch.manual_seed(seed)
        yield


def as_read(event: Event) -> tuple[str, dict[str, Any]]:
    """Name of an event and its own fields, as a reader of the file sees them."""
    fields = json.loads(msgspec.json.encode(event))
    return fields.pop("event"), {name: value for name, value in fields.items() if name not in ("t_s", "rank")}


class EventList(EventLog):
    """Keeps events in memory."""

    def __init__(self, *, rank: int) -> None:
        super().__init__(None, rank=rank)
        self.events: list[tuple[str, dict[str, Any]]] = []

    def write(self, event: Event) -> None:
        self.events.append(as_read(event))


@dataclass(slots=True)
class Outcome:
    """What a job left behind."""

    results: list[Any]
    """What each worker function returned."""
    stats: list[ServerStats]
    jobs: list[Job]
    worker_events: list[list[tuple[str, dict[str, Any]]]]
    server_events: list[list[tuple[str, dict[str, Any]]]]
    stepped_weight: float = 0.0
    """The weight of the gradients that workers applied themselves, counted once per shard as servers do."""

    @property
    def applied_weight(self) -> float:
        """The weight of all applied gradients, wherever the optimizer ran."""
        return self.stepped_weight + sum(stats.applied_weight for stats in self.stats)

    def of_event(self, name: str) -> list[dict[str, Any]]:
        """Fields of all events of a name, servers' first."""
        return [
            fields for events in [*self.server_events, *self.worker_events] for event, fields in events if event == name
        ]


@dataclass(slots=True)
class _Threads:
    """Threads of a job, and the first error of any."""

    network: Network
    threads: list[threading.Thread] = field(default_factory=list)
    errors: list[BaseException] = field(default_factory=list)

    def start(self, name: str, body: Callable[[], None]) -> None:
        def run() -> None:
            try:
                body()
            except BaseException as error:
                self.fail(error)

        self.threads.append(threading.Thread(target=run, name=name, daemon=True))
        self.threads[-1].start()

    def fail(self, error: BaseException) -> None:
        self.errors.append(error)
        self.network.channels[0].abort(1)

    def join(self, timeout_s: float) -> None:
        end_s = time.monotonic() + timeout_s
        for thread in self.threads:
            thread.join(max(0.0, end_s - time.monotonic()))
        stuck = [thread.name for thread in self.threads if thread.is_alive()]
        if stuck and not self.errors:
            faulthandler.dump_traceback(sys.__stderr__, all_threads=True)
            self.fail(TimeoutError(f"{', '.join(stuck)} did not end within {timeout_s} s; their stacks are on stderr"))


def run_ranks(
    worker: Callable[[Job], Any],
    *,
    num_workers: int,
    num_servers: int = 1,
    config: RunConfig | None = None,
    faults: Faults | None = None,
    timeout_s: float = 60.0,
    make_rule: MakeRule = make_torch_rule,
    hosts: Mapping[int, int] | None = None,
    responses: Callable[[], Any] = lambda: None,
) -> Outcome:
    """Run a worker function on every worker; returns when all ranks have left, or raises the first error.

    Args:
        worker: gets the job; it runs inside ``with job:``.
        num_workers: worker threads, at least 1.
        num_servers: server threads, at least 1.
        config: the run's settings; progress lines are silenced.
        faults: what happens to frames, pull responses and acks.
        timeout_s: longest time of the whole job; past it the stacks of all threads are printed.
        make_rule: makes the servers' optimizers.
        hosts: by world rank, a number that the ranks of one host have in common; others have a host each.
        responses: makes what sums and encodes a server's chunks on a device.
    """
    config = (config or RunConfig()).replace(server_num=num_servers)
    config = config.replace(log=config.log.replace(progress_s=_QUIET_S))
    roles = Roles(servers=tuple(range(num_servers)), workers=tuple(range(num_servers, num_servers + num_workers)))
    network = Network(num_servers, num_workers, deadline_s=_CHANNEL_DEADLINE_S, faults=faults, hosts=hosts)
    for channel in network.channels:  # the job treats its links as emulated ones, but nothing slows them
        channel.transport.link.emulated_bytes_per_s = config.emulate.link_bytes_per_s
    group = _Threads(network)
    server_logs = [EventList(rank=rank) for rank in roles.servers]
    worker_logs = [EventList(rank=rank) for rank in roles.workers]
    loops: list[ServerLoop] = []
    for rank, events in zip(roles.servers, server_logs, strict=True):
        channel = network.channels[rank]
        channel.exchange.use_device(responses())
        loops.append(
            ServerLoop(
                channel,
                config,
                roles=roles,
                make_rule=make_rule,
                events=events,
                make_features=make_features,
                emulated=Emulation(config).server_device(rank),
                measure=lambda rate: rate or _RATE,
            )
        )
    jobs = [
        _make_job(network.channels[rank], config, roles, events)
        for rank, events in zip(roles.workers, worker_logs, strict=True)
    ]
    results: list[Any] = [None] * num_workers

    def serve(loop: ServerLoop) -> Callable[[], None]:
        return loop.serve

    def work(index: int) -> Callable[[], None]:
        def body() -> None:
            with jobs[index] as job:
                results[index] = worker(job)

        return body

    apply, stepped = WorkerUpdate.apply, []

    def count(update: WorkerUpdate, gradients: Any, optimizer_index: int, **options: Any) -> float:
        if update._worker.worker_index == 0:
            num_shards = sum(shard.part == optimizer_index for shard in update._client.route.shards)
            stepped.append(num_shards * gradients.state.last.step_weight)
        return apply(update, gradients, optimizer_index, **options)

    WorkerUpdate.apply = count
    # Torch holds the lock of its generator while it makes a tensor of the state. If Python collects garbage just then,
    # another thread may run, and wait for the lock with Python's own: both wait forever.
    gc.disable()
    before = threading.excepthook
    threading.excepthook = lambda args: group.fail(args.exc_value or RuntimeError("a thread failed"))
    try:
        for index, loop in enumerate(loops):
            group.start(f"server-{index}", serve(loop))
        for index in range(num_workers):
            group.start(f"worker-{index}", work(index))
        group.join(timeout_s)
    finally:
        network.stop()
        WorkerUpdate.apply = apply
        threading.excepthook = before
        gc.enable()
    if group.errors:
        raise group.errors[0]
    return Outcome(
        results=results,
        stats=[loop.stats for loop in loops],
        jobs=jobs,
        stepped_weight=sum(stepped),
        worker_events=[log.events for log in worker_logs],
        server_events=[log.events for log in server_logs],
    )


def _make_job(channel: Channel, config: RunConfig, roles: Roles, events: EventLog) -> Job:
    emulated = Emulation(config).worker_device(roles.workers.index(channel.rank))
    client = WorkerClient(channel, config, roles=roles, events=events)
    return Job(
        TrainingLoop(client, config, roles=roles, events=events, emulated=emulated),
        events=events,
        device="cpu",
        close=channel.close,
        abort=lambda error: None,
    )
