"""Messages of tensors and numbers between two workers, over the job's channel. Sending never waits.

The script's process group is left alone: its collectives must stay in the script's order, and cannot be given up.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import TypeAlias

import msgspec
import numpy as np
import torch

from hpcps.comm.channel import BulkMessage
from hpcps.ddp.rows.calls import Leaves, as_bytes
from hpcps.errors import ChannelError
from hpcps.exchange.planner import find_topology
from hpcps.worker.context import WorkerContext

__all__ = ["Key", "Mail"]

Key: TypeAlias = tuple[int, int, str]
"""The step, the number of the call in it, and what a message is. Those with one sender and key keep their order."""

_HOST_BYTES_PER_S = 2e9


class _Tensor(msgspec.Struct, array_like=True):
    dtype: str
    shape: list[int]


class _Head(msgspec.Struct, array_like=True):
    key: Key
    leaves: list[_Tensor | int | float | None]


_DECODER = msgspec.msgpack.Decoder(_Head)


class Mail:
    """One worker's mailbox. Peers are named by their worker index."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._ranks = worker.roles.workers
        self._boxes: defaultdict[tuple[int, Key], deque[Leaves]] = defaultdict(deque)
        self._s_per_byte: list[float] = []
        worker.client.control.on_bulk = self._on_message

    def send(self, peer: int, key: Key, leaves: Sequence[object]) -> None:
        """Send copies of some leaves. Reading a tensor waits for its device."""
        head = _Head(key, [])
        parts = []
        for leaf in leaves:
            if isinstance(leaf, torch.Tensor):
                head.leaves.append(_Tensor(str(leaf.dtype).removeprefix("torch."), list(leaf.shape)))
                parts.append(as_bytes(leaf))
            else:
                head.leaves.append(leaf)  # type: ignore[arg-type]
        self._worker.client.channel.bulk_parts(self._ranks[peer], msgspec.msgpack.encode(head), parts)

    def peek(self, peer: int, key: Key) -> Leaves | None:
        """Return a message that has been read from the channel, and leave it in its box."""
        box = self._boxes.get((peer, key))
        return box[0] if box else None

    def wait(self, peer: int, until: Callable[[], bool], *, at_most_s: float = math.inf) -> bool:
        """Read messages until a condition holds, and return whether it does. The time is not this worker's work."""
        control = self._worker.client.control
        with self._worker.metrics.waiting():
            if math.isfinite(at_most_s):
                return control.wait_at_most(at_most_s, until)
            control.wait(f"rank {self._ranks[peer]}, which shares the rows of a batch with this one", until=until)
        return True

    def receive(self, peer: int, key: Key) -> Leaves:
        """Wait for a message, and take it. Its tensors are on the host."""
        if self.peek(peer, key) is None:
            self.wait(peer, lambda: self.peek(peer, key) is not None)
        box = self._boxes[peer, key]
        leaves = box.popleft()
        if not box:
            del self._boxes[peer, key]
        return leaves

    def broadcast(self, key: Key, leaves: Leaves) -> Leaves:
        """Return the first worker's leaves. Collective over the workers."""
        if self._worker.worker_index:
            return self.receive(0, key)
        for peer in range(1, len(self._ranks)):
            self.send(peer, key, leaves)
        return leaves

    def discard(self, is_stale: Callable[[Key], bool]) -> None:
        """Drop the messages that nothing will ask for."""
        for peer, key in [each for each in self._boxes if is_stale(each[1])]:
            del self._boxes[peer, key]

    def s_per_byte(self) -> list[float]:
        """Return the time per byte to each worker. The first call is collective over the workers."""
        self._s_per_byte = self._s_per_byte or self._measure_links()
        return self._s_per_byte

    def _measure_links(self) -> list[float]:
        """Return the time per byte to each worker. Collective over the workers."""
        client = self._worker.client
        ranks = client.roles.workers
        topology = find_topology(ranks, client.roles.servers, client.channel.transport.memory_of)
        hosts = [next(number for number, host in enumerate(topology.nodes) if rank in host) for rank in ranks]
        table = np.zeros((len(topology.hosts), 3))
        if len(topology.nodes) > 1:
            if client.rank == ranks[0]:
                rates = client.links.rates(topology)
                table[:] = [(each.link_bytes_per_s, each.rack, each.uplink_bytes_per_s) for each in rates]
            client.broadcast(table)
        own = hosts[self._worker.worker_index]

        def rate(host: int) -> float:
            links, racks, uplinks = table[[own, host]].T
            return _HOST_BYTES_PER_S if host == own else min(*links, *(uplinks if np.ptp(racks) else ()))

        return [1 / float(rate(host)) for host in hosts]

    def _on_message(self, message: BulkMessage) -> None:
        head = _DECODER.decode(message.head)
        leaves: Leaves = []
        start = 0
        for leaf in head.leaves:
            if isinstance(leaf, _Tensor):
                dtype = getattr(torch, leaf.dtype)
                stop = start + math.prod(leaf.shape) * dtype.itemsize
                if not start <= stop <= message.body.size:
                    raise ChannelError(f"cannot read the rows of rank {message.source}: the message is cut short")
                tensor = torch.empty(leaf.shape, dtype=dtype, device="cpu")
                if stop > start:
                    tensor.view(-1).view(torch.uint8).numpy()[:] = message.body[start:stop]
                start = stop
                leaves.append(tensor)
            else:
                leaves.append(leaf)
        message.release()
        self._boxes[self._ranks.index(message.source), head.key].append(leaves)
