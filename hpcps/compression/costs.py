"""Benchmarks a codec on a gradient on this rank, without changing any training state."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from hpcps.compression import dispatch
from hpcps.compression.device import DEVICE_CODECS, Device, Task
from hpcps.core.codecs import CodecSpec
from hpcps.kernels import RealArray

__all__ = ["Trial", "try_codec"]

_ROUNDS = 2
"""The first round touches cold memory; the faster round counts."""


class Trial(NamedTuple):
    """Timings and payload size for one shard, and the relative L2 error after decoding."""

    encode_s: float
    decode_s: float
    num_bytes: int
    error: float


def try_codec(
    spec: CodecSpec,
    gradient: RealArray,
    *,
    device: Device | None = None,
    clock: Callable[[], float] = time.perf_counter,
) -> Trial:
    """Encode a gradient with error feedback and decode it again.

    Args:
        spec: a codec that fits the shard.
        gradient: may have non-finite elements; it is not modified.
        device: encodes the gradients of the job, if it has kernels for the codec.
        clock: monotonic seconds.
    """
    keep = spec.keep(gradient.size)
    out = np.empty(spec.wire_bytes(gradient.size, gradient.itemsize), np.uint8)
    residual = np.zeros_like(gradient)
    decoded = np.empty_like(gradient)
    encode_s = decode_s = float("inf")
    for _ in range(_ROUNDS):
        residual[:] = 0
        began_s = clock()
        num_bytes, _ = dispatch.encode(spec.codec, gradient, out, residual=residual, keep=keep)
        encoded_s = clock()
        dispatch.decode_accumulate(decoded, [out[:num_bytes]], [spec.codec], [1.0], assign=True)
        encode_s = min(encode_s, encoded_s - began_s)
        decode_s = min(decode_s, clock() - encoded_s)
    if device is not None and spec.codec in DEVICE_CODECS:
        encode_s = _time_on_device(device, Task(spec, device.put(gradient), device.put(np.zeros_like(gradient))), clock)
    size = float(np.linalg.norm(gradient))
    error = float(np.linalg.norm(residual)) / size if size > 0 else 0.0
    return Trial(encode_s, decode_s, num_bytes, error if np.isfinite(error) else 0.0)


def _time_on_device(device: Device, task: Task, clock: Callable[[], float]) -> float:
    best_s = float("inf")
    for _ in range(_ROUNDS):  # the first call also loads the kernels
        began_s = clock()
        device.encode({-1: task})
        best_s = min(best_s, clock() - began_s)
    return best_s
