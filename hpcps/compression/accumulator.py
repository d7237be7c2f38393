"""The one accumulator: it sums the parts of a chunk, and the pushes in an aggregation window of a shard.

The newest payloads are kept by reference, because a window often holds only one and several can be decoded in one pass
over memory. `Accumulator.flush` adds them to the sum, which releases the caller's memory.

    add(a)     pending a        sum: -
    add(b)     pending a, b     sum: -
    flush()    pending -        sum: wa*a + wb*b                  (a and b are released)
    add(c)     pending c        sum: wa*a + wb*b
    mean(w)    result           sum: (wa*a + wb*b + wc*c) * 1/w
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from hpcps.compression import dispatch
from hpcps.compression.encoder import Device
from hpcps.core.codecs import Codec
from hpcps.errors import ProtocolError, version_error
from hpcps.kernels import Bytes, RealArray
from hpcps.kernels.gpu.arrays import address_of

__all__ = ["Accumulator"]


class Accumulator:
    """Computes a weighted sum of payloads in arrival order.

    Args:
        numel: elements of the sum, at least 1.
        dtype: ``float32`` or ``float64``.
        device: computes the sums; None for the host.
        out: holds the sums; by default they get their own memory.
    """

    max_pending = 8
    """Maximum payloads per pass; adding one more sums the pending ones first."""

    def __init__(self, numel: int, dtype: str, device: Device | None = None, *, out: RealArray | None = None) -> None:
        self._device = device
        self._numel = numel
        self._dtype = np.dtype(dtype)
        self._sum = out
        self._has_sum = False
        self._pending: list[tuple[Bytes, Codec, float]] = []
        self._releases: list[Callable[[], None]] = []

    @property
    def num_pending(self) -> int:
        """The number of payloads whose memory is still in use."""
        return len(self._pending)

    def add(
        self, payload: Bytes, weight: float, *, codec: Codec = Codec.NONE, release: Callable[[], None] | None = None
    ) -> None:
        """Add a payload. Its memory must not change until `flush` or `mean` returns.

        Args:
            payload: contiguous bytes, not modified.
            weight: its weight in the mean, 0 or more.
            codec: its codec.
            release: frees its memory; `flush` and `release` call it.
        """
        if len(self._pending) == self.max_pending:
            self.flush()
        self._pending.append((payload, codec, weight))
        if release is not None:
            self._releases.append(release)

    def flush(self) -> RealArray | None:
        """Add the pending payloads and release them. Return the sum where it is, or None if nothing was added.

        Raises:
            ProtocolError: a payload is not a valid encoding of so many elements; the sum is unchanged.
        """
        if self._pending:
            if self._sum is None:
                self._sum = (self._device or np).empty(self._numel, self._dtype)
            payloads, codecs, weights = zip(*self._pending, strict=True)
            try:
                place = self._device or dispatch
                place.decode_accumulate(self._sum, list(payloads), codecs, weights, assign=not self._has_sum)
            except ValueError as error:
                raise version_error(f"{error}", op="accumulate") from error
            self._has_sum = True
            self._pending = []
        self.release()
        return self._sum if self._has_sum else None

    def release(self) -> None:
        """Release the payloads. Call it once the result of `mean`, which may be one of them, has been used."""
        while self._releases:
            self._releases.pop(0)()

    def take_sum(self) -> RealArray | None:
        """Remove the result of `flush`, and return it on the host."""
        total = self.flush()
        self._sum = None
        self._has_sum = False
        return None if total is None else np.asarray(total)

    def put_sum(self, total: RealArray) -> None:
        """Continue from the sum that `take_sum` of another accumulator returned.

        Raises:
            ProtocolError: its shape or dtype differs, or this accumulator is not empty.
        """
        if total.shape != (self._numel,) or total.dtype != self._dtype or self._has_sum or self._pending:
            raise ProtocolError(
                f"cannot restore a sum: got {total.shape} {total.dtype}, need {self._numel} elements of {self._dtype}"
                " and an empty accumulator; build the same model on every rank",
                op="accumulate",
            )
        self._sum = (self._device or np).empty(self._numel, self._dtype)
        self._has_sum = True
        self._sum[:] = total

    def mean(self, total_weight: float) -> RealArray:
        """Return the weighted sum divided by the total weight, and reset the accumulator.

        A single uncompressed payload with the whole weight is returned without a copy, so treat the result as
        read-only. Otherwise the result is valid until the next `flush`, which `add` may call.

        Args:
            total_weight: the sum of the weights, at least the smallest normal number of the dtype.

        Raises:
            ProtocolError: nothing was added, or the total weight is out of range; the sum is unchanged.
        """
        smallest = float(np.finfo(self._dtype).tiny)
        if not (self._pending or self._has_sum) or not smallest <= total_weight < math.inf:
            raise ProtocolError(
                f"cannot take a mean: {len(self._pending)} payloads pending, total weight {total_weight}; need at"
                f" least 1 and a finite weight from {smallest:.3g}; close a window only when it holds weight",
                op="accumulate",
            )
        single = not self._has_sum and len(self._pending) == 1 and self._pending[0][2] == total_weight
        if single:  # a single payload with the whole weight is only decoded
            payload, codec, _ = self._pending.pop()
            if codec is Codec.NONE and address_of(payload) % self._dtype.itemsize == 0:
                return payload.view(self._dtype)
            self._pending.append((payload, codec, 1.0))
        total = self.flush()
        assert total is not None  # at least one payload was added
        self._has_sum = False
        if not single:
            with np.errstate(all="ignore"):
                total *= total.dtype.type(1.0 / total_weight)
        return total
