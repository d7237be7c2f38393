"""The coordinator's runtime: hands messages to the state machines of work and of routes, sends their replies, logs
their decisions, and has its progress shown. Runs on the first server.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

from hpcps.checkpoint.coordinator import CheckpointCoordinator
from hpcps.checkpoint.messages import AskEnd, AskPlace, Paused, Place, Recover, Restored, Saved, Written
from hpcps.checkpoint.restore import Recovery
from hpcps.comm.channel import Channel
from hpcps.coordinator.cluster_facts import with_event, with_route
from hpcps.coordinator.divergence_monitor import DivergenceMonitor, is_together, ssp_bound
from hpcps.coordinator.router import Router
from hpcps.coordinator.state_machine import Coordinator, Position, Reply
from hpcps.core.config import RunConfig
from hpcps.core.events import CapacityEvent, ChangeEvent, Event, LinksEvent, MovedEvent, SharesEvent, TopologyEvent
from hpcps.core.plan import Roles, Route, TensorSpec
from hpcps.embedding.table_spec import TableSpec
from hpcps.errors import ProtocolError
from hpcps.policy.policies import Policies
from hpcps.protocol.control import (
    AskMove,
    AskTrace,
    AssignmentRequest,
    BarrierEnter,
    ControlMessage,
    Decided,
    Done,
    DrainTo,
    LoaderOpen,
    Move,
    Moved,
    RouteChange,
    ServerFacts,
    ServerLoad,
    StepDropped,
    SyncLevel,
    Waypoint,
)
from hpcps.protocol.control_wire import encode_control
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.progress import ProgressMeter
from hpcps.telemetry.tracing import TraceRequests

__all__ = ["CoordinatorService"]

logger = logging.getLogger(__name__)


class CoordinatorService:
    """The coordinator of a job.

    Args:
        channel: the first server's channel.
        config: the run's settings.
        policies: what decides.
        roles: who serves and who works.
        events: where events go.
        num_copies: files of a copy in memory that other hosts have too.
        progress: shows how far the job is; None: one that prints lines.
    """

    def __init__(
        self,
        channel: Channel,
        config: RunConfig,
        policies: Policies,
        *,
        roles: Roles,
        events: EventLog,
        num_copies: int = 0,
        progress: ProgressMeter | None = None,
    ) -> None:
        self._channel = channel
        self._config = config
        self._events = events
        self._roles = roles
        self._progress = progress or ProgressMeter(config, events)
        self._trace_requests = TraceRequests(events.folder) if events.folder is not None else None
        self._coordinator = Coordinator(config, roles.workers, policies, report=self._report)
        self._guard = DivergenceMonitor(config, roles.workers, rail=policies.guard, report=self._report)
        self._rebalance = policies.rebalance
        self._own_level: int | None = None
        self._facts: dict[int, ServerFacts] = {}
        self._router: Router | None = None
        self._own_moves: list[Move] = []
        self._num_under_way = 0
        self._done: set[int] = set()
        self._route: Route | None = None
        self._between: dict[int, Place] = {}
        """By number of a question that all workers ask between two epochs: the answer."""
        self._skipped: set[tuple[str, int]] = set()
        """By folder of a checkpoint: workers that did not come to it."""
        self._ended: set[int] = set()
        """Workers that have ended training, and ask where to save it."""
        self._held_up: list[ServerLoad | DrainTo] = []
        """What would move shards while they are saved."""
        self._own: list[ControlMessage] = []
        self.checkpoints = CheckpointCoordinator(
            num_workers=len(roles.workers),
            num_servers=len(roles.servers),
            num_copies=num_copies if config.checkpoint.replicas else None,
            time_limit_s=config.checkpoint.time_limit_s,
            send_to_servers=self._send_to_servers,
            tell=self._warn,
            clock=time.monotonic,
        )
        self.recovery = Recovery(
            workers=roles.workers,
            num_servers=len(roles.servers),
            seed=config.seed,
            replicas=config.checkpoint.replicas,
            send_to_worker=lambda rank, message: channel.send(rank, encode_control(message)),
            send_to_servers=self._send_to_servers,
            tell=self._warn,
        )
        self._coordinator.begin_save = self._begin_save
        self._told_shares = False

    @property
    def has_facts(self) -> bool:
        """True once every server has said what it can do; in one process none need to."""
        return len(self._facts) == len(self._roles.servers) or self._roles.embedded

    @property
    def at_rest(self) -> bool:
        """True while no shard is on its way to another server."""
        return self._num_under_way == 0 and not self.checkpoints.busy

    def open(
        self,
        route: Route,
        tensors: Sequence[TensorSpec] = (),
        *,
        rules: Sequence[str] = (),
        tables: Sequence[TableSpec] = (),
        min_share: int = 0,
    ) -> None:
        """The plan is known, and what the model needs of a batch: watch over the route from now on."""
        self._coordinator.need(min_share)
        self._route = route
        rates = [self._facts[server].bytes_per_s for server in sorted(self._facts)]
        self._coordinator.know(
            lambda facts: with_route(facts, route, self._config, servers=self._roles.servers, rates=rates)
        )
        sizes: list[list[str | int]] = [[table.name, table.num_rows, table.dim] for table in tables]
        self.checkpoints.open(tensors, rules, sizes)
        self.recovery.open(tensors, rules, sizes)
        if route.num_servers > 1:
            facts = [self._facts[server] for server in sorted(self._facts)]
            self._router = Router(self._config, route, facts=facts, rebalance=self._rebalance, report=self._report)

    def take_own_moves(self) -> list[Move]:
        """Shards that this server is to give away."""
        moves, self._own_moves = self._own_moves, []
        return moves

    def take_own(self) -> list[ControlMessage]:
        """Messages to every server that are for this one."""
        own, self._own = self._own, []
        return own

    def take_own_level(self) -> int | None:
        """The guard level that this server is to take, None: no other than before."""
        level, self._own_level = self._own_level, None
        return level

    def on_done(self, message: Done) -> None:
        """A worker is done: no shard begins to move any more, for servers leave soon."""
        self._done.add(message.rank)
        self._skip_save([message.rank])
        self._coordinator.progress.add(message)
        if len(self._done) == len(self._roles.workers):
            self._show_progress(is_last=True)

    def on_message(self, message: ControlMessage) -> None:
        """A message for the coordinator, from a worker or a server."""
        if isinstance(message, ServerFacts):
            self._facts[message.server] = message
        elif isinstance(message, ServerLoad | DrainTo) and self.checkpoints.busy:
            self._held_up.append(message)
        elif isinstance(message, Decided):
            self._report(message.event)
            self._coordinator.know(lambda facts: with_event(facts, message.event))
        elif isinstance(message, Written):
            self.checkpoints.on_written(message)
        elif isinstance(message, AskEnd):
            self._end_early(message.why)
        elif isinstance(message, Recover):
            folder = self.recovery.on_recover(message)
            if folder is not None:
                self.checkpoints.start(message, folder)
        elif isinstance(message, Restored):
            if self.recovery.on_restored(message):
                self._coordinator.resume_from(self.recovery.position)
                self.checkpoints.resume_from(self.recovery.position, str(self.recovery.path))
        elif isinstance(message, AskPlace):
            self._on_ask_place(message)
        elif isinstance(message, ServerLoad | DrainTo | Moved):
            if isinstance(message, ServerLoad):
                self._guard.on_load(message)
                self._progress.evidence.note_load(message.server, busy_s=message.busy_s, seconds=message.seconds)
            if len(self._roles.servers) > 1 or not isinstance(message, ServerLoad):
                self._on_route_news(message)
        else:
            self._on_work(message)

    def _end_early(self, why: str) -> None:
        """Save the job as soon as all workers are between two steps, and let them leave."""
        if not self.checkpoints.wants_end:
            self.checkpoints.wants_end = True
            self._warn(f"{why}: the job saves itself before its next batch and ends; the next Ctrl-C ends it at once")

    def _begin_save(self, position: Position, ahead: int = 0) -> tuple[str, bool]:
        """All workers come to a batch some steps from now: save before it if it is time, and no shard is on its way."""
        stop = self.checkpoints.look_for_stop(ahead)
        if stop:
            self._end_early(stop)
        if self._num_under_way or not self.checkpoints.due(position["num_batches"]):
            return "", False
        ends, found = self.checkpoints.wants_end, self.checkpoints.find(position["num_batches"])
        place = "" if found else self.checkpoints.begin(position, self._present_route, awaited=ends)
        if ends and not place:
            self._tell_saved(Saved(place="", path=found, problem=self.checkpoints.problem))
        return place, ends

    def _skip_save(self, ranks: Sequence[int]) -> None:
        """Let nobody wait for these workers where all were to save; whoever has done so is not meant."""
        place = self.checkpoints.place
        for rank in ranks:
            if place and (place, rank) not in self._skipped:
                self._skipped.add((place, rank))
                self._send_to_servers(Paused(rank=rank, place=place, skips=True, body=b""))

    def _on_ask_place(self, message: AskPlace) -> None:
        """A worker is between two epochs of its script, or at their end."""
        if message.over:
            self._coordinator.on_epoch(message.num_steps)
            self._ended.add(message.rank)
            self._skip_save([message.rank])  # where the others may wait it will not come any more
            return
        if message.index not in self._between:  # it is the first one there, and decides for all
            self._coordinator.on_epoch(message.num_steps)
            path, ends = self._begin_save(self._coordinator.position())
            self._between[message.index] = Place(path=path, ends=ends)
        self._channel.send(message.rank, encode_control(self._between[message.index]))

    def _save_end(self) -> None:
        """All workers have ended training: they save it, once the checkpoint before is written."""
        if len(self._ended) < len(self._roles.workers) or not self.at_rest:
            return
        self._ended.clear()
        place = self.checkpoints.begin(self._coordinator.position(), self._present_route, awaited=True)
        for rank in self._roles.workers:
            self._channel.send(rank, encode_control(Place(path=place)))

    def _tell_saved(self, saved: Saved) -> None:
        for rank in self._roles.workers:
            self._channel.send(rank, encode_control(saved))

    def _go_on_saving(self) -> None:
        """Look after the checkpoint that is under way, and let shards move again once it is written."""
        saved = self.checkpoints.look()
        if saved is not None:
            self._tell_saved(saved)
        self._save_end()
        if self._held_up and not self.checkpoints.busy:
            held_up, self._held_up = self._held_up, []
            for message in held_up:
                self.on_message(message)

    @property
    def _present_route(self) -> Route:
        assert self._route is not None  # workers train
        return self._router.route if self._router is not None else self._route

    def _send_to_servers(self, message: ControlMessage) -> None:
        self._own.append(message)
        for rank in self._roles.servers[1:]:
            self._channel.send(rank, encode_control(message))

    def _send_to_workers(self, message: ControlMessage) -> None:
        for rank in self._roles.workers:
            if rank not in self._done:
                self._channel.send(rank, encode_control(message))

    def _warn(self, text: str) -> None:
        logger.warning("%s", text)

    def _on_route_news(self, message: ServerLoad | DrainTo | Moved) -> None:
        router = self._router
        if router is None:
            raise ProtocolError(
                f"cannot accept {type(message).__name__}: there is no route between {len(self._roles.servers)} servers"
                " yet; run the same hpcps on every rank",
                rank=self._channel.rank,
            )
        changes: list[RouteChange] = []
        if isinstance(message, Moved):
            self._num_under_way -= 1
            changes, moves = router.on_moved(message)
        elif isinstance(message, ServerLoad):
            moves = router.on_load(message)
        else:
            moves = router.on_drain(message)
        for change in changes:
            self._send_to_workers(change)
        for server, move in moves if not self._done else ():
            self._num_under_way += 1
            if server == 0:
                self._own_moves.append(move)
            else:
                self._channel.send(self._roles.servers[server], encode_control(move))

    def _on_work(self, message: ControlMessage) -> None:
        if isinstance(message, AssignmentRequest):
            self._skip_save(self._coordinator.who_passes_by_save(message))
            replies = self._coordinator.on_request(message)
            self._progress.count(message)
            level = self._guard.on_request(
                message,
                trains=self._coordinator.trains(message.loader),
                num_groups=len(self._coordinator.grouping.groups),
            )
            if level is not None:
                replies += self._slide(level)
        elif isinstance(message, LoaderOpen):
            self._coordinator.on_loader(message)
            return
        elif isinstance(message, Waypoint):
            self._coordinator.on_waypoint(message)
            return
        elif isinstance(message, AskMove):
            self._coordinator.on_ask_move(message)
            return
        elif isinstance(message, StepDropped):
            replies = self._coordinator.on_dropped(message)
        elif isinstance(message, BarrierEnter):
            replies = self._coordinator.on_barrier(message)
        else:
            raise ProtocolError(
                f"cannot accept {type(message).__name__} on a server; run the same hpcps on every rank",
                rank=self._channel.rank,
            )
        for rank, reply in replies:
            self._channel.send(rank, encode_control(reply))

    def _slide(self, level: int) -> list[Reply]:
        """Carry out a new level of the guard rail; returns orders of workers that need not wait any more."""
        self._own_level = level
        for rank in self._roles.servers[1:]:
            self._channel.send(rank, encode_control(SyncLevel(level=level)))
        self._coordinator.set_together(is_together(level))
        return self._coordinator.set_ssp(ssp_bound(self._config.staleness.ssp, level))

    def idle(self) -> float:
        """Show progress if it is due, and go on with checkpoints; returns the seconds to the next time."""
        self._go_on_saving()
        now_s = time.monotonic()
        if self._trace_requests is not None and (name := self._trace_requests.poll(now_s)):
            self._send_to_workers(AskTrace(trace=name))
        if now_s >= self._progress.due_s:
            self._show_progress()
        return max(0.0, self._progress.due_s - now_s)

    def _show_progress(self, *, is_last: bool = False) -> None:
        progress, is_async = self._coordinator.progress, len(self._coordinator.grouping.groups) > 1
        self._progress.show(progress, is_async=is_async, guard_level=self._guard.level, is_last=is_last)

    def _report(self, event: Event) -> None:
        self._events.write(event)
        self._progress.evidence.note(event)
        again = isinstance(event, SharesEvent) and self._told_shares
        self._told_shares |= isinstance(event, SharesEvent)
        quiet = again or isinstance(event, CapacityEvent | ChangeEvent | LinksEvent | MovedEvent)
        quiet |= isinstance(event, TopologyEvent) and not event.uplink_bytes_per_s
        logger.log(logging.DEBUG if quiet else logging.INFO, "%s", event)
