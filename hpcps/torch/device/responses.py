"""The second hop of the exchange on a GPU: an aggregator sums and encodes there, and a worker decodes there.

    parts ──pinned memory──▶ decode and add ──▶ encode with the residual ──pinned memory──▶ response

Work is queued on a dedicated stream and the progress thread polls for completion. Only top-k payloads block it.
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

from hpcps.compression import dispatch
from hpcps.compression.device import Task
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.errors import ConfigError
from hpcps.exchange.devices import PendingResponse, ResponseShape
from hpcps.kernels import Bytes, RealArray
from hpcps.kernels.gpu.codecs import DeviceCodecs
from hpcps.torch.device.arrays import AS_TORCH, TensorArray
from hpcps.torch.device.devices import accelerator, available_memory, is_event_done
from hpcps.torch.device.encoder import DeviceEncoder, DeviceMemory, kernels_of

__all__ = ["DeviceDecoder", "DeviceResponses", "choose_response_encoder"]

logger = logging.getLogger(__name__)

_TRIAL_ROUNDS = 3
_FIRST_SHAPE = ResponseShape(256, [Codec.NONE], CodecSpec(codec=Codec.INT8))
_MAX_FREE_FRAC = 0.5
"""Fraction of the memory that is free at peak usage that response residuals may occupy."""


class _StagedMemory(DeviceMemory):
    """Uploads asynchronously through pinned memory, which torch keeps alive until the copy has finished."""

    def asarray(self, a: RealArray) -> TensorArray:
        try:
            staged = torch.empty(a.size, dtype=AS_TORCH[a.dtype.name], device="cpu", pin_memory=True)
        except RuntimeError:  # out of pinned memory
            return super().asarray(a)
        staged.numpy().view(a.dtype)[:] = a
        array = self.empty(a.size, a.dtype)
        array.tensor.copy_(staged, non_blocking=True)
        return array


class DeviceDecoder:
    """Decodes host payloads on a device, on its current stream."""

    def __init__(self, device: torch.device) -> None:
        self.memory = _StagedMemory(device)
        self._codecs = DeviceCodecs(self.memory, kernels_of(device))

    def assign_sum(self, total: TensorArray, payloads: Sequence[Any], codecs: Sequence[int]) -> None:
        """Assign the sum of the payloads, added in order, to ``total``. The payloads may be reused immediately."""
        payloads, codecs = dispatch.to_builtin(list(payloads), codecs, total.size)
        uploaded = [self.memory.asarray(payload) for payload in payloads]
        self._codecs.decode_accumulate(total, uploaded, codecs, [1.0] * len(uploaded), assign=True)


class DeviceResponses:
    """Implements `ResponseEncoder` on a torch device.

    Args:
        device: the device.
        is_forced: accept every plan without checking speed or memory.

    Raises:
        NotBuiltError: no kernels are available. The driver and the compiler may raise other errors.
    """

    def __init__(self, device: torch.device, *, is_forced: bool) -> None:
        self._device = device
        self._is_forced = is_forced
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device, priority=-1)  # overtakes backward: all workers wait
        self._decoder = DeviceDecoder(device)
        self._encoder = DeviceEncoder(device, kernels_of(device))
        self._is_faster: dict[tuple[int, int, str], bool] = {}
        """Indexed by size class, number of parts and codec."""
        self.start(-1, _FIRST_SHAPE, [np.zeros(4 * _FIRST_SHAPE.numel, np.uint8)], None)  # triggers CuPy's compilation
        self._stream.synchronize()

    def accepts(self, shapes: Sequence[ResponseShape]) -> bool:
        num_bytes = 4 * sum(shape.numel for shape in shapes)
        return self._is_forced or self._is_worthwhile(shapes, num_bytes)

    def put(self, residual: RealArray) -> TensorArray:
        with self._on_stream():
            return self._decoder.memory.asarray(residual)

    def fetch(self, residual: TensorArray) -> RealArray:
        with self._on_stream():
            return residual.get()

    def start(self, number: int, shape: ResponseShape, parts: Sequence[Bytes], residual: Any) -> PendingResponse:
        with self._on_stream():
            total = self._decoder.memory.empty(shape.numel, np.float32)
            self._decoder.assign_sum(total, parts, shape.codecs)
            read = self._encoder.start({number: Task(shape.response, total, residual)})[number]
            event = self._module.Event()
            event.record(self._stream)
        return PendingResponse(is_done=partial(is_event_done, event, self._device), payload=lambda: read()[0])

    @contextmanager
    def _on_stream(self) -> Iterator[None]:
        try:
            with self._module.device(self._device), self._module.stream(self._stream):
                yield
        except torch.OutOfMemoryError as error:
            raise MemoryError(str(error)) from error

    def _is_worthwhile(self, shapes: Sequence[ResponseShape], num_bytes: int) -> bool:
        with self._module.device(self._device):
            spare_bytes = available_memory(self._device, lambda: 0, at_peak=True)
        if spare_bytes is not None and num_bytes > _MAX_FREE_FRAC * spare_bytes:
            return False
        largest = max(shapes, key=lambda shape: shape.numel)
        kind = largest.numel.bit_length(), len(largest.codecs), str(largest.response)
        if kind not in self._is_faster:
            try:
                self._is_faster[kind] = self._compare(largest)
            except Exception as error:  # the driver and CuPy raise arbitrary types
                logger.info("the host encodes responses: %s", error)
        return self._is_faster.get(kind, False)

    def _compare(self, shape: ResponseShape) -> bool:
        """Return whether the device produces the same response as the host for this shape, and faster."""
        spec = shape.response
        keep = shape.response.keep(shape.numel)
        total = np.random.default_rng(0).standard_normal(shape.numel, np.float32)
        part, out = (np.empty(spec.wire_bytes(shape.numel), np.uint8) for _ in range(2))
        parts = [part[: dispatch.encode(spec.codec, total, part, keep=keep)[0]]] * len(shape.codecs)
        shape = shape._replace(codecs=[int(spec.codec)] * len(parts))
        residual = np.zeros_like(total)
        on_device = self.put(residual)
        times_s = []
        is_same = True
        for _ in range(_TRIAL_ROUNDS):
            began_s = time.perf_counter()
            dispatch.decode_accumulate(total, parts, shape.codecs, [1.0] * len(parts), assign=True)
            num_bytes, _ = dispatch.encode(spec.codec, total, out, residual=residual, keep=keep)
            between_s = time.perf_counter()
            pending = self.start(-1, shape, parts, on_device)
            self._stream.synchronize()
            times_s.append((between_s - began_s, time.perf_counter() - between_s))
            is_same &= np.array_equal(pending.payload(), out[:num_bytes])
        host_s, device_s = np.min(times_s, axis=0).tolist()
        if not is_same:
            logger.warning("the host encodes responses: the %s payloads of %s differ from its own", spec, self._device)
            return False
        who = self._device if device_s < host_s else "the host"
        logger.info(
            "%s encodes responses: a chunk takes %.2f ms on the GPU, %.2f ms on the host",
            who,
            1e3 * device_s,
            1e3 * host_s,
        )
        return bool(device_s < host_s)


def choose_response_encoder(device: torch.device, *, where: str) -> DeviceResponses | None:
    """Return the encoder that may sum and encode a rank's chunks on its device, or None to use the host.

    Args:
        device: the rank's device.
        where: host, device, or auto for the faster one per plan.

    Raises:
        ConfigError: ``where`` is device, but the device cannot encode.
    """
    if where == "host" or device.type == "cpu":
        return None
    try:
        return DeviceResponses(device, is_forced=where == "device")
    except Exception as error:  # the driver, the compiler and CuPy raise arbitrary types
        if where == "device":
            raise ConfigError(f"cannot encode responses on {device}: {error}; or set compression.where auto") from error
        logger.info("the host encodes responses: %s", error)
        return None
