"""Measures the cosine similarity of the groups' gradients cheaply, on one small shard per server.

About one in sixteen windows of that shard is sampled. For a window with m pushes, the mean pairwise cosine is

    (|u_1 + ... + u_m|^2 - m) / (m (m - 1))        u_i: gradient i, normalized

so only one sum is stored. The meter only reads payloads; no update depends on it. The cosine is positive if the groups
agree on a direction, and negative if the parameters oscillate.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.core.layout import Shard
from hpcps.kernels import Bytes, RealArray
from hpcps.protocol.messages import PushHeader

__all__ = ["AgreementMeter"]

_SAMPLE_INTERVAL = 16
"""Windows between two samples."""

_TRIES = 3
"""Windows to try per sample, in case the first ones hold only one group's push."""

_MIN_ELEMS = 4096
"""Minimum shard size for a useful sample: the cosine of unrelated gradients is then within 0.05 of 0."""

_MAX_ELEMS = 1 << 14
"""Only this many leading elements are compared, which takes about 15 us per sampled push."""


class AgreementMeter:
    """Samples one server's windows."""

    def __init__(self) -> None:
        self._shard: Shard | None = None
        self._num_windows = 0
        self._tries_left = 0
        self._num_summed = 0
        self._sum = np.empty(0)
        self._decoded: RealArray | None = None

    def select_shard(self, shards: Iterable[Shard]) -> None:
        """Choose the shard to sample among the server's current ones: the smallest large enough, else the largest."""
        held = sorted(shards, key=lambda shard: (shard.numel, shard.key))
        enough = [shard for shard in held if shard.numel >= _MIN_ELEMS]
        chosen = next(iter(enough or held[-1:]), None)
        if chosen != self._shard:
            self._shard = chosen
            self._decoded = None
            self._sum = np.zeros(min(chosen.numel, _MAX_ELEMS) if chosen else 0)
            self._num_windows = self._tries_left = self._num_summed = 0

    def add(self, header: PushHeader, payload: Bytes) -> None:
        """Record a push that was admitted to its window. The payload is not used after the call."""
        shard = self._shard
        if shard is None or header.key != shard.key or not self._tries_left or header.num_groups < 2:
            return
        decoded = self._decode(shard, header.codec, payload)
        if decoded is None:
            return
        gradient = decoded[: self._sum.size].astype(np.float64)
        length = math.sqrt(float(np.dot(gradient, gradient)))
        if 0 < length < math.inf:
            if self._num_summed == 0:
                self._sum[:] = 0.0
            self._sum += gradient / length
            self._num_summed += 1

    def close(self, key: int) -> float | None:
        """Close a window; return the mean pairwise cosine of its gradients, or None if it yields no sample."""
        if self._shard is None or key != self._shard.key:
            return None
        self._num_windows += 1
        num = self._num_summed
        self._num_summed = 0
        self._tries_left = max(0, self._tries_left - 1)
        if num > 1:
            self._tries_left = 0
        if self._num_windows % _SAMPLE_INTERVAL == 0:
            self._tries_left = _TRIES
        return (float(np.dot(self._sum, self._sum)) - num) / (num * (num - 1)) if num > 1 else None

    def _decode(self, shard: Shard, codec: Codec, payload: Bytes) -> RealArray | None:
        """Return the gradient in a payload, without a copy if it is uncompressed.

        Returns None for an invalid payload; the window's accumulator reports that error.
        """
        dtype = np.dtype(shard.dtype)
        if codec is Codec.NONE and payload.ctypes.data % dtype.itemsize == 0:
            return payload.view(dtype)
        if self._decoded is None:
            self._decoded = np.empty(shard.numel, dtype)
        try:
            dispatch.decode(codec, payload, self._decoded)
        except ValueError:
            return None
        return self._decoded
