"""The event loop of a server: it passes each message to its handler, or else to the coordinator.

The shards (`server.parts`) and the features (`server.feature`) register the handlers. ``turn`` handles queued events,
and ``serve`` repeats it until every worker is done. In a single-process job, the worker calls ``turn`` while it waits.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass

from hpcps.comm.channel import Channel, Control, Message
from hpcps.comm.tracing import ServerTraces
from hpcps.coordinator.progress_meter import ProgressMeter
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.host_memory import free_memory
from hpcps.core.layout import Roles
from hpcps.core.pacing import REAL_DEVICE, Device
from hpcps.errors import version_error
from hpcps.protocol.control import ClockSync, Done, EndOfData, Register, RegisterResponse, ServerFacts
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.control_wire import decode_control, encode_control
from hpcps.server.context import ServerContext
from hpcps.server.feature import Feature
from hpcps.server.parts import MakeRule, ServerParts
from hpcps.server.stats import LoadMeter, ServerStats, measure_throughput
from hpcps.telemetry.event_log import EventLog

__all__ = ["ServerLoop"]

_IDLE_S = 1.0
"""Longest sleep of a server without a deadline; an incoming message wakes it immediately."""


@dataclass(eq=False, repr=False)
class ServerLoop:
    """One parameter server.

    Args:
        channel: this rank's channel.
        config: the run's settings.
        roles: the ranks of servers and workers.
        make_rule: creates the optimizer of a shard.
        events: the event log.
        make_features: creates the parts of the server besides the dense push path.
        hosts: host of each server; empty: each server has its own host.
        emulated: the emulated device, whose unit of work is a gradient byte; None for the real one.
        measure: given the emulated throughput (0: none), returns this server's throughput in gradient bytes per second.
        memory: returns the bytes of memory available to this server; 0: unknown.
        clock: monotonic time in seconds.
        progress: displays the job's progress, on the first server.
    """

    channel: Channel
    config: RunConfig
    _: KW_ONLY
    roles: Roles
    make_rule: MakeRule
    events: EventLog
    make_features: Callable[[ServerContext], Sequence[Feature]] = lambda _: ()
    hosts: Sequence[str] = ()
    emulated: Device | None = None
    measure: Callable[[float], float] = measure_throughput
    memory: Callable[[], int] = free_memory
    clock: Callable[[], float] = time.monotonic
    progress: ProgressMeter | None = None

    def __post_init__(self) -> None:
        self._index = self.roles.servers.index(self.channel.rank)
        self._coordinator = (
            CoordinatorService(self.channel, self.config, roles=self.roles, events=self.events, progress=self.progress)
            if self._index == 0
            else None
        )
        self._registered: dict[int, Register] = {}
        self._workers = frozenset(self.roles.workers)
        self._done: set[int] = set()
        self._parts: ServerParts | None = None
        self.stats = ServerStats()
        self._meter = LoadMeter(self._index, self.stats, memory=self.memory)
        self._traces = ServerTraces(self.channel, self.events, num_workers=len(self.roles.workers))
        self._context = ServerContext(
            channel=self.channel,
            config=self.config,
            roles=self.roles,
            index=self._index,
            hosts=self.hosts or [str(server) for server in self.roles.servers],
            emulated=self.emulated,
            memory=self.memory,
            clock=self.clock,
            coordinator=self._coordinator,
            send_to_coordinator=self._send_to_coordinator,
        )
        handlers = self._handlers = self._context.handlers
        handlers.on_control(Register, lambda message: self._registered.update({message.rank: message}))
        handlers.on_control(EndOfData, lambda _: None)  # until there are shards
        handlers.on_control(Done, self._on_done)
        self._features = self.make_features(self._context)

    def serve(self) -> None:
        """Run until every worker is done."""
        try:
            self._serve()
        finally:
            self.release()

    def _serve(self) -> None:
        self._send_facts()
        while not self.finished:
            self.turn()
            wait_s = min([_IDLE_S, *(feature.before_sleep() for feature in self._features)])
            deadline_s = self._parts.protocol.next_deadline_s if self._parts else None
            if deadline_s is not None:
                wait_s = min(wait_s, max(0.0, deadline_s - self.clock()))
            if self._coordinator is not None:
                wait_s = min(wait_s, self._coordinator.idle())
            if not self.finished:
                self.channel.wait_events(wait_s)
        self.close()

    def stop(self) -> None:
        """Finish the features' background work and release their resources; see `Feature.stop`."""
        for feature in self._features:
            feature.stop()
        self.release()

    def release(self) -> None:
        """Release what other jobs may wait for. Also needed after an error, because the process may outlive it."""
        for feature in self._features:
            feature.release()

    @property
    def finished(self) -> bool:
        """True once all workers are done and no shard will migrate any more."""
        return self.roles.servers[0] in self._done and self._done >= self._workers

    @property
    def state_dir(self) -> str:
        """The directory that a later attempt can resume from; empty: this server knows of none."""
        return next(filter(None, (feature.state_dir for feature in self._features)), "")

    @property
    def busy(self) -> bool:
        """True while a feature has background work running."""
        return any(feature.busy for feature in self._features)

    def close(self) -> None:
        """Close the features, and write the server's statistics."""
        self.stop()
        for feature in self._features:
            feature.close()
        self.stats.write(self.events, counts=self._parts.protocol.counts if self._parts else {})

    def turn(self) -> bool:
        """Handle all queued events; returns whether there were any."""
        began_s = self.clock()
        events = self.channel.take()
        queue = sum(isinstance(event, Message) for event in events)
        self.stats.queue_max = max(self.stats.queue_max, queue)
        self._meter.queue = max(self._meter.queue, queue)
        for event in events:
            queue -= isinstance(event, Message)
            if self._parts is not None:
                self._parts.protocol.num_queued = queue
            if isinstance(event, Control):
                self._on_control(event)
            else:
                self._on_bulk(event)
        was_due = self._parts is not None and self._parts.poll()
        if events or was_due:
            self.stats.working_s += self.clock() - began_s
            self._report_load()
        for feature in self._features:
            feature.poll()
        if self._coordinator is not None:
            self._coordinator.idle()
            while own := self._coordinator.take_own_messages():
                for message in own:
                    self._dispatch(message, self.channel.rank)
            self._finish_if_done(self._coordinator)
        return bool(events)

    # --- messages ----------------------------------------------------------------------------------

    def _on_bulk(self, message: Message) -> None:
        handler = self._handlers.get(message.head[0]) if message.head else None
        if handler is None:
            lacks = "no shard layout yet" if self._parts is None else f"no handler for {message.head[:1]!r}"
            raise version_error(
                f"cannot accept a bulk message from rank {message.source}: rank {self.channel.rank} has {lacks}",
                rank=self.channel.rank,
            )
        handler(message.head[1:], message)

    def _on_control(self, event: Control) -> None:
        message = decode_control(event.data)
        if isinstance(message, ClockSync):
            self._traces.on_tick(message, event.came_s)
            return
        self._dispatch(message, event.source)
        ready = self._coordinator is None or self._coordinator.has_facts
        if ready and len(self._registered) == len(self.roles.workers):
            self._open()

    def _dispatch(self, message: ControlMessage, source: int) -> None:
        """Pass a message to its registered handler, or else to the coordinator."""
        handler = self._handlers.get(type(message))
        if handler is not None:
            handler(message)
        elif self._coordinator is not None:
            self._coordinator.on_message(message)
        else:
            raise version_error(
                f"cannot accept {type(message).__name__} from rank {source}: rank {self.channel.rank} is not"
                " the first server",
                rank=self.channel.rank,
            )

    def _on_done(self, message: Done) -> None:
        self._done.add(message.rank)
        if self._done >= self._workers:
            self._traces.close()
        if self._coordinator is not None:
            self._coordinator.on_done(message)

    def _send_facts(self) -> None:
        """Announce this server's capacity, which the workers need to place shards."""
        byte_s = (self.emulated or REAL_DEVICE).seconds(0, 1)
        facts = ServerFacts(
            server=self._index,
            bytes_per_s=self.measure(1 / byte_s if byte_s else 0.0),
            memory_bytes=self.memory(),
        )
        for rank in self.roles.workers:
            self.channel.send(rank, encode_control(facts))
        self._send_to_coordinator(facts)

    def _send_to_coordinator(self, message: ControlMessage) -> None:
        if self._coordinator is not None:
            self._dispatch(message, self.channel.rank)
        else:
            self.channel.send(self.roles.servers[0], encode_control(message))

    def _report_load(self) -> None:
        if self._parts is None or self.roles.is_single_process:
            return
        shards = self._parts.store.shards
        version = max((held.version for held in shards.values()), default=-1)
        if sample := self._meter.sample(version, interval_s=self.config.log.progress_s):
            self.events.write(sample)
        if load := self._meter.report(version, shards, interval_steps=self.config.routing.interval_steps):
            self._send_to_coordinator(load)

    def _finish_if_done(self, coordinator: CoordinatorService) -> None:
        """Once all workers are done and the coordinator is idle, let all servers exit."""
        own = self.roles.servers[0]
        if own not in self._done and self._done >= self._workers and coordinator.is_quiescent:
            self._done.add(own)
            for rank in self.roles.servers[1:]:
                self.channel.send(rank, encode_control(Done(rank=own)))

    def _open(self) -> None:
        """All workers have registered: compare their shard layouts, and prepare for the first pushes.

        A script with several optimizers registers all of them again for each new one, before it trains.
        """
        registered = self._registered
        self._registered = {}
        first = registered[self.roles.workers[0]]
        refusal = ""
        for rank, message in sorted(registered.items()):
            if message.digest != first.digest:
                refusal = (
                    f"cannot start training: rank {rank} has shard layout {message.digest}, rank {first.rank} has"
                    f" {first.digest}; build the same model and optimizer on every worker"
                )
        for rank in self.roles.workers:
            self.channel.send(rank, encode_control(RegisterResponse(refusal=refusal)))
        if refusal:
            return
        parts = self._parts = ServerParts(self._context, first, new_rule=self.make_rule, stats=self.stats)
        for feature in self._features:
            feature.open(parts)
        if self._coordinator is not None:
            self._coordinator.open(parts.route, min_batch_size=first.min_batch_size)
            if any(message.measures_memory for message in registered.values()):
                self._coordinator.state.await_memory()
