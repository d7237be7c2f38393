"""A worker's control messages: sends them, dispatches incoming ones to handlers, and stores refusals until they are
read.

Messages are processed only while the worker waits or polls. A feature adds its handlers with `ControlClient.register`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, TypeVar

from hpcps.comm.channel import BulkMessage, Channel, Control, PullResponse, RequestHandle
from hpcps.comm.tracing import WorkerTraces
from hpcps.core.layout import Roles
from hpcps.errors import version_error
from hpcps.protocol.batch_messages import BarrierLeave, StepDropped
from hpcps.protocol.control import (
    ClockSync,
    RegisterResponse,
    RouteChange,
    ServerFacts,
    StartTrace,
    StateResponse,
)
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.control_wire import decode_control, encode_control

__all__ = ["ControlClient"]

_Message = TypeVar("_Message")

_LONG_WAIT_S = 5.0
"""Longer than most waits for a straggler, so that `ControlClient.on_long_wait` rarely runs in a healthy job."""


class ControlClient:
    """Control messages between one worker and the servers.

    Args:
        channel: this rank's channel.
        roles: the ranks of servers and workers.
        on_response: handles pull responses.
        on_news: handles the messages that concern the data plane.
        traces: handles trace requests and clock ticks.
    """

    def __init__(
        self,
        channel: Channel,
        *,
        roles: Roles,
        on_response: Callable[[PullResponse], None],
        on_news: Callable[[RouteChange | StepDropped], None],
        traces: WorkerTraces,
    ) -> None:
        self._channel = channel
        self._roles = roles
        self._on_response = on_response
        self._traces = traces
        self._refusals: list[str] = []
        self._barriers_left = 0
        self._states: dict[int, bytes] = {}
        """Serialized optimizer state from the servers, by shard key."""
        self.facts: dict[int, ServerFacts] = {}
        self.on_bulk: Callable[[BulkMessage], None] = BulkMessage.release
        """Handles bulk messages."""
        self.on_long_wait: Callable[[], None] = lambda: None
        """Runs once in each long `wait`."""
        self._handlers: dict[type, Callable[[Any], object]] = dict.fromkeys((RouteChange, StepDropped), on_news)
        self.register(BarrierLeave, self._on_barrier)
        self.register(RegisterResponse, lambda response: self._refusals.append(response.refusal))
        self.register(StateResponse, lambda state: self._states.update({state.key: state.body}))
        self.register(ServerFacts, lambda facts: self.facts.update({facts.server: facts}))
        self.register(StartTrace, lambda request: traces.request(request.trace))

    def register(self, kind: type[_Message], handler: Callable[[_Message], object]) -> None:
        """Call a handler for every incoming control message of a class."""
        self._handlers[kind] = handler

    # --- out -------------------------------------------------------------------------------------------

    def send_to_coordinator(self, message: ControlMessage) -> None:
        """Send a message to the coordinator, which runs on the first server."""
        self._channel.send(self._roles.servers[0], encode_control(message))

    def send_to_servers(self, message: ControlMessage) -> None:
        """Send a message to every server."""
        data = encode_control(message)
        for server in self._roles.servers:
            self._channel.send(server, data)

    def send_to_server(self, server: int, message: ControlMessage) -> None:
        """Send a message to the server with this index."""
        self._channel.send(self._roles.servers[server], encode_control(message))

    # --- in --------------------------------------------------------------------------------------------

    def wait(
        self,
        what: str,
        *,
        until: Callable[[], bool] | None = None,
        handles: Sequence[RequestHandle] = (),
        num_missing: Callable[[], int] = lambda: 1,
    ) -> None:
        """Process events until a condition holds and all handles are done.

        Args:
            what: names what is awaited, for the timeout error.
            until: the condition, checked after every poll; it may start more work.
            handles: pending operations; ``until`` may add to them.
            num_missing: returns how many more events the condition needs. The thread wakes when half of them have
                arrived, because a wakeup costs more than processing an event.
        """
        end_s = time.monotonic() + self._channel.deadline_s
        long_s = time.monotonic() + _LONG_WAIT_S
        while True:
            self.process()
            ready = until is None or until()
            if ready and all(handle.done for handle in handles):
                return
            now_s = time.monotonic()
            if now_s >= long_s:
                long_s = math.inf
                self.on_long_wait()
            num_events = -(-num_missing() // 2)
            should_wake = partial(self._should_wake, num_events, handles if ready else None)
            self._channel.wait(should_wake, what, deadline_s=end_s - now_s, at_most_s=long_s - now_s)

    def ask(self, request: ControlMessage, kind: type[_Message], what: str) -> _Message:
        """Send a message to the coordinator, and wait for its response of some class."""
        responses: list[_Message] = []
        self.register(kind, responses.append)
        self.send_to_coordinator(request)
        self.wait(what, until=lambda: bool(responses))
        return responses.pop()

    def wait_at_most(self, seconds: float, until: Callable[[], bool]) -> bool:
        """Process events until a condition holds or the time is up; return whether it holds."""
        end_s = time.monotonic() + seconds
        self.process()
        while not until():
            left_s = end_s - time.monotonic()
            if left_s <= 0:
                return False
            self._channel.wait_events(left_s)
            self.process()
        return True

    def process(self) -> None:
        """Process the events that have arrived."""
        for event in self._channel.take():
            if isinstance(event, PullResponse):
                self._on_response(event)
            elif isinstance(event, BulkMessage):
                self.on_bulk(event)
            elif isinstance(event, Control):
                message = decode_control(event.data)
                self._dispatch(message, event.came_s)

    def wait_facts(self) -> dict[int, ServerFacts]:
        """Wait for the capabilities of every server, and return them by server index."""
        num_servers = len(self._roles.servers)
        self.wait("every server's capabilities", until=lambda: len(self.facts) == num_servers)
        return self.facts

    def wait_refusals(self) -> list[str]:
        """Wait for every server's response to the shard layout: the reason for a refusal, or an empty string."""
        num_servers = len(self._roles.servers)
        self.wait("every server to accept the shard layout", until=lambda: len(self._refusals) == num_servers)
        refusals = self._refusals
        self._refusals = []
        return refusals

    def wait_states(self, keys: Collection[int]) -> dict[int, bytes]:
        """Wait until the servers have responded to the downloads or uploads of some shards."""
        self.wait("the servers to send or take the state of shards", until=lambda: self._states.keys() >= set(keys))
        states = self._states
        self._states = {}
        return states

    def wait_barrier(self, index: int) -> None:
        """Wait until all workers have arrived at a barrier."""
        self.wait(f"the other workers at barrier {index}", until=lambda: self._barriers_left >= index)

    # --- internals -------------------------------------------------------------------------------------

    def _should_wake(self, num_events: int, handles: Sequence[RequestHandle] | None) -> bool:
        return self._channel.num_events >= num_events or (
            handles is not None and all(handle.done for handle in handles)
        )

    def _on_barrier(self, message: BarrierLeave) -> None:
        self._barriers_left = max(self._barriers_left, message.index)

    def _dispatch(self, message: ControlMessage, arrived_s: float) -> None:
        if handler := self._handlers.get(type(message)):
            handler(message)
        elif isinstance(message, ClockSync):
            self._traces.on_tick(message, arrived_s)
        else:
            raise version_error(f"cannot accept {type(message).__name__} on a worker", rank=self._channel.rank)
