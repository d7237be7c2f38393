"""Collectives among the workers. This module knows nothing of shards."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from hpcps.comm.channel import Array, Channel, RequestHandle
from hpcps.core.config import RunConfig
from hpcps.core.events import ExchangeEvent, OptimizerEvent, PathEvent, ScriptEvent, TopologyEvent
from hpcps.core.layout import Group, Grouping, Roles
from hpcps.protocol.batch_messages import LocalStepsSupport
from hpcps.protocol.control import DecisionReport
from hpcps.worker.columns import RowFormat, Rows
from hpcps.worker.control_client import ControlClient

__all__ = ["WorkerCollectives"]


class WorkerCollectives:
    """One worker's group membership and collectives; the base of `WorkerClient`.

    Attributes:
        group: this worker's group in ``grouping``.
        num_regroupings: how often the members of any group have changed.
        reductions: the value of ``comm.reduce`` for a group of all workers, by where the optimizer runs. A checkpoint
            keeps it, because the order of summation affects the rounding.
        reported_reductions: the last reported value for this worker's group, by the same keys.
        has_racks: a survey of the links has found hosts that share an uplink.
        before_collective: if set, runs before each all-reduce, broadcast or barrier of all workers.
    """

    def __init__(self, channel: Channel, config: RunConfig, *, roles: Roles, control: ControlClient) -> None:
        self.channel = channel
        self.config = config
        self.roles = roles
        self.control = control
        self.rank = channel.rank
        self.group = Group(index=0, workers=roles.workers)
        self.grouping = Grouping(generation=0, groups=(self.group,))
        self.num_regroupings = 0
        self.reductions: dict[str, str] = {}
        self.reported_reductions: dict[str, str] = {}
        self.has_racks = False
        self.before_collective: Callable[[], None] | None = None

    def spans_hosts(self, ranks: Iterable[int]) -> bool:
        """Whether these ranks are on more than one host."""
        return len(set(map(self.channel.transport.memory_of, ranks))) > 1

    def crosses_network(self, ranks: Iterable[int]) -> bool:
        """Like `spans_hosts`, but by the hosts' names: ranks of one host that share no memory have no link to save."""
        return len(set(map(self.channel.transport.host_of, ranks))) > 1

    @property
    def link_bytes_per_s(self) -> float:
        """The bandwidth of the job's slowest link, real or emulated, the same on all workers; 0 on one host."""
        return self.channel.transport.link.effective_rate(self.channel.slowest_link_bytes_per_s)

    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        """Start an in-place sum: of a small buffer over the group, or of any buffer over all workers."""
        if everyone:
            self.announce_collective()
        return self.channel.allreduce(buffer, everyone=everyone)

    def sum_(self, buffer: Array, what: str, *, everyone: bool = False) -> None:
        """Like `allreduce`, but wait for the sum. ``what`` names the wait in timeout errors."""
        self.control.wait(what, handles=(self.allreduce(buffer, everyone=everyone),))

    def announce_collective(self) -> None:
        """Run ``before_collective``."""
        if self.before_collective is not None:
            self.before_collective()

    def gather(self, row: Sequence[float], what: str, *, everyone: bool = True) -> Array:
        """All-gather one row per worker, or per group member. ``what`` names the wait in timeout errors."""
        ranks = self.roles.workers if everyone else self.group.workers
        rows = np.zeros((len(ranks), len(row)))
        rows[ranks.index(self.rank)] = row
        self.sum_(rows.reshape(-1), what, everyone=everyone)
        return rows

    def gather_named(self, what: str, **fields: float | list[Any]) -> Rows:
        """All-gather named numbers, or lists of numbers, from all workers."""
        row_format = RowFormat.of(fields)
        return row_format.unpack(self.gather(row_format.pack(**fields), what))

    def gather_group(self, row: Sequence[float], what: str) -> Array:
        """All-gather one row per member. In a group of all workers this counts as a collective of all workers."""
        if len(self.grouping.groups) == 1:
            self.announce_collective()
        # On the communicator of all workers it could pair with the job.sum of a worker that takes no step.
        return self.gather(row, what, everyone=False)

    def gather_bytes(self, data: bytes, what: str) -> list[bytes]:
        """All-gather data of any length from each worker."""
        sizes = self.gather([len(data)], what)[:, 0]
        buffers = {rank: np.empty(int(size), np.uint8) for rank, size in zip(self.roles.workers, sizes, strict=True)}
        buffers[self.rank][:] = np.frombuffer(data, np.uint8)
        self.control.wait(what, handles=[self.channel.broadcast(buffer, rank) for rank, buffer in buffers.items()])
        return [buffers.pop(rank).tobytes() for rank in self.roles.workers]

    def wait_for_workers(self, what: str) -> None:
        """Wait for all workers, without involving the servers."""
        self.gather([0.0], what)

    def broadcast(self, buffer: Array, *, source: int = 0, everyone: bool = True) -> None:
        """Broadcast a buffer in place to all workers, or to the group; ``source`` is an index among those."""
        if everyone or len(self.grouping.groups) == 1:
            self.announce_collective()
            handle = self.channel.broadcast(buffer, self.roles.workers[source])
        else:
            if self.rank != self.group.workers[source]:
                buffer[...] = 0
            handle = self.allreduce(buffer.reshape(-1).view(np.uint8))
        self.control.wait("the first worker's values", handles=(handle,))

    def broadcast_bytes(self, data: bytes, *, source: int = 0, everyone: bool = True) -> bytes:
        """Like `broadcast`; ``data`` is ignored on all workers but the source."""
        size = np.array([len(data)], np.int64)
        self.broadcast(size, source=source, everyone=everyone)
        is_source = self.rank == (self.roles.workers if everyone else self.group.workers)[source]
        buffer = np.frombuffer(data, np.uint8).copy() if is_source else np.empty(int(size[0]), np.uint8)
        self.broadcast(buffer, source=source, everyone=everyone)
        return buffer.tobytes()

    def report_local_steps(self, *, is_supported: bool) -> None:
        """Tell the coordinator whether groups can step their own optimizers. Only the first worker sends it."""
        if self.rank == self.roles.workers[0]:
            self.control.send_to_coordinator(LocalStepsSupport(rank=self.rank, is_supported=is_supported))

    def report(self, event: OptimizerEvent | ExchangeEvent | PathEvent | ScriptEvent | TopologyEvent) -> None:
        """Have the coordinator log a decision that all workers share. Only the first worker sends it."""
        if self.rank == self.roles.workers[0]:
            self.control.send_to_coordinator(DecisionReport(rank=self.rank, event=event))
