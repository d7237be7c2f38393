"""The life of a push on its server: arrive, be checked, be added, close a window, be answered.

Joins the server's state machine with the channel, the arrays and the moves of shards. ``turn`` takes what has come;
``serve`` turns until every worker is done. In a world of one the worker turns it while it waits.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeAlias

from hpcps import kernels
from hpcps.checkpoint.messages import AskEnd, Gather, Paused, Restore, Restored, Whole, Written
from hpcps.checkpoint.replicas import ReplicaStore, find_holders
from hpcps.checkpoint.signals import interrupts
from hpcps.checkpoint.writer import CheckpointWriter
from hpcps.comm.channel import BulkMessage, Channel, Control, Message, Push
from hpcps.compression.decode_report import DecodeReport
from hpcps.compression.replies import ReplyStreams
from hpcps.compression.rules import AUTO
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.emulation import server_device
from hpcps.core.events import LoadEvent
from hpcps.core.host_memory import free_memory
from hpcps.core.plan import Roles, Route, Shard, TensorSpec
from hpcps.core.update_rule import Rule, RuleSpec
from hpcps.embedding.protocol import is_about_rows
from hpcps.embedding.server import Rows
from hpcps.embedding.table_spec import TableSpec
from hpcps.errors import ProtocolError, RankLost
from hpcps.policy.policies import Policies
from hpcps.protocol.control import (
    ControlMessage,
    Done,
    EndOfData,
    Memory,
    Move,
    OptimizerStateRequest,
    Register,
    RegisterReply,
    ServerFacts,
    SyncLevel,
    Tick,
)
from hpcps.protocol.control_wire import check_sender, decode_control, encode_control
from hpcps.protocol.messages import HEADER_BYTES, BulkKind, FrameShape, PushHeader
from hpcps.protocol.plan_wire import frame_shape, route_from_json, tensors_from_json
from hpcps.server.actions import Accumulate, Action, Close, Load, Reply
from hpcps.server.bulk_messages import unpack_head
from hpcps.server.load import LoadMeter, measure_rate
from hpcps.server.migration import Migration
from hpcps.server.optimizer_state import OptimizerStateService
from hpcps.server.shard_store import ShardStore
from hpcps.server.state_machine import ServerProtocol
from hpcps.server.stats import ServerStats
from hpcps.server.stored_rule import stored_unless
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.progress import ProgressMeter
from hpcps.telemetry.tracing import ServerTraces

__all__ = ["MakeRule", "ServerLoop", "ServerStats"]

MakeRule: TypeAlias = Callable[[Shard, RuleSpec, Sequence[TensorSpec]], Rule]
"""Makes the optimizer of a shard."""

_IDLE_S = 1.0
"""Longest sleep of a server without a deadline; news wakes it at once."""
_SAVING_S = 0.05
"""The same while a checkpoint is being written."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Parts:
    """What there is once the plan is known."""

    protocol: ServerProtocol
    store: ShardStore
    migration: Migration
    recall: OptimizerStateService
    saving: CheckpointWriter
    shapes: tuple[FrameShape, ...]
    rows: Rows


class ServerLoop:
    """One server.

    Args:
        channel: this rank's channel.
        config: the run's settings.
        roles: who serves and who works.
        make_rule: makes the optimizer of a shard.
        events: where events go.
        hosts: host of each server; empty: each has one of its own.
        measure: tells the gradient bytes a second that this server takes; the emulated rate, 0 for none, goes in.
        memory: tells the bytes that this server may still use, 0: unknown.
        clock: seconds, rising.
        progress: shows how far the job is, on the first server.
    """

    def __init__(
        self,
        channel: Channel,
        config: RunConfig,
        *,
        roles: Roles,
        make_rule: MakeRule,
        events: EventLog,
        hosts: Sequence[str] = (),
        measure: Callable[[float], float] = measure_rate,
        memory: Callable[[], int] = free_memory,
        clock: Callable[[], float] = time.monotonic,
        progress: ProgressMeter | None = None,
    ) -> None:
        self._channel = channel
        self._config = config
        self._roles = roles
        self._make_rule = make_rule
        self._events = events
        self._measure = measure
        self._memory = memory
        self._clock = clock
        self._index = roles.servers.index(channel.rank)
        self._policies = Policies.of(config)
        names = hosts or [str(server) for server in roles.servers]
        holders = [find_holders(server, names, config.checkpoint.replicas) for server in range(len(names))]
        self._copies = ReplicaStore(channel, server=self._index, holders=holders[self._index])
        self._coordination = (
            CoordinatorService(
                channel,
                config,
                self._policies,
                roles=roles,
                events=events,
                num_copies=sum(map(len, holders)),
                progress=progress,
            )
            if self._index == 0
            else None
        )
        self._registered: dict[int, Register] = {}
        self._done: set[int] = set()
        self._parts: _Parts | None = None
        self._moves: list[tuple[Move, float]] = []
        """Shards to give away at the end of this turn, and when the order came."""
        self._decoding = DecodeReport(self._index)
        self._meter = LoadMeter(self._index, interval_steps=config.routing.interval_steps, memory=memory)
        self._traces = ServerTraces(channel, events, num_workers=len(roles.workers))
        self.stats = ServerStats()

    def serve(self) -> None:
        """Turn until every worker is done."""
        try:
            self._serve()
        except RankLost:
            self.stop_writing(ends=False)
            raise
        finally:
            self.release_folder()

    def _serve(self) -> None:
        self._tell_facts()
        while not self.finished:
            self.turn()
            if interrupts.name:
                rank, interrupts.name = self._channel.rank, ""
                self._send_to_coordinator(AskEnd(rank=rank, why=f"a signal at rank {rank}"))
            deadline_s = self._parts.protocol.next_deadline_s if self._parts else None
            wait_s = _IDLE_S if deadline_s is None else min(_IDLE_S, max(0.0, deadline_s - self._clock()))
            if self._coordination is not None:
                wait_s = min(wait_s, self._coordination.idle())
            if self.saves:
                wait_s = 0.0 if self._parts and self._parts.saving.copies else min(wait_s, _SAVING_S)
            if not self.finished:
                self._channel.wait_events(wait_s)
        self.close()

    def stop_writing(self, *, ends: bool = True) -> None:
        """Nothing of this job writes to a checkpoint any more.

        Args:
            ends: nobody will go on from copies in memory, unless the last checkpoint could not be written.
        """
        if self._parts is not None:
            self._parts.saving.close()
            ends &= not self._parts.saving.failed
        self._copies.close(drops=ends)
        self.release_folder()

    def release_folder(self) -> None:
        """Let another job use the checkpoint folder; also after an error, which the process may outlive."""
        if self._coordination is not None:
            self._coordination.checkpoints.close()

    @property
    def finished(self) -> bool:
        """True once all workers have said that they are done, and no shard will move any more."""
        return self._done.issuperset((*self._roles.workers, self._roles.servers[0]))

    @property
    def checkpoints(self) -> str:
        """Where the job is saved; empty: nowhere, or a script said so to the first server alone."""
        return self._config.checkpoint.dir if self._coordination is None else self._coordination.checkpoints.folder

    @property
    def saves(self) -> bool:
        """True while a checkpoint is being written."""
        busy = self._coordination is not None and self._coordination.checkpoints.busy
        return busy or (self._parts is not None and self._parts.saving.busy) or self._copies.busy

    def close(self) -> None:
        """Write the counts."""
        self.stop_writing()
        if self._parts is not None:
            self._parts.rows.close()
        self.stats.write(self._events, counts=self._parts.protocol.counts if self._parts else {})

    def turn(self) -> bool:
        """Take in everything that has come; True if there was anything to do."""
        self._meter.turn_began()
        events = self._channel.take()
        queue = sum(isinstance(event, (Push, BulkMessage)) for event in events)
        self.stats.queue_max = max(self.stats.queue_max, queue)
        self._meter.queued(queue)
        for event in events:
            queue -= isinstance(event, (Push, BulkMessage))
            if self._parts is not None:
                self._parts.protocol.num_queued = queue
            if isinstance(event, Push):
                self._on_frame(event.head, event)
            elif isinstance(event, BulkMessage):
                self._on_bulk(event)
            elif isinstance(event, Control):
                self._on_control(event)
        parts, due = self._parts, False
        if parts is not None:
            deadline_s = parts.protocol.next_deadline_s
            due = deadline_s is not None and deadline_s <= self._clock()
            if due:
                self._carry_out(parts.protocol.on_timer(now_s=self._clock()))
            parts.store.settle()
            self._tell_costs(parts)
        self._meter.turn_ended(worked=bool(events) or due)
        if parts is not None:
            self._tell_load(parts)
            self._give(parts)
            parts.recall.answer()
            for written in (parts.saving.look(), *self._copies.look()):
                self._tell_written(written)
        if self._coordination is not None:
            level = self._coordination.take_own_level()
            if level is not None:
                self._set_sync_level(level)
            self._coordination.idle()
            while own := self._coordination.take_own():
                for message in own:
                    self._on_message(message, self._channel.rank)
            self._tell_end(self._coordination)
        return bool(events)

    # --- control -----------------------------------------------------------------------------------

    def _on_control(self, event: Control) -> None:
        message = decode_control(event.data)
        check_sender(message, event.source, servers=self._roles.servers, workers=self._roles.workers)
        if isinstance(message, Tick):
            self._traces.on_tick(message, event.came_s)
        else:
            self._on_message(message, event.source)

    def _on_message(self, message: ControlMessage, source: int) -> None:
        parts = self._parts
        if isinstance(message, Register):
            self._registered[message.rank] = message
        elif isinstance(message, EndOfData):
            if parts is not None:
                now_s = self._clock()
                self._carry_out(
                    parts.protocol.on_end_of_data(
                        message.group, message.clock, generation=message.generation, now_s=now_s, part=message.part
                    )
                )
        elif isinstance(message, SyncLevel):
            self._set_sync_level(message.level)
        elif isinstance(message, Move):
            self._moves.append((message, self._clock()))
        elif isinstance(message, OptimizerStateRequest | Memory) and parts is not None:
            parts.recall.take(message)
        elif isinstance(message, Paused) and parts is not None:
            self._tell_written(parts.saving.on_paused(message))
        elif isinstance(message, Restore) and parts is not None:
            interrupts.watch()
            parts.saving.begin()
            if message.path:
                own = self._coordination.recovery.saved if self._coordination is not None else None
                damage = parts.saving.take() if message.goes else parts.saving.read(Path(message.path), own)
                self._send_to_coordinator(Restored(server=self._index, damage=damage))
        elif isinstance(message, Gather):
            self._send_to_coordinator(Restored(server=self._index, damage=self._copies.gather(message)))
        elif isinstance(message, Whole):
            self._copies.keep(message)
        elif isinstance(message, Done):
            self._done.add(message.rank)
            if self._done.issuperset(self._roles.workers):
                self._traces.close()
            if self._coordination is not None:
                self._coordination.on_done(message)
        elif self._coordination is not None:
            self._coordination.on_message(message)
        else:
            raise ProtocolError(
                f"cannot accept {type(message).__name__} from rank {source}: rank {self._channel.rank} is not"
                " the first server; run the same hpcps on every rank",
                rank=self._channel.rank,
            )
        ready = self._coordination is None or self._coordination.has_facts
        if ready and len(self._registered) == len(self._roles.workers):
            self._open()

    def _tell_facts(self) -> None:
        """Say what this server can do, before the workers place shards on it."""
        rates = self._config.emulate.server_bytes_per_s
        facts = ServerFacts(
            server=self._index,
            bytes_per_s=self._measure(rates[self._index] if rates else 0.0),
            memory_bytes=self._memory(),
        )
        for rank in self._roles.workers:
            self._channel.send(rank, encode_control(facts))
        self._send_to_coordinator(facts)

    def _send_to_coordinator(self, message: ControlMessage) -> None:
        if self._coordination is not None:
            self._coordination.on_message(message)
        else:
            self._channel.send(self._roles.servers[0], encode_control(message))

    def _tell_written(self, message: Written | None) -> None:
        if message is not None:
            self._send_to_coordinator(message)

    def _tell_load(self, parts: _Parts) -> None:
        if self._roles.embedded:
            return
        load = self._meter.report(parts.store.newest, parts.store.keys)
        if load is None:
            return
        self._events.write(
            LoadEvent(
                server=load.server,
                version=load.version,
                seconds=load.seconds,
                busy_s=load.busy_s,
                cpu_s=load.cpu_s,
                raw_bytes=load.raw_bytes,
                queue=load.queue,
                num_pushes=load.num_pushes,
                num_late=load.num_late,
                staleness=load.staleness,
            )
        )
        self._send_to_coordinator(load)

    def _set_sync_level(self, level: int) -> None:
        if self._parts is not None:
            self._carry_out(self._parts.protocol.set_sync_level(level, now_s=self._clock()))

    def _tell_end(self, coordination: CoordinatorService) -> None:
        """Once all workers are done and all moves over: let the other servers go, and this one."""
        own = self._roles.servers[0]
        if own not in self._done and self._done.issuperset(self._roles.workers) and coordination.at_rest:
            self._done.add(own)
            for rank in self._roles.servers[1:]:
                self._channel.send(rank, encode_control(Done(rank=own)))

    def _open(self) -> None:
        """All workers have registered: compare their plans, and be ready for the first frames.

        A script that makes several optimizers registers all that it has each time, before it trains.
        """
        registered, self._registered = self._registered, {}
        first = registered[self._roles.workers[0]]
        refusal = ""
        for rank, message in sorted(registered.items()):
            if message.digest != first.digest:
                refusal = (
                    f"cannot start training: rank {rank} has plan {message.digest}, rank {first.rank} has"
                    f" {first.digest}; build the same model and optimizer on every worker"
                )
        for rank in self._roles.workers:
            self._channel.send(rank, encode_control(RegisterReply(refusal=refusal)))
        if refusal:
            return
        route, tensors = route_from_json(first.route), tensors_from_json(first.tensors)
        specs = [RuleSpec.from_json(rule) for rule in first.rules]
        self._parts = self._make_parts(route, specs, tensors, first.tables, on_workers=first.on_workers)
        if self._coordination is not None:
            self._coordination.open(route, tensors, rules=first.rules, tables=first.tables, min_share=first.min_share)

    def _make_parts(
        self,
        route: Route,
        specs: Sequence[RuleSpec],
        tensors: Sequence[TensorSpec],
        tables: Sequence[TableSpec],
        *,
        on_workers: bool,
    ) -> _Parts:
        def make_rule(shard: Shard) -> Rule:
            make = partial(self._make_rule, shard, specs[shard.part], tensors)
            return stored_unless(make, shard, specs[shard.part]) if on_workers else make()

        has_links = self._channel.slowest_link_bytes_per_s > 0 or self._config.emulate.link_bytes_per_s > 0
        compresses = {"auto": has_links, "on": True, "off": False}[self._config.compression.replies]
        store = ShardStore(
            self._channel,
            num_options=[len(spec.option_names) for spec in specs],
            stats=self.stats,
            meter=self._meter,
            device=server_device(self._config.emulate, self._index),
            replies=ReplyStreams(self._memory) if compresses else None,
            option_names=[spec.option_names for spec in specs] if self._config.staleness.lookahead else (),
        )
        own = route.of_server(self._index)
        for shard in own:
            store.add(shard, make_rule(shard))
        smallest = {shard.part: shard for shard in sorted(route.shards, key=lambda shard: -shard.numel)}
        protocol = ServerProtocol(
            own,
            window=self._policies.window,
            staleness=self._policies.staleness,
            num_workers=len(self._roles.workers),
            adaptive={part for part, shard in smallest.items() if make_rule(shard).adaptive},
        )
        migration = Migration(
            self._channel,
            route=route,
            server=self._index,
            protocol=protocol,
            store=store,
            make_rule=make_rule,
            stats=self.stats,
            clock=self._clock,
        )
        recall = OptimizerStateService(
            self._channel, store, servers=self._roles.servers, target=migration.target, renew=protocol.renew
        )
        device, bound = server_device(self._config.emulate, self._index), self._config.tables
        folder = (bound.dir or tempfile.gettempdir()) if tables and bound.memory_bytes else ""
        memory = kernels.RowMemory(folder, bound.memory_bytes) if folder else None
        rows = Rows(self._channel, self._index, tables, memory=memory, folder=folder, device=device)
        saving = CheckpointWriter(
            self._channel,
            server=self._index,
            workers=self._roles.workers,
            tensors=tensors,
            store=store,
            protocol=protocol,
            copies=self._copies,
            rows=rows,
        )
        shapes = tuple(frame_shape(shard, specs[shard.part]) for shard in route.shards)
        return _Parts(
            protocol=protocol,
            store=store,
            migration=migration,
            recall=recall,
            saving=saving,
            shapes=shapes,
            rows=rows,
        )

    # --- pushes and parcels ------------------------------------------------------------------------

    def _on_frame(self, head: bytes, message: Message) -> None:
        header = PushHeader.unpack(head[:HEADER_BYTES])
        parts, key = self._parts, header.key
        if parts is not None and parts.protocol.holds(key):
            frame = parts.store.frame(header, head, message, shape=parts.shapes[key])
            self._carry_out(parts.protocol.on_push(header, frame, now_s=self._clock()))
        elif parts is not None and parts.migration.target(key) is not None:
            parts.migration.send_on(key, head, message)
        else:
            raise ProtocolError(
                f"cannot accept a push of shard {key} from rank {header.sender}: rank {self._channel.rank} holds"
                f" {sorted(parts.store.keys) if parts else []}; run the same plan on every rank",
                rank=self._channel.rank,
                key=key,
                op="push",
            )

    def _on_bulk(self, bulk: BulkMessage) -> None:
        began_s = self._clock()
        kind, head = unpack_head(bulk.head)
        if kind is BulkKind.FRAME:
            self._on_frame(head, bulk)
            return
        parts = self._parts
        if kind is BulkKind.FILE:
            self._copies.take(head, bulk)
            return
        if parts is None:
            raise ProtocolError(
                f"cannot take a parcel from rank {bulk.source}: rank {self._channel.rank} has no plan yet;"
                " run the same hpcps on every rank",
                rank=self._channel.rank,
                op="move",
            )
        if kind is BulkKind.STATE:
            parts.recall.take(bulk)
            return
        if is_about_rows(kind):
            parts.rows.take(bulk)
            self._channel.timeline.add("apply", began_s, what="rows of tables")
            return
        moved, actions = parts.migration.take(head, bulk.body, began_s=began_s)
        bulk.release()
        self._carry_out(actions)
        self._send_to_coordinator(moved)
        self._meter.leave_out(self._clock() - began_s)

    def _give(self, parts: _Parts) -> None:
        """Give away what the coordinator wants elsewhere; what this turn brought is in it.

        Last in a turn: the load that it reports may be what makes the coordinator move a shard of this very server.
        """
        if self._coordination is not None:
            self._moves += [(move, self._clock()) for move in self._coordination.take_own_moves()]
        moves, self._moves = self._moves, []
        for move, began_s in moves:
            parts.migration.give(move, began_s=began_s)

    def _carry_out(self, actions: Sequence[Action]) -> None:
        parts = self._parts
        assert parts is not None  # it is the protocol's
        for action in actions:
            if isinstance(action, Accumulate):
                parts.store.accumulate(action)
            elif isinstance(action, Close):
                parts.store.close(action)
            elif isinstance(action, Reply):
                parts.store.reply(action)
            elif isinstance(action, Load):
                parts.store.load(action)
            else:
                parts.store.refuse(action)

    def _tell_costs(self, parts: _Parts) -> None:
        """Tell the workers what decoding takes here, where there is a shard for which they choose the codec."""
        chosen = parts.store.totals(AUTO)
        costs = self._decoding.look(self.stats.num_windows, chosen) if chosen else None
        if costs is not None:
            for rank in self._roles.workers:
                if rank not in self._done:
                    self._channel.send(rank, encode_control(costs))
