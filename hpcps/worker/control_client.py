"""A worker's mail: what servers tell it is kept until somebody asks; who waits takes in what comes. Decides nothing."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from functools import partial

from hpcps.checkpoint.messages import Held, Place, Recovered, Saved
from hpcps.comm.channel import BulkMessage, Channel, Control, PullResponse, RequestHandle
from hpcps.coordinator.costs import KnownTerms
from hpcps.core.plan import Roles
from hpcps.errors import ProtocolError
from hpcps.protocol.control import (
    AskTrace,
    BarrierLeave,
    BatchAssignment,
    ControlMessage,
    DecodeCosts,
    Memory,
    RegisterReply,
    RouteChange,
    ServerFacts,
    StepDropped,
    Tick,
)
from hpcps.protocol.control_wire import check_sender, decode_control, encode_control
from hpcps.telemetry.tracing import WorkerTraces

__all__ = ["ControlClient"]


class ControlClient:
    """Messages between one worker and the servers.

    Args:
        channel: this rank's channel.
        roles: who serves and who works.
        on_answer: gets every answer at once.
        on_news: told at once of what concerns the data plane.
        traces: likewise of what concerns them.
    """

    def __init__(
        self,
        channel: Channel,
        *,
        roles: Roles,
        on_response: Callable[[PullResponse], None],
        on_news: Callable[[RouteChange | DecodeCosts | StepDropped], None],
        traces: WorkerTraces,
    ) -> None:
        self._channel = channel
        self._roles = roles
        self._on_response = on_response
        self._on_news = on_news
        self._traces = traces
        self._orders: dict[tuple[int, int, int], BatchAssignment] = {}
        self._terms = KnownTerms()
        self._replies: list[str] = []
        self._held: dict[str, set[int]] = {}
        """By folder of a checkpoint: servers that have a copy of what belongs to it."""
        self._saved: dict[str, Saved] = {}
        """By folder."""
        self._place: Place | None = None
        self._recovered: Recovered | None = None
        self._barriers_left = 0
        self._memories: dict[int, bytes] = {}
        """By shard: what servers told of optimizers."""
        self.facts: dict[int, ServerFacts] = {}
        self.on_bulk: Callable[[BulkMessage], None] = BulkMessage.release
        """Gets every parcel at once."""

    # --- out -------------------------------------------------------------------------------------------

    def send_to_coordinator(self, message: ControlMessage) -> None:
        """Send a message to the first server."""
        self._channel.send(self._roles.servers[0], encode_control(message))

    def send_to_servers(self, message: ControlMessage) -> None:
        """Send a message to every server."""
        data = encode_control(message)
        for server in self._roles.servers:
            self._channel.send(server, data)

    def send_to_server(self, server: int, message: ControlMessage) -> None:
        """Send a message to one server (an index)."""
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
        """Take in events until a condition holds and all tickets are done.

        Args:
            what: what is waited for, for the error.
            until: the condition, asked after every look at the events; it may start more work.
            handles: operations under way; ``until`` may add to them.
            num_missing: events without which the condition cannot hold; they are looked at by halves, for to wake a
                thread costs more than to look at an event.
        """
        end_s = time.monotonic() + self._channel.deadline_s
        while True:
            self.process()
            ready = until is None or until()
            if ready and all(handle.done for handle in handles):
                return
            left_s = end_s - time.monotonic()
            num_events = -(-num_missing() // 2)
            self._channel.wait(partial(self._news, num_events, handles if ready else None), what, deadline_s=left_s)

    def wait_a_little(self, seconds: float, until: Callable[[], bool]) -> bool:
        """Take in events until a condition holds, for so long at most; True if it does."""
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
        """Take in what has come."""
        for event in self._channel.take():
            if isinstance(event, PullResponse):
                self._on_response(event)
            elif isinstance(event, BulkMessage):
                self.on_bulk(event)
            elif isinstance(event, Control):
                message = decode_control(event.data)
                check_sender(message, event.source, servers=self._roles.servers, workers=self._roles.workers)
                self._keep(message, event.came_s)

    def wait_facts(self) -> dict[int, ServerFacts]:
        """Wait until every server has said what it can do; by index of the server."""
        num_servers = len(self._roles.servers)
        self.wait("every server to say what it can do", until=lambda: len(self.facts) == num_servers)
        return self.facts

    def wait_replies(self) -> list[str]:
        """Wait until every server has answered the plan; an answer is the reason of a refusal, or empty."""
        num_servers = len(self._roles.servers)
        self.wait("every server to accept the plan", until=lambda: len(self._replies) == num_servers)
        replies, self._replies = self._replies, []
        return replies

    def wait_assignment(self, loader: int, epoch: int, index: int) -> BatchAssignment:
        """Wait for the order that answers a request."""
        name = (loader, epoch, index)
        self.wait(f"batch {index} of epoch {epoch}", until=lambda: name in self._orders)
        return self._orders.pop(name)

    def wait_optimizer_state(self, keys: Collection[int]) -> dict[int, bytes]:
        """Wait until servers have told what optimizers remember of some shards, or taken what they are to remember."""
        self.wait("what the servers' optimizers remember", until=lambda: self._memories.keys() >= set(keys))
        memories, self._memories = self._memories, {}
        return memories

    def wait_held(self, place: str) -> None:
        """Wait until all servers hold what is saved to a folder."""
        num_servers = len(self._roles.servers)
        self.wait("all to save a checkpoint", until=lambda: len(self._held.get(place, ())) == num_servers)
        del self._held[place]

    def wait_place(self, why: str) -> Place:
        """Wait for the answer to whether all is to be saved now."""
        self.wait(why, until=lambda: self._place is not None)
        place, self._place = self._place, None
        assert place is not None
        return place

    def wait_saved(self, place: str) -> Saved:
        """Wait for what became of the checkpoint that all have just saved to a folder."""
        self.wait("the servers to write a checkpoint", until=lambda: place in self._saved)
        saved = self._saved[place]
        self._saved.clear()  # nobody waits for those before
        return saved

    def wait_recovered(self) -> Recovered:
        """Wait until the servers have gone on from a checkpoint, or know of none."""
        self.wait("the servers to read a checkpoint", until=lambda: self._recovered is not None)
        recovered, self._recovered = self._recovered, None
        assert recovered is not None
        return recovered

    def wait_barrier(self, index: int) -> None:
        """Wait until all workers have arrived at a barrier."""
        self.wait(f"the other workers at barrier {index}", until=lambda: self._barriers_left >= index)

    # --- inside ----------------------------------------------------------------------------------------

    def _news(self, num_events: int, handles: Sequence[RequestHandle] | None) -> bool:
        return self._channel.num_events >= num_events or (
            handles is not None and all(handle.done for handle in handles)
        )

    def _keep(self, message: ControlMessage, came_s: float) -> None:
        if isinstance(message, BatchAssignment):
            self._orders[message.loader, message.epoch, message.index] = self._terms.fill(message)
        elif isinstance(message, RouteChange | DecodeCosts | StepDropped):
            self._on_news(message)
        elif isinstance(message, BarrierLeave):
            self._barriers_left = max(self._barriers_left, message.index)
        elif isinstance(message, RegisterReply):
            self._replies.append(message.refusal)
        elif isinstance(message, Held):
            self._held.setdefault(message.place, set()).add(message.server)
        elif isinstance(message, Saved):
            self._saved[message.place] = message
        elif isinstance(message, Place):
            self._place = message
        elif isinstance(message, Recovered):
            self._recovered = message
        elif isinstance(message, Memory):
            self._memories[message.key] = message.body
        elif isinstance(message, ServerFacts):
            self.facts[message.server] = message
        elif isinstance(message, AskTrace):
            self._traces.ask(message.trace)
        elif isinstance(message, Tick):
            self._traces.on_tick(message, came_s)
        else:
            raise ProtocolError(
                f"cannot accept {type(message).__name__} on a worker; run the same hpcps on every rank",
                rank=self._channel.rank,
            )
