"""Gradients of the two-hop exchange that are computed on a device: what happens there before they cross to the host.

    a span of chunks is complete ──▶ NCCL over the node ──▶ encode ──▶ pinned host memory      beside the backward
    the group's sum              ◀── host                                                      after it

Where the node's sum is on the device, because the worker is alone there or NCCL made it, only the chunks that this
worker is the delegate of cross, and encoded ones as payloads. Their residuals stay on the device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch

from hpcps.codec.device import DEVICE_CODECS, Task
from hpcps.exchange.payload import push_format
from hpcps.torch.arrays import DeviceArray
from hpcps.torch.devices import accelerator, pin
from hpcps.torch.encoding import DeviceEncoder
from hpcps.torch.near_sums import NearSums
from hpcps.units import MiB
from hpcps.worker.client import Array
from hpcps.worker.exchange import Batch, ExchangePlan

__all__ = ["DeviceStage"]

_NUM_SPANS = 16
_LARGEST_SPAN_ELEMS = 8 * MiB
"""Chunks cross in spans of about a sixteenth of the gradient and at most so many elements: each costs some launches."""


class DeviceStage:
    """One device of one worker.

    Args:
        device: where the parameters are.
        rank: world rank of the worker.

    Attributes:
        mirrors: by segment, its gradient on the device.
        encoder: encodes there; None: the host does.
    """

    def __init__(self, device: torch.device, rank: int) -> None:
        self.device = device
        self.mirrors: dict[int, torch.Tensor] = {}
        self.encoder: DeviceEncoder | None = None
        self._rank = rank
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device)
        self._hosts: dict[int, torch.Tensor] = {}
        self._plan: ExchangePlan | None = None
        self._spans: list[range] = []
        self._copied: set[int] = set()
        """Chunks that cross as they are."""
        self._tasks: dict[int, Task] = {}
        """By chunk that is encoded here."""

    def add(self, segment: int, host: torch.Tensor) -> torch.Tensor:
        """A segment's gradient on the device, given that of the host."""
        pin(host, self.device)
        self._hosts[segment] = host
        self.mirrors[segment] = torch.zeros_like(host, device=self.device)
        return self.mirrors[segment]

    def adopt(self, plan: ExchangePlan, residual_of: Callable[[int], Array | None], *, is_node_sum: bool) -> list[int]:
        """Follow a plan, and take over the residuals of the chunks that are encoded here.

        Returns: by chunk, the first chunk of its span.
        """
        self._plan, self._tasks, self._copied = plan, {}, set()
        node = plan.node_of(self._rank)
        has_sum = is_node_sum or len(plan.nodes[node]) == 1
        for number, chunk in enumerate(plan.chunks):
            if chunk.segment not in self.mirrors or (has_sum and plan.delegate(node, number) != self._rank):
                continue
            spec, residual = push_format(plan, chunk, node).spec, residual_of(chunk.segment)
            if not has_sum or self.encoder is None or spec.codec not in DEVICE_CODECS:
                self._copied.add(number)
                continue
            there = None
            if residual is not None:
                there = self.encoder.put(residual[chunk.begin : chunk.end])
                residual[chunk.begin : chunk.end] = 0
            self._tasks[number] = Task(spec, DeviceArray(self.mirrors[chunk.segment][chunk.begin : chunk.end]), there)
        self._spans = _spans([chunk.end - chunk.begin for chunk in plan.chunks])
        return [span.start for span in self._spans for _ in span]

    def add_residuals_to(self, segment: int, residual: Array) -> None:
        """Add the residuals that are on the device to a segment's on the host."""
        for number, task in self._tasks.items():
            assert self._plan is not None  # there are tasks
            chunk = self._plan.chunks[number]
            if chunk.segment == segment and task.residual is not None:
                residual[chunk.begin : chunk.end] += task.residual.get()

    def move_residuals_to(self, segment: int, residual: Array) -> None:
        """The same before another plan, which may give the chunks to another delegate; each writes its own alone."""
        self.add_residuals_to(segment, residual)
        chunks = self._plan.chunks if self._plan is not None else ()
        self._tasks = {number: task for number, task in self._tasks.items() if chunks[number].segment != segment}

    def drop_residuals(self) -> None:
        """They are zero."""
        for task in self._tasks.values():
            if task.residual is not None:
                task.residual.fill(0)

    def leave(self, begin: int, stop: int, near: NearSums | None) -> Batch:
        """Some whole spans are complete: sum them over the node if NCCL does; let them cross unless that was all."""
        plan, payloads = self._plan, {}
        assert plan is not None  # `adopt` came first
        stream = self._stream if near is None else near.stream
        for span in self._spans if near is not None else ():
            for segment, part in _merged(plan, span) if begin <= span.start < stop else ():
                near.sum_(self.mirrors[segment][part])  # type: ignore[union-attr]
        if len(plan.nodes) == 1 and near is not None:
            return Batch(stop=stop)
        stream.wait_stream(self._module.current_stream(self.device))
        with self._module.stream(stream):
            for segment, part in _merged(plan, filter(self._copied.__contains__, range(begin, stop))):
                self._hosts[segment][part].copy_(self.mirrors[segment][part], non_blocking=True)
            if self.encoder is not None:
                payloads = self.encoder.start({at: self._tasks[at] for at in range(begin, stop) if at in self._tasks})
            event = self._module.Event()
            event.record(stream)
        return Batch(stop=stop, is_there=partial(self._has_happened, event), payloads=payloads)

    def show(self, segments: Iterable[int]) -> None:
        """The host has the group's sums: let the script see them. Whatever leaves next waits for these copies."""
        for segment in self.mirrors.keys() & segments:
            self.mirrors[segment].copy_(self._hosts[segment], non_blocking=True)

    def _has_happened(self, event: Any) -> bool:
        with self._module.device(self.device):  # whoever asks would start a device of its own
            return bool(event.query())


def _spans(sizes: Sequence[int]) -> list[range]:
    most, spans, begin, size = min(_LARGEST_SPAN_ELEMS, sum(sizes) // _NUM_SPANS), [], 0, 0
    for number, more in enumerate(sizes):
        size += more
        if size >= most or number == len(sizes) - 1:
            spans.append(range(begin, number + 1))
            begin, size = number + 1, 0
    return spans


def _merged(plan: ExchangePlan, numbers: Iterable[int]) -> list[tuple[int, slice]]:
    """Segment and range of some chunks, neighbours as one."""
    ranges: list[tuple[int, slice]] = []
    for segment, begin, end in sorted(
        (each.segment, each.begin, each.end) for each in map(plan.chunks.__getitem__, numbers)
    ):
        if ranges and (ranges[-1][0], ranges[-1][1].stop) == (segment, begin):
            begin = ranges.pop()[1].start
        ranges.append((segment, slice(begin, end)))
    return ranges
