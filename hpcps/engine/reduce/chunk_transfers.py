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

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from hpcps.compression.encoder import DEVICE_CODECS, Encoder
from hpcps.core.codecs import Codec
from hpcps.core.units import MiB
from hpcps.engine.device.arrays import TensorArray, as_array
from hpcps.engine.device.devices import accelerator, record_event
from hpcps.engine.device.encoder import DeviceEncoder
from hpcps.engine.device.stage import GradientBuffer
from hpcps.engine.reduce.nccl import NcclGroup
from hpcps.worker.client import Bytes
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
        self._rank = rank
        self._module = accelerator(device)
        self._send_stream = self._module.Stream(device=device)
        self._response_stream = self._module.Stream(device=device, priority=-1)

    def adopt(self, plan: ExchangePlan, encoders: Mapping[int, Encoder], *, is_node_sum: bool) -> list[int]:
        """Switch to a plan, given this delegate's encoders. Returns, for each chunk, the first chunk of its span."""
        self._plan = plan
        self.has_node_sum = (is_node_sum or len(plan.nodes[plan.node_of(self._rank)]) == 1) and not plan.is_sharded
        sent = encoders if self.has_node_sum else range(len(plan.chunks))
        self._copied = {number for number in sent if plan.chunks[number].segment in self.buffers}
        """The chunks that go to the host unencoded."""
        self._encoders = {}
        if self.has_node_sum and self.encoder is not None:
            self._encoders = {n: encoders[n] for n in sorted(self._copied) if encoders[n].spec.codec in DEVICE_CODECS}
        self._copied -= self._copied if self.is_read_by_mpi else self._encoders.keys()
        self._spans = _spans([chunk.numel for chunk in plan.chunks])
        return [span.start for span in self._spans for _ in span]

    def start_transfer(self, begin: int, stop: int, nccl: NcclGroup | None) -> Batch:
        """Start some complete spans: sum over the node if NCCL is used; copy to the host unless that is the total."""
        plan = self._plan
        stream = self._send_stream if nccl is None else nccl.stream
        if nccl is not None:
            for span in (each for each in self._spans if begin <= each.start < stop):
                for segment, part in _merged(plan, span):
                    nccl.sum_(self.buffers[segment].local[part])
            if len(plan.nodes) == 1:
                return Batch(stop=stop)
        with self._after_compute(stream):
            for segment, part in _merged(plan, filter(self._copied.__contains__, range(begin, stop))):
                self.buffers[segment].download(part)
            if nccl is not None:  # adding -0.0 changes no bit, not even the sign of a zero
                for segment, part in _merged(plan, self._of_peers(plan, range(begin, stop))):
                    self.buffers[segment].local[part].fill_(-0.0)
            for number in filter(self._encoders.__contains__, range(begin, stop)):
                self._encode(number)
            is_ready = record_event(self.device, stream)
        ranges = {number: self._range_of(number) for number in range(begin, stop) if self.is_read_by_mpi}
        on_device = {
            n: as_array(self.buffers[segment].local[part])
            for n, (segment, part) in ranges.items()
            if segment in self.buffers
        }
        return Batch(stop=stop, is_on_host=is_ready, on_device=on_device)

    def decode(self, number: int, codec: Codec, payload: Bytes) -> bool:
        segment, part = self._range_of(number)
        if self.encoder is None or codec not in DEVICE_CODECS or segment not in self.buffers:
            return False
        total = TensorArray(self.buffers[segment].local[part])
        try:
            with self._module.device(self.device), self._module.stream(self._response_stream):
                self.encoder.decode_accumulate(total, [payload], [codec], [1.0], assign=True)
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

    def _encode(self, number: int) -> None:
        """Encode a chunk. Out of memory, copy it unencoded: the host then makes the same payload."""
        assert self.encoder is not None  # the chunk has an encoder
        segment, part = self._range_of(number)
        try:
            self._encoders[number].begin(TensorArray(self.buffers[segment].local[part]), self.encoder)
        except torch.OutOfMemoryError:
            self.buffers[segment].download(part)

    def _range_of(self, number: int) -> tuple[int, slice]:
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
