"""This rank among all the ranks of a test: how they agree, and how they use a channel together.

A rank's MPI belongs to its channel's thread while the channel lives, so a test that uses one runs as a body between
opening and closing, keeps what went wrong, and the ranks agree on it afterwards, on a communicator of their own.
"""

from __future__ import annotations

import faulthandler
import sys
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TypeVar

from mpi4py import MPI

from hpcps.comm.channel import Channel, Event, RequestHandle
from hpcps.comm.start import open_channel
from hpcps.core.config import CommConfig
from hpcps.core.layout import Roles
from hpcps.transport.world import World, open_world

T = TypeVar("T")
E = TypeVar("E")

DEADLINE_S = 20.0  # of a wait inside a test, well below the test's own limit


class Ranks:
    """All ranks of the run, for one test."""

    def __init__(self, comm: MPI.Intracomm, uncaptured: Callable[[], AbstractContextManager[None]]) -> None:
        self.comm = comm
        self._uncaptured = uncaptured
        self.rank = comm.rank
        self.size = comm.size

    def agree(self, problem: str = "") -> None:
        """Fail on all ranks together if one of them has a problem. Collective; no channel may be open."""
        found = [(rank, text) for rank, text in enumerate(self.comm.allgather(problem)) if text]
        if found:
            raise AssertionError("".join(f"\n[rank {rank}] {text}" for rank, text in found))

    def gather(self, value: T) -> list[T]:
        """Everyone's value, in rank order. Collective; no channel may be open."""
        return list(self.comm.allgather(value))

    def check(self, body: Callable[[], T]) -> T:
        """Run assertions on every rank and agree on their outcome."""
        value, problem = _attempt(body)
        self.agree(problem)
        return value  # type: ignore[return-value]

    def roles(self, num_servers: int) -> Roles:
        """The first ranks serve."""
        return Roles(servers=tuple(range(num_servers)), workers=tuple(range(num_servers, self.size)))

    def play(self, mode: str, num_servers: int, body: Callable[[Channel], T], *, hosts: int = 0) -> T:
        """Open a channel, run the body on it, close it, agree. Returns what the body returned.

        A rank that waits for one that failed ends at its deadline; ``close`` waits for it.

        Args:
            mode: of the channel.
            num_servers: the first ranks serve.
            body: gets the channel.
            hosts: play as if ranks were dealt to so many hosts in turn; 0: as it is.
        """
        world = open_world(versions="test")
        if hosts:
            ranks = [replace(facts, host=f"{facts.host}-{rank % hosts}") for rank, facts in enumerate(world.ranks)]
            world = replace(world, ranks=tuple(ranks))
        settings = CommConfig(mode=mode, deadline_s=DEADLINE_S)
        channel = open_channel(world, self.roles(num_servers).workers, settings)
        value, problem = _attempt(lambda: body(channel))
        try:
            channel.close()
        except Exception:  # the ranks cannot meet again: say why, here and now, and end all of them
            self._end_all(f"{problem}\nthe channel does not close: {traceback.format_exc()}")
        self.agree(problem)
        return value  # type: ignore[return-value]

    def _end_all(self, text: str) -> None:
        """Print a text and every stack past pytest's capture, then end all ranks."""
        with self._uncaptured():
            sys.stderr.write(f"\n[rank {self.rank}] {text}\n")
            sys.stderr.flush()
            faulthandler.dump_traceback(file=2)
        self.comm.Abort(1)


def free_world(world: World) -> None:
    """Give back the communicators of a world that got no channel."""
    world.control.Free()
    world.data.Free()


class Inbox:
    """Takes events off a channel by kind, in their order."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._kept: deque[Event] = deque()

    def take(self, kind: type[E], what: str) -> E:
        """The next event of a kind; waits for it."""
        while True:
            for event in self._kept:
                if isinstance(event, kind):
                    self._kept.remove(event)
                    return event
            self._channel.wait(lambda: self._channel.num_events > 0, what)
            self.poll()

    def all(self, kind: type[E]) -> list[E]:
        """All events of a kind that have arrived."""
        self.poll()
        found = [event for event in self._kept if isinstance(event, kind)]
        self._kept = deque(event for event in self._kept if not isinstance(event, kind))
        return found

    def poll(self) -> None:
        """Receive the pending events, without waiting."""
        self._kept.extend(self._channel.take())


def _attempt(body: Callable[[], T]) -> tuple[T | None, str]:
    try:
        return body(), ""
    except Exception:
        return None, traceback.format_exc()


def all_done(channel: Channel, handles: Sequence[RequestHandle], what: str) -> None:
    """Wait for all of them."""
    channel.wait(lambda: all(handle.done for handle in handles), what)
