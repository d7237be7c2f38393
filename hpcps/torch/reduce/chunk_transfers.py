"""The device side of the two-hop gradient exchange.

    a span of chunks is ready ──▶ intra-node NCCL ──▶ encode ──▶ pinned host memory      overlaps with backward
    a chunk's sum             ◀── decode ◀── pinned host memory                          as responses arrive
    the group's sum           ◀── intra-node NCCL                                        after the last response

This applies when the node's sum is on the device, because the worker is alone on its node or NCCL computed it. The
worker then copies only the chunks that it is the delegate of, encoded where a codec applies, and their residuals stay
on the device. Otherwise the whole gradient is copied to the host, and the whole sum is copied back at the end. A
sharded sum stays on the host, from where it is pushed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from hpcps.compression.device import DEVICE_CODECS, Task
from hpcps.core.units import MiB
from hpcps.exchange.member import Payloads
from hpcps.exchange.payload import push_format, response_format
from hpcps.torch.device.arrays import TensorArray, as_array
from hpcps.torch.device.devices import accelerator, record_event
from hpcps.torch.device.encoder import DeviceEncoder
from hpcps.torch.device.responses import DeviceDecoder
from hpcps.torch.device.stage import GradientBuffer
from hpcps.torch.reduce.nccl import NcclGroup
from hpcps.worker.client import Array, Bytes
from hpcps.worker.exchange import Batch, ExchangePlan

__all__ = ["ChunkTransfers"]

_NUM_SPANS = 16
_MAX_SPAN_ELEMS = 8 * MiB
"""Spans are about 1/16 of the gradient and at most this many elements, because each costs several kernel launches."""


class ChunkTransfers:
    """Moves the chunks of one worker's gradient between its device and the host. Implements `ResponseTarget`.

    Attributes:
        buffers: the gradient of each segment on that device.
        encoder: encodes on the device; if None, the host encodes and decodes.
        has_node_sum: whether the node's sum is on the device, so that responses go there.
        is_read_by_mpi: whether, from the next plan on, MPI sums the chunks in device memory and none is copied.
    """

    def __init__(self, device: torch.device, rank: int) -> None:
        self.device = device
        self.buffers: dict[int, GradientBuffer] = {}
        self.encoder: DeviceEncoder | None = None
        self.has_node_sum = self.is_read_by_mpi = False
        self._decoder: DeviceDecoder | None = None
        self._rank = rank
        self._module = accelerator(device)
        self._send_stream = self._module.Stream(device=device)
        self._response_stream = self._module.Stream(device=device, priority=-1)
        self._plan: ExchangePlan | None = None
        self._spans: list[range] = []
        self._copied: set[int] = set()
        """Chunks that are copied to the host unencoded."""
        self._tasks: dict[int, Task] = {}
        """The task of each chunk that is encoded on the device."""
        self._decoded: dict[int, int] = {}
        """The codec of each chunk whose response is decoded on the device."""

    def adopt(self, plan: ExchangePlan, residual_of: Callable[[int], Array | None], *, is_node_sum: bool) -> list[int]:
        """Switch to a plan, and take over the residuals of the chunks that are encoded on the device.

        Returns: for each chunk, the first chunk of its span.
        """
        self._plan = plan
        self._tasks = {}
        self._copied = set()
        self._decoded = {}
        node = plan.node_of(self._rank)
        has_sum = (is_node_sum or len(plan.nodes[node]) == 1) and not plan.is_sharded
        self.has_node_sum = has_sum
        for number, chunk in enumerate(plan.chunks):
            if chunk.segment not in self.buffers or (has_sum and plan.delegate(node, number) != self._rank):
                continue
            if self.is_read_by_mpi:
                continue
            response = response_format(plan, chunk)
            is_narrow = (
                self.buffers[chunk.segment].local.dtype == torch.float32 and response.spec.codec in DEVICE_CODECS
            )
            if has_sum and self.encoder is not None and is_narrow:
                self._decoder = self._decoder or DeviceDecoder(self.device)
                self._decoded[number] = response.codec
            spec = push_format(plan, chunk, node).spec
            residual = residual_of(chunk.segment)
            if not has_sum or self.encoder is None or spec.codec not in DEVICE_CODECS:
                self._copied.add(number)
                continue
            on_device = None
            if residual is not None:
                on_device = self.encoder.put(residual[chunk.begin : chunk.end])
                residual[chunk.begin : chunk.end] = 0
            self._tasks[number] = Task(
                spec, TensorArray(self.buffers[chunk.segment].local[chunk.begin : chunk.end]), on_device
            )
        self._spans = _spans([chunk.end - chunk.begin for chunk in plan.chunks])
        return [span.start for span in self._spans for _ in span]

    def add_residuals_to(self, segment: int, residual: Array) -> None:
        """Add a segment's device residuals to its host residual."""
        for number, task in self._tasks.items():
            assert self._plan is not None  # there are tasks
            chunk = self._plan.chunks[number]
            if chunk.segment == segment and task.residual is not None:
                residual[chunk.begin : chunk.end] += task.residual.get()

    def move_residuals_to(self, segment: int, residual: Array) -> None:
        """Move a segment's device residuals to the host, since the next plan may give its chunks another delegate.

        Each delegate writes only its own chunks.
        """
        self.add_residuals_to(segment, residual)
        chunks = self._plan.chunks if self._plan is not None else ()
        self._tasks = {number: task for number, task in self._tasks.items() if chunks[number].segment != segment}

    def forget_plan(self) -> None:
        """Release the plan with its device residuals."""
        self._plan = None
        self._tasks = {}

    def drop_residuals(self) -> None:
        """Zero the device residuals."""
        for task in self._tasks.values():
            if task.residual is not None:
                task.residual.fill(0)

    def start_transfer(self, begin: int, stop: int, nccl: NcclGroup | None) -> Batch:
        """Start some complete spans: sum over the node if NCCL is used; copy to the host unless that is the total."""
        plan = self._plan
        assert plan is not None  # `adopt` was called
        stream = self._send_stream if nccl is None else nccl.stream
        for span in self._spans if nccl is not None else ():
            for segment, part in _merged(plan, span) if begin <= span.start < stop else ():
                nccl.sum_(self.buffers[segment].local[part])  # type: ignore[union-attr]
        if len(plan.nodes) == 1 and nccl is not None:
            return Batch(stop=stop)
        with self._after_compute(stream):
            for segment, part in _merged(plan, filter(self._copied.__contains__, range(begin, stop))):
                self.buffers[segment].download(part)
            for segment, part in _merged(plan, self._of_peers(plan, range(begin, stop))) if nccl is not None else ():
                self.buffers[segment].local[part].fill_(-0.0)  # adding -0.0 changes no bit, not even the sign of a zero
            payloads: dict[int, Any] = {}
            for number in filter(self._tasks.__contains__, range(begin, stop)):
                payloads |= self._encode(number)
            is_ready = record_event(self.device, stream)
        ranges = {number: self._range_of(number) for number in range(begin, stop) if self.is_read_by_mpi}
        on_device = {
            n: as_array(self.buffers[segment].local[part])
            for n, (segment, part) in ranges.items()
            if segment in self.buffers
        }
        return Batch(stop=stop, is_on_host=is_ready, payloads=payloads, on_device=on_device)

    def decode(self, number: int, payload: Bytes) -> bool:
        if self._decoder is None or number not in self._decoded:
            return False
        segment, part = self._range_of(number)
        try:
            with self._module.device(self.device), self._module.stream(self._response_stream):
                self._decoder.assign_sum(
                    TensorArray(self.buffers[segment].local[part]), [payload], [self._decoded[number]]
                )
        except torch.OutOfMemoryError:  # backward has filled the device; an upload needs no extra memory
            return False
        return True

    def upload(self, number: int) -> None:
        segment, part = self._range_of(number)
        if segment in self.buffers:
            with self._module.device(self.device), self._module.stream(self._response_stream):
                self.buffers[segment].upload(part)

    def publish_sums(self, segments: Iterable[int], nccl: NcclGroup | None) -> None:
        """Expose the sums to the script after the last response. Later transfers wait for this work."""
        self._module.current_stream(self.device).wait_stream(self._response_stream)
        for segment in sorted(self.buffers.keys() & segments):
            if nccl is not None:
                nccl.sum_(self.buffers[segment].local)
            elif not self.has_node_sum:
                self.buffers[segment].upload()
        if nccl is not None:
            nccl.wait()

    def _after_compute(self, stream: Any) -> Any:
        """Return a context whose work is queued on a side stream, behind all that the script has queued."""
        stream.wait_stream(self._module.current_stream(self.device))
        return self._module.stream(stream)

    def _encode(self, number: int) -> Payloads:
        """Encode a chunk. Out of memory, copy it unencoded; the host codec's residual then waits for the next plan."""
        assert self.encoder is not None  # there is a task
        try:
            return self.encoder.start({number: self._tasks[number]})
        except torch.OutOfMemoryError:
            segment, part = self._range_of(number)
            self.buffers[segment].download(part)
            return {}

    def _range_of(self, number: int) -> tuple[int, slice]:
        assert self._plan is not None  # `adopt` was called
        chunk = self._plan.chunks[number]
        return chunk.segment, slice(chunk.begin, chunk.end)

    def _of_peers(self, plan: ExchangePlan, numbers: Iterable[int]) -> list[int]:
        """Select the chunks whose delegate is another worker of this node."""
        node = plan.node_of(self._rank)
        return [number for number in numbers if plan.delegate(node, number) != self._rank]


def _spans(sizes: Sequence[int]) -> list[range]:
    most = min(_MAX_SPAN_ELEMS, sum(sizes) // _NUM_SPANS)
    spans = []
    begin = 0
    size = 0
    for number, more in enumerate(sizes):
        size += more
        if size >= most or number == len(sizes) - 1:
            spans.append(range(begin, number + 1))
            begin = number + 1
            size = 0
    return spans


def _merged(plan: ExchangePlan, numbers: Iterable[int]) -> list[tuple[int, slice]]:
    """Return the segment and range of some chunks, with adjacent ranges merged."""
    ranges: list[tuple[int, slice]] = []
    for segment, begin, end in sorted(
        (each.segment, each.begin, each.end) for each in map(plan.chunks.__getitem__, numbers)
    ):
        if ranges and (ranges[-1][0], ranges[-1][1].stop) == (segment, begin):
            begin = ranges.pop()[1].start
        ranges.append((segment, slice(begin, end)))
    return ranges
