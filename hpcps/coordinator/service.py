"""The coordinator's runtime, on the first server.

Passes messages to the state machines for batches and routing, sends their responses, logs their decisions and displays
progress.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any

from hpcps.comm.channel import Channel
from hpcps.comm.tracing import TraceRequests
from hpcps.coordinator.cluster_facts import with_event, with_route
from hpcps.coordinator.consistency import ControlFlow, SampleChecks
from hpcps.coordinator.pauses import Pauses
from hpcps.coordinator.progress_meter import ProgressMeter
from hpcps.coordinator.router import Router
from hpcps.coordinator.state_machine import Coordinator, Response
from hpcps.core.config import RunConfig
from hpcps.core.events import Event, SharesEvent, StaleEvent
from hpcps.core.layout import Roles, Route
from hpcps.errors import version_error
from hpcps.protocol.batch_messages import (
    BarrierEnter,
    ControlFlowCheck,
    LoaderOpen,
    LocalStepsSupport,
    LongWait,
    Pause,
    RowMigrationRequest,
    StepDropped,
    StepReport,
)
from hpcps.protocol.control import (
    DecisionReport,
    Done,
    DrainTo,
    Moved,
    ServerFacts,
    ServerLoad,
    StartTrace,
)
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.order_messages import OrderDigest, SampleSketch
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.logs import DETAIL

__all__ = ["CoordinatorService"]

logger = logging.getLogger(__name__)

_STALE_STEPS = 3
"""The mean staleness, in steps, that deserves a hint. By default a worker has at most two steps in flight."""
_SIZES_S = 30.0
"""The least time between two lines about batch sizes on the console."""


class CoordinatorService:
    """The coordinator of a job.

    Args:
        channel: the first server's channel.
        config: the run's settings.
        roles: the ranks of servers and workers.
        events: the event log.
        progress: displays the job's progress; None: print progress lines.

    Attributes:
        state: the state machine for batches.
    """

    def __init__(
        self,
        channel: Channel,
        config: RunConfig,
        *,
        roles: Roles,
        events: EventLog,
        progress: ProgressMeter | None = None,
    ) -> None:
        self._channel = channel
        self._config = config
        self._events = events
        self.roles = roles
        self._progress = progress or ProgressMeter(config, events)
        self._trace_requests = TraceRequests(events.folder) if events.folder is not None else None
        self.state = Coordinator(config, roles.workers, report=self._report)
        self._pauses = Pauses(len(roles.workers))
        self._has_reported_stale = False
        self._facts: dict[int, ServerFacts] = {}
        self._router: Router | None = None
        self._num_migrations = 0
        self._done: set[int] = set()
        self._route: Route | None = None
        self._deferred: list[ServerLoad | DrainTo] = []
        """Messages that could start a migration, held back while a checkpoint is in progress."""
        self._own_messages: list[ControlMessage] = []
        self._sizes: SharesEvent | None = None
        """The latest change of the batch sizes."""
        self._shown_sizes: tuple[int, ...] = ()
        self._sizes_due_s = 0.0
        self._headlines: dict[str, str] = {}
        """The latest of each kind of event. New groups plan their exchange again, mostly with the same result."""
        control_flow = ControlFlow(len(roles.workers))
        samples = SampleChecks(len(roles.workers))
        self._handlers: dict[type, Callable[[Any], Iterable[tuple[int, ControlMessage]] | None]] = {
            StepReport: self._on_report,
            LoaderOpen: self.state.on_loader,
            LocalStepsSupport: self.state.on_local_steps,
            RowMigrationRequest: self.state.on_row_migration,
            StepDropped: self.state.on_dropped,
            BarrierEnter: self.state.on_barrier,
            Pause: self._on_pause,
            ControlFlowCheck: control_flow.check,
            LongWait: control_flow.check_wait,
            SampleSketch: samples.check,
            OrderDigest: samples.check_order,
            ServerFacts: lambda facts: self._facts.update({facts.server: facts}),
            DecisionReport: self._on_decision,
            **dict.fromkeys((ServerLoad, DrainTo, Moved), self._on_routing),
        }
        """Each may return messages for workers."""

    @property
    def has_facts(self) -> bool:
        """True once every server has announced its capacity; a single-process job needs no announcement."""
        return len(self._facts) == len(self.roles.servers) or self.roles.is_single_process

    @property
    def migrating(self) -> bool:
        """True while a shard is moving to another server."""
        return self._num_migrations != 0

    @property
    def is_quiescent(self) -> bool:
        """True while no migration and no checkpoint is in progress."""
        return not (self.migrating or self.state.checkpoint_hook.saving)

    @property
    def route(self) -> Route:
        """The current route; valid after `open`."""
        assert self._route is not None
        return self._router.route if self._router is not None else self._route

    def open(self, route: Route, *, min_batch_size: int = 0) -> None:
        """Start managing the route; ``min_batch_size`` is the smallest local batch size that the model supports."""
        self.state.require_batch_size(min_batch_size)
        self._route = route
        announced = [self._facts[server] for server in sorted(self._facts)]
        rates = [each.bytes_per_s for each in announced]
        self.state.update_facts(
            lambda facts: with_route(facts, route, self._config, servers=self.roles.servers, rates=rates)
        )
        if route.num_servers > 1:
            self._router = Router(self._config, route, facts=announced, report=self._report)

    def take_own_messages(self) -> list[ControlMessage]:
        """Take the messages that the coordinator has sent to its own server."""
        own = self._own_messages
        self._own_messages = []
        return own

    def on_done(self, message: Done) -> None:
        """A worker is done. No further migration starts, because the servers exit soon."""
        self._done.add(message.rank)
        self.state.checkpoint_hook.on_worker_done(message.rank)
        self.state.progress.add(message)
        if len(self._done) == len(self.roles.workers):
            self._show_progress(is_last=True)

    def on_message(self, message: ControlMessage) -> None:
        """Handle a message from a worker or a server."""
        if type(message) not in self._handlers:
            raise version_error(f"cannot accept {type(message).__name__} on a server", rank=self._channel.rank)
        for rank, response in self._handlers[type(message)](message) or ():
            self.send_to_worker(rank, response)

    def send_to_servers(self, message: ControlMessage) -> None:
        """Send a message to every server; this one handles it at the end of its turn."""
        self._own_messages.append(message)
        for rank in self.roles.servers[1:]:
            self._channel.send(rank, encode_control(message))

    def send_to_worker(self, rank: int, message: ControlMessage) -> None:
        """Send a message to the worker with this world rank."""
        self._channel.send(rank, encode_control(message))

    def _send_to_workers(self, message: ControlMessage) -> None:
        for rank in self.roles.workers:
            if rank not in self._done:
                self.send_to_worker(rank, message)

    def _on_routing(self, message: ServerLoad | DrainTo | Moved) -> None:
        if not isinstance(message, Moved) and self.state.checkpoint_hook.saving:
            self._deferred.append(message)
            return
        if isinstance(message, ServerLoad):
            self._report_stale(message)
            self._progress.evidence.exchange.note_load(message.server, busy_s=message.busy_s, seconds=message.seconds)
            if len(self.roles.servers) == 1:
                return
        router = self._router
        if router is None:
            raise version_error(
                f"cannot accept {type(message).__name__}: there is no route between {len(self.roles.servers)} servers"
                " yet",
                rank=self._channel.rank,
            )
        if isinstance(message, Moved):
            self._num_migrations -= 1
            change, moves = router.on_moved(message)
            self._send_to_workers(change)
        elif isinstance(message, ServerLoad):
            moves = router.on_load(message)
        else:
            moves = router.on_drain(message)
        if self._done:  # the servers exit soon
            return
        for server, move in moves:
            self._num_migrations += 1
            if server == 0:
                self._own_messages.append(move)
            else:
                self._channel.send(self.roles.servers[server], encode_control(move))

    def _on_report(self, report: StepReport) -> list[Response]:
        self._progress.count(report)
        return self.state.on_report(report)

    def _on_decision(self, message: DecisionReport) -> None:
        self._report(message.event)
        self.state.update_facts(lambda facts: with_event(facts, message.event))

    def _on_pause(self, message: Pause) -> Iterable[tuple[int, ControlMessage]]:
        had_stopped = self._pauses.has_stopped_workers
        yield from self._pauses.on_pause(message)
        if had_stopped != self._pauses.has_stopped_workers:  # a group that has stopped training holds back no other
            yield from self.state.set_ssp(self._config.staleness.ssp if had_stopped else 0)

    def _report_stale(self, load: ServerLoad) -> None:
        """Hint, once per job, that a learning rate that works in sync mode may be too large at this staleness."""
        num_groups = len(self.state.grouping.groups)
        if load.staleness > _STALE_STEPS * num_groups and not self._has_reported_stale:
            self._has_reported_stale = True
            hint = "lower staleness.bound, set staleness.ssp, or use a smaller learning rate or momentum than in sync"
            reason = f"gradients are {load.staleness:.1f} versions old; {hint}"
            self._report(StaleEvent(step=load.version, staleness=load.staleness, num_groups=num_groups, reason=reason))

    def idle(self) -> float:
        """Poll checkpoints and trace requests, and show progress if due. Returns the seconds to the next display."""
        self.state.checkpoint_hook.poll()
        if self._deferred and not self.state.checkpoint_hook.saving:
            deferred = self._deferred
            self._deferred = []
            for message in deferred:
                self.on_message(message)
        now_s = time.monotonic()
        if self._trace_requests is not None and (name := self._trace_requests.poll(now_s)):
            self._send_to_workers(StartTrace(trace=name))
        if now_s >= self._progress.due_s:
            self._show_progress()
        return max(0.0, self._progress.due_s - now_s)

    def _show_progress(self, *, is_last: bool = False) -> None:
        self._show_sizes(is_last=is_last)
        self._progress.show(self.state.progress, is_async=len(self.state.grouping.groups) > 1, is_last=is_last)

    def _show_sizes(self, *, is_last: bool = False) -> None:
        """Log the current batch sizes, if they differ from the last logged ones and such a line is due."""
        is_due = is_last or time.monotonic() >= self._sizes_due_s
        if is_due and self._sizes and self._sizes.counts != self._shown_sizes:
            self._shown_sizes = self._sizes.counts
            self._sizes_due_s = time.monotonic() + _SIZES_S
            logger.info("%s", self._sizes)

    def _report(self, event: Event) -> None:
        self._events.write(event)
        self._progress.evidence.note(event)
        if isinstance(event, SharesEvent):
            is_unequal = max(event.counts) > min(event.counts) + 1  # the sizes start equal
            if (event.counts != self._sizes.counts) if self._sizes else is_unequal:
                self._sizes = event
                self._show_sizes()
            return
        if event.headline not in ("", self._headlines.get(event.name)):
            self._headlines[event.name] = event.headline
            logger.info("%s", event.headline)
        if str(event) != event.headline:
            logger.log(DETAIL if event.is_logged else logging.DEBUG, "%s", event)
