"""The worker side of the two-hop exchange: it pushes the gradient in chunks and replaces it with the group's sum.

    backward    chunks become ready in plan order; each worker sends its ready count to the others on its node
    delegate    sums the node's gradients in shared memory in rank order, encodes, and pushes to the aggregator
    response    the delegate decodes it and copies it into every gradient of the node, or passes it to its device

With one node there is only the intra-node sum. In a collective plan MPI sums each chunk in place. Runs on the
progress thread only.
"""

from __future__ import annotations

import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import numpy as np

from hpcps.compression import dispatch
from hpcps.compression.encoder import Encoder
from hpcps.core.codecs import Codec
from hpcps.exchange.plan import ExchangePlan
from hpcps.exchange.wire import AGGREGATOR_HOP, RELAY_HOP, Wire
from hpcps.transport.base import NO_BYTES, Array, Bytes, Message
from hpcps.transport.in_order import InOrder
from hpcps.transport.tags import Tag

__all__ = ["Batch", "Member", "NodeMemory", "ResponseTarget", "Round"]

_PROGRESS = struct.Struct("<qq")
"""The sender's counts since the plan began: ready chunks, and gradients whose delegated chunks it has finished."""


class ResponseTarget(Protocol):
    """A worker's device, which receives each sum as it arrives."""

    def decode(self, number: int, codec: Codec, payload: Bytes) -> bool:
        """Queue the decoding of a response, which may be reused at once. Return False if the host must decode it."""

    def upload(self, number: int) -> None:
        """Queue the copy of a chunk's sum from this worker's host gradient."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeMemory:
    """A node's memory for one segment: each worker's gradient in rank order, and the node's residual, if any."""

    gradients: Sequence[Array]
    residual: Array | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """Chunks that became ready together.

    Args:
        stop: all chunks below this number are ready.
        is_on_host: returns whether the device has copied or encoded them; None if they are on the host already.
        on_device: by number, the chunks of a collective plan that MPI sums in device memory.
    """

    stop: int
    is_on_host: Callable[[], bool] | None = None
    on_device: Mapping[int, Array] = field(default_factory=dict)


@dataclass(slots=True, kw_only=True)
class Round:
    """The exchange of one gradient.

    Args:
        finish: called when this worker's gradient holds the sum.
        is_node_sum: the devices have already summed the node's gradients, and each delegate holds its chunks.
        target: receives this delegate's sums, which the node's devices then share; None to deliver them on the host.
        ready_s: the time of each batch.
        ended_s: end time.
        num_not_finite: by segment, the non-finite elements that this delegate's codec found.
    """

    finish: Callable[[], None]
    is_node_sum: bool = False
    target: ResponseTarget | None = None
    ready_s: list[float] = field(default_factory=list)
    ended_s: float = 0.0
    num_not_finite: Counter[int] = field(default_factory=Counter)


@dataclass(slots=True, eq=False)
class _Task:
    """A chunk for which this worker is the delegate."""

    number: int
    segment: int
    aggregator: int
    """The relay of this worker's rack, if the plan has racks."""
    root: int | None
    """The only member that gets the sum; None if all do."""
    gradients: list[Array]
    raw: list[Bytes]
    """Byte views of ``gradients``."""
    encoder: Encoder
    response: Codec
    incoming: Bytes
    """The buffer of an encoded response."""


class Member:
    """One worker's side of the exchange, on this rank's streams."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire
        self._transport = transport = wire.transport
        self._tasks: list[_Task] = []
        self._num_chunks = self._local_index = 0
        self._is_only_node = True
        self._collective_size = 0
        """Number of workers in a collective plan, else 0."""
        self._on_device: dict[int, Array] = {}
        self._peers: dict[int, tuple[int, int]] = {}
        """The last progress report of each other worker on the node."""
        self._num_ready = self._num_finished = self._num_rounds = self._num_open = 0
        self._round: Round | None = None
        self._batches = InOrder(transport)
        self._waiting: deque[_Task] = deque()
        transport.handlers[Tag.PROGRESS] = self._on_progress

    def configure(self, plan: ExchangePlan, memory: Sequence[NodeMemory]) -> dict[int, Encoder]:
        """Switch to a new plan. No worker on the node may have a gradient in flight.

        Args:
            plan: the plan.
            memory: the node's memory, by segment.

        Returns: by number, the encoders of this delegate's chunks. Other threads may use one until its chunk is ready.
        """
        self._transport.wake_interval_s = plan.wake_interval_s
        rank = self._transport.rank
        node = plan.node_of(rank)
        self._local_index = plan.nodes[node].index(rank)
        self._is_only_node = len(plan.nodes) == 1
        self._num_chunks = len(plan.chunks)
        self._collective_size = len(plan.nodes) * plan.is_collective
        self._peers = {peer: (0, 0) for peer in plan.nodes[node] if peer != rank}
        self._num_ready = self._num_finished = self._num_rounds = 0
        numbers = [number for number in range(self._num_chunks) if plan.delegate(node, number) == rank]
        self._tasks = [_make_task(plan, number, node, memory) for number in numbers]
        self._hop = RELAY_HOP if plan.racks else AGGREGATOR_HOP
        return {task.number: task.encoder for task in self._tasks}

    def begin(self, round_: Round) -> None:
        """Start the exchange of the next gradient."""
        self._round, self._waiting, self._num_open = round_, deque(self._tasks), len(self._tasks)

    def submit(self, batch: Batch) -> None:
        """Submit chunks that are ready or are being copied from a device."""
        self._batches.call(partial(self._take_batch, batch), when=batch.is_on_host)

    @property
    def _target(self) -> ResponseTarget | None:
        return None if self._round is None else self._round.target

    @property
    def _holder(self) -> int:
        """Index in the node of the worker whose gradient holds the node's sums."""
        return self._local_index if self._round is not None and self._round.is_node_sum else 0

    def _take_batch(self, batch: Batch) -> None:
        assert self._round is not None  # set by `begin`
        self._on_device.update(batch.on_device)
        self._round.ready_s.append(time.monotonic())
        self._num_ready = self._num_rounds * self._num_chunks + batch.stop
        self._send_progress()
        self._advance()

    def _send_progress(self) -> None:
        for peer in self._peers:
            self._transport.send(peer, Tag.PROGRESS, _PROGRESS.pack(self._num_ready, self._num_finished))

    def _on_progress(self, message: Message) -> None:
        self._peers[message.source] = _PROGRESS.unpack(message.head)
        message.release()
        self._advance()

    def _advance(self) -> None:
        """Push every chunk that is ready on all workers of the node."""
        round_ = self._round
        if round_ is None:
            return
        num_ready = min([self._num_ready, *(ready for ready, _ in self._peers.values())])
        stop = num_ready - self._num_rounds * self._num_chunks
        while self._waiting and self._waiting[0].number < stop:
            self._push(self._waiting.popleft(), round_)
        self._end_if_complete()

    def _push(self, task: _Task, round_: Round) -> None:
        if self._collective_size:
            self._start_collective(task)
            return
        if self._peers and not round_.is_node_sum:
            others = task.raw[1:]
            dispatch.decode_accumulate(task.gradients[0], others, [0] * len(others), [1.0] * len(others))
        if self._is_only_node:
            self._distribute(task)
            return
        _, payload, num_not_finite = task.encoder.encode(task.gradients[self._holder])
        if num_not_finite:
            round_.num_not_finite[task.segment] += num_not_finite
        raw = task.raw[self._holder]
        # The response cannot arrive before the aggregator has the whole push, so both can use the gradient's memory.
        into = raw if task.response is Codec.NONE else task.incoming
        self._wire.read(task.aggregator, self._hop.response, into, partial(self._on_response, task))
        self._wire.write(task.aggregator, self._hop.push, payload, raw_bytes=raw.size)

    def _start_collective(self, task: _Task) -> None:
        on_device = self._on_device.pop(task.number, None)
        if on_device is not None:
            self._transport.reduce(on_device, self._close_task)
        else:
            self._transport.reduce(task.gradients[0], partial(self._distribute, task), root=task.root)
        num_passes = 2 if task.root is None else 1  # the library's traffic is unknown, so count the lower bound
        moved = num_passes * task.raw[0].size * (self._collective_size - 1) // self._collective_size
        self._wire.sent_bytes += moved
        self._wire.raw_bytes += moved
        self._wire.received_bytes += moved

    def _on_response(self, task: _Task, payload: Bytes) -> None:
        if task.response is Codec.NONE:
            task.raw[self._holder][: payload.size] = payload  # numpy skips this if it is there already
        elif self._target is not None and self._target.decode(task.number, task.response, payload):
            self._close_task()
            return
        else:
            dispatch.decode(task.response, payload, task.gradients[self._holder])
        self._distribute(task)

    def _distribute(self, task: _Task) -> None:
        """Copy the sum of a chunk to the workers of the node that need it."""
        if task.root not in (None, self._transport.rank):
            self._close_task()
            return
        if self._target is not None:
            self._target.upload(task.number)
        elif self._peers:
            total = task.raw[self._holder]
            for raw in task.raw if task.root is None else (task.raw[self._local_index],):
                if raw is not total:
                    np.copyto(raw, total)
        self._close_task()

    def _close_task(self) -> None:
        self._num_open -= 1
        if self._num_open == 0:
            self._end_if_complete()

    def _end_if_complete(self) -> None:
        round_ = self._round
        following = self._num_rounds + 1
        if round_ is None or self._num_open or self._num_ready < following * self._num_chunks:
            return
        if self._num_finished < following:
            self._num_finished = following
            self._send_progress()
        if all(finished >= following for _, finished in self._peers.values()):
            self._round = None
            self._num_rounds += 1
            round_.ended_s = time.monotonic()
            round_.target = None  # the round is kept for its timings and must not keep device buffers alive
            round_.finish()


def _make_task(plan: ExchangePlan, number: int, node: int, memory: Sequence[NodeMemory]) -> _Task:
    chunk = plan.chunks[number]
    shared = memory[chunk.segment]
    response = plan.response_codec(chunk)
    gradients = [gradient[chunk.begin : chunk.end] for gradient in shared.gradients]
    residual = None if shared.residual is None else shared.residual[chunk.begin : chunk.end]
    return _Task(
        number=number,
        segment=chunk.segment,
        aggregator=plan.first_hop(node, number),
        root=chunk.owner if plan.is_sharded else None,
        gradients=gradients,
        raw=[gradient.view(np.uint8) for gradient in gradients],
        encoder=Encoder(plan.push_codec(chunk, node), chunk.numel, plan.segments[chunk.segment].dtype, shared=residual),
        response=response.codec,
        incoming=NO_BYTES if response.codec is Codec.NONE else np.empty(response.wire_bytes(chunk.numel), np.uint8),
    )
