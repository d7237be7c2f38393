"""The second hop of the exchange on a GPU: an aggregator sums and encodes there, and a worker decodes there.

    parts ──pinned memory──▶ decode and add ──▶ encode with the residual ──pinned memory──▶ reply

Work is queued on a stream of its own, and the progress thread polls for its end. Only top-k payloads make it wait.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps import kernels
from hpcps.compression.device import Task
from hpcps.compression.device_encoder import DeviceEncoder, DeviceMemory, kernels_of
from hpcps.compression.spec import Codec, CodecSpec
from hpcps.errors import ConfigError
from hpcps.exchange.devices import PendingReply, ReplyShape
from hpcps.kernels import Bytes, RealArray
from hpcps.kernels.gpu import DeviceCodecs
from hpcps.torch.arrays import AS_TORCH, DeviceArray
from hpcps.torch.devices import accelerator, has_happened, spare_memory

__all__ = ["DeviceDecoder", "DeviceReplies", "choose_reply_encoder"]

logger = logging.getLogger(__name__)

_TRIAL_ROUNDS = 3
_FIRST_SHAPE = ReplyShape(256, [Codec.NONE], CodecSpec(codec=Codec.INT8))
_MOST_SPARE_FRAC = 0.5
"""Of the memory that is free at the peak, what the residuals of replies may take."""


class _StagedMemory(DeviceMemory):
    """Uploads without a wait, through pinned memory that torch keeps until the copy is done."""

    def asarray(self, a: RealArray) -> DeviceArray:
        try:
            staged = torch.empty(a.size, dtype=AS_TORCH[a.dtype.name], device="cpu", pin_memory=True)
        except RuntimeError:  # the host has no more to pin
            return super().asarray(a)
        staged.numpy().view(a.dtype)[:] = a
        array = self.empty(a.size, a.dtype)
        array.tensor.copy_(staged, non_blocking=True)
        return array


class DeviceDecoder:
    """Decodes payloads of the host on a device, on its current stream."""

    def __init__(self, device: torch.device) -> None:
        self.memory = _StagedMemory(device)
        self._codecs = DeviceCodecs(self.memory, kernels_of(device))

    def assign_sum(self, total: DeviceArray, payloads: Sequence[Any], codecs: Sequence[int]) -> None:
        """Write the sum of some payloads, added in this order; they may be reused at once."""
        near = [self.memory.asarray(payload) for payload in payloads]
        self._codecs.decode_accumulate(total, near, codecs, [1.0] * len(near), assign=True)


class DeviceReplies:
    """See `ReplyEncoder`.

    Args:
        device: which.
        is_forced: accept every plan, without a look at speed or memory.

    Attributes:
        residual_bytes: what the residuals of the plan that it last accepted take on the device.

    Raises:
        NotBuiltError: there are no kernels. A driver or a compiler may raise anything.
    """

    def __init__(self, device: torch.device, *, is_forced: bool) -> None:
        self._device = device
        self._is_forced = is_forced
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device, priority=-1)  # all workers wait for it: before a backward
        self._decoder = DeviceDecoder(device)
        self._encoder = DeviceEncoder(device, kernels_of(device))
        self._is_quicker: dict[tuple[int, int, str], bool] = {}
        """By size class, number of parts and codec."""
        self.residual_bytes = 0
        self.start(-1, _FIRST_SHAPE, [np.zeros(4 * _FIRST_SHAPE.numel, np.uint8)], None)  # CuPy compiles only now
        self._stream.synchronize()

    def accepts(self, shapes: Sequence[ReplyShape]) -> bool:
        num_bytes = 4 * sum(shape.numel for shape in shapes)
        accepts = self._is_forced or self._suits(shapes, num_bytes)
        self.residual_bytes = num_bytes * accepts
        return accepts

    def put(self, residual: RealArray) -> DeviceArray:
        with self._on_stream():
            return self._decoder.memory.asarray(residual)

    def fetch(self, residual: DeviceArray) -> RealArray:
        with self._on_stream():
            return residual.get()

    def start(self, number: int, shape: ReplyShape, parts: Sequence[Bytes], residual: Any) -> PendingReply:
        with self._on_stream():
            total = self._decoder.memory.empty(shape.numel, np.float32)
            self._decoder.assign_sum(total, parts, shape.codecs)
            read = self._encoder.start({number: Task(shape.reply, total, residual)})[number]
            event = self._module.Event()
            event.record(self._stream)
        return PendingReply(is_done=partial(has_happened, event, self._device), payload=lambda: read()[0])

    @contextmanager
    def _on_stream(self) -> Iterator[None]:
        try:
            with self._module.device(self._device), self._module.stream(self._stream):
                yield
        except torch.OutOfMemoryError as error:
            raise MemoryError(str(error)) from error

    def _suits(self, shapes: Sequence[ReplyShape], num_bytes: int) -> bool:
        with self._module.device(self._device):
            spare_bytes = spare_memory(self._device, lambda: 0, at_peak=True)
        if spare_bytes is not None and num_bytes > _MOST_SPARE_FRAC * spare_bytes:
            return False
        largest = max(shapes, key=lambda shape: shape.numel)
        kind = largest.numel.bit_length(), len(largest.codecs), str(largest.reply)
        if kind not in self._is_quicker:
            try:
                self._is_quicker[kind] = self._compare(largest)
            except Exception as error:  # whatever a driver or CuPy may raise
                logger.info("the host encodes replies: %s", error)
        return self._is_quicker.get(kind, False)

    def _compare(self, shape: ReplyShape) -> bool:
        """Whether the device makes the host's reply to such a chunk, and sooner."""
        spec, keep = shape.reply, shape.reply.keep(shape.numel)
        total = np.random.default_rng(0).standard_normal(shape.numel, np.float32)
        part, out = (np.empty(spec.wire_bytes(shape.numel), np.uint8) for _ in range(2))
        parts = [part[: kernels.encode(spec.codec, total, part, keep=keep)[0]]] * len(shape.codecs)
        shape = shape._replace(codecs=[int(spec.codec)] * len(parts))
        residual = np.zeros_like(total)
        there, taken_s, is_same = self.put(residual), [], True
        for _ in range(_TRIAL_ROUNDS):
            began_s = time.perf_counter()
            kernels.decode_accumulate(total, parts, shape.codecs, [1.0] * len(parts), assign=True)
            num_bytes, _ = kernels.encode(spec.codec, total, out, residual=residual, keep=keep)
            between_s = time.perf_counter()
            pending = self.start(-1, shape, parts, there)
            self._stream.synchronize()
            taken_s.append((between_s - began_s, time.perf_counter() - between_s))
            is_same &= np.array_equal(pending.payload(), out[:num_bytes])
        host_s, device_s = np.min(taken_s, axis=0).tolist()
        if not is_same:
            logger.warning("the host encodes replies: the %s payloads of %s differ from its own", spec, self._device)
            return False
        who = self._device if device_s < host_s else "the host"
        logger.info(
            "%s encodes replies: a chunk takes %.2g ms on the GPU, %.2g ms on the host",
            who,
            1e3 * device_s,
            1e3 * host_s,
        )
        return bool(device_s < host_s)


def choose_reply_encoder(device: torch.device, *, where: str) -> DeviceReplies | None:
    """What may sum and encode a rank's chunks on its device; None: the host does.

    Args:
        device: of the rank.
        where: host, device, or auto: the quicker one for each plan.

    Raises:
        ConfigError: the device is asked for and cannot.
    """
    if where == "host" or device.type == "cpu":
        return None
    try:
        return DeviceReplies(device, is_forced=where == "device")
    except Exception as error:  # whatever a driver, a compiler or CuPy may raise
        if where == "device":
            raise ConfigError(f"cannot encode replies on {device}: {error}; or set compression.where auto") from error
        logger.info("the host encodes replies: %s", error)
        return None
