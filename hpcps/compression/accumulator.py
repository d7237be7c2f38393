"""The weighted mean of the gradients in one aggregation window of one shard.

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
        numel: elements of the shard, at least 1.
        dtype: ``float32`` or ``float64``; the dtype of the shard and of the sum.
        device: computes the sums; None for the host.
    """

    max_pending = 8
    """Maximum payloads per pass; adding one more sums the pending ones first."""

    def __init__(self, numel: int, dtype: str, device: Device | None = None) -> None:
        self._device = device
        self._numel = numel
        self._dtype = np.dtype(dtype)
        self._smallest_total = float(np.finfo(self._dtype).tiny)
        self._sum: RealArray | None = None
        self._has_sum = False
        self._payloads: list[Bytes] = []
        self._codecs: list[Codec] = []
        self._weights: list[float] = []

    @property
    def num_pending(self) -> int:
        """The number of payloads whose memory is still in use."""
        return len(self._payloads)

    def add(self, payload: Bytes, weight: float, *, codec: Codec = Codec.NONE) -> None:
        """Add a payload. Its memory must not change until `flush` or `mean` returns.

        Args:
            payload: contiguous bytes, whose size the server has checked; not modified.
            weight: its weight in the mean, 0 or more.
            codec: its codec.
        """
        if len(self._payloads) == self.max_pending:
            self.flush()
        self._payloads.append(payload)
        self._codecs.append(codec)
        self._weights.append(weight)

    def flush(self) -> None:
        """Add the pending payloads to the sum, so that the caller can reuse their memory.

        Raises:
            ProtocolError: a payload is not a valid encoding of this shard; the sum is unchanged.
        """
        self._add_pending(self._weights)

    def take_sum(self) -> RealArray | None:
        """Remove and return the weighted sum, or None if nothing was added.

        Raises:
            ProtocolError: see `flush`.
        """
        self.flush()
        total = np.asarray(self._sum) if self._has_sum else None
        self._sum = None
        self._has_sum = False
        return total

    def put_sum(self, total: RealArray) -> None:
        """Continue from the sum that `take_sum` of another accumulator returned.

        Raises:
            ProtocolError: its shape or dtype differs, or this accumulator is not empty.
        """
        if total.shape != (self._numel,) or total.dtype != self._dtype or self._has_sum or self._payloads:
            raise ProtocolError(
                f"cannot restore a sum: got {total.shape} {total.dtype}, need {self._numel} elements of {self._dtype}"
                " and an empty accumulator; build the same model on every rank",
                op="accumulate",
            )
        self._sum = (self._device or np).empty(self._numel, self._dtype)
        self._has_sum = True
        self._sum[:] = total

    def _add_pending(self, weights: list[float]) -> None:
        if not self._payloads:
            return
        if self._sum is None:
            self._sum = (self._device or np).empty(self._numel, self._dtype)
        try:
            place = self._device or dispatch
            place.decode_accumulate(self._sum, self._payloads, self._codecs, weights, assign=not self._has_sum)
        except ValueError as error:
            raise version_error(f"{error}", op="accumulate") from error
        self._has_sum = True
        self._clear_pending()

    def mean(self, total_weight: float) -> RealArray:
        """Return the weighted sum divided by the total weight, and reset the accumulator.

        A single uncompressed payload with the whole weight is returned without a copy, so treat the result as
        read-only. Otherwise the result is valid until the next `flush`, which `add` may call.

        Args:
            total_weight: the sum of the weights, at least the smallest normal number of the dtype.

        Raises:
            ProtocolError: nothing was added, or the total weight is out of range; the sum is unchanged.
        """
        if not (self._payloads or self._has_sum) or not self._smallest_total <= total_weight < math.inf:
            raise ProtocolError(
                f"cannot take a mean: {len(self._payloads)} payloads pending, total weight {total_weight}; need at"
                f" least 1 and a finite weight from {self._smallest_total:.3g}; close a window only when it holds"
                " weight",
                op="accumulate",
            )
        single = not self._has_sum and len(self._payloads) == 1 and self._weights[0] == total_weight
        if single and self._codecs[0] is Codec.NONE and address_of(self._payloads[0]) % self._dtype.itemsize == 0:
            result: RealArray = self._payloads[0].view(self._dtype)
        else:
            self._add_pending([1.0] if single else self._weights)
            assert self._sum is not None  # at least one payload was added
            if not single:  # a single payload with the whole weight is only decoded
                with np.errstate(all="ignore"):
                    self._sum *= self._sum.dtype.type(1.0 / total_weight)
            result = self._sum
        self._clear_pending()
        self._has_sum = False
        return result

    def _clear_pending(self) -> None:
        self._payloads = []
        self._codecs = []
        self._weights = []
