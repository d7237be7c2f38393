"""The kernel interface, and the choice between the C++ extension and the numpy fallback."""

from __future__ import annotations

import importlib
import os
from collections.abc import Sequence
from typing import Any, Protocol, cast

from hpcps.errors import ConfigError
from hpcps.kernels import reference
from hpcps.kernels.reference.arrays import Bytes, Floats, RealArray
from hpcps.kernels.reference.rows import Ids, RowMemory, RowTable

__all__ = ["Kernels", "load_kernels"]

_MODULE = "hpcps._native"


class Kernels(Protocol):
    """The interface of both the extension and the numpy reference."""

    isa: str
    RowMemory: type[RowMemory]
    RowTable: type[RowTable]

    def checksum_terms(self, data: Bytes, first_block: int) -> int:
        """Return what bytes that begin at this 16-byte block of a longer input add to its `checksum`."""

    def checksum(self, data: Bytes) -> int:
        """Return a non-cryptographic checksum from 0 to 2^63 - 1, which fits an int64 header field.

        The value is the same on every machine and in every implementation; ``ext/checksum.cpp`` defines it.

        Args:
            data: one-dimensional uint8 array of any length and alignment.
        """

    def encode(
        self, codec: int, x: RealArray, out: Bytes, *, residual: RealArray | None = None, keep: int = 0
    ) -> tuple[int, int]:
        """Encode ``x + residual`` and store the encoding error in the residual.

        The residual never becomes non-finite: where the sum, or its int8 or onebit block, is not finite, the residual
        keeps its value (or becomes 0 if that was not finite either).

        Args:
            codec: wire number of a member of `hpcps.core.codecs.Codec`.
            x: float32; none and fp32 also accept float64.
            out: receives the payload; at least `hpcps.core.codecs.CodecSpec.wire_bytes` long.
            residual: same dtype and length as x, updated in place; None for no error feedback.
            keep: for topk only, 1 to the length of x. Exactly this many elements are sent, or all nonzero ones if there
                are fewer: the largest magnitudes, with ties broken by index.

        Returns: the payload size in bytes, and the number of non-finite elements in the sum.

        Raises:
            TypeError: wrong array type.
            ValueError: unknown codec, mismatched lengths, or overlapping or misaligned memory.
        """

    def decode(self, codec: int, payload: Bytes, out: RealArray) -> None:
        """Decode a payload into ``out``.

        Args:
            codec: the payload's codec.
            payload: exactly the payload's bytes.
            out: the result, as long as the encoded array; float32, the encoded dtype for none, or either dtype for
                fp32.

        Raises:
            TypeError: wrong array type.
            ValueError: the payload is invalid for this length, or memory is overlapping or misaligned.
        """

    def decode_accumulate(
        self,
        acc: RealArray,
        payloads: list[Any],
        codecs: Sequence[int],
        weights: Sequence[float],
        *,
        assign: bool = False,
    ) -> None:
        """Compute ``acc += sum of weights[i] * decoded(payloads[i])`` in order, in one pass over memory.

        Weights are first rounded to acc's dtype; product and sum are rounded separately. Consecutive int8 payloads with
        equal weights are first summed as integers in the blocks where their scales are equal.

        Args:
            acc: updated in place; float32, or float64 for none and fp32.
            payloads: one or more payloads; each encodes as many elements as acc has.
            codecs: one per payload.
            weights: one per payload.
            assign: overwrite acc instead of adding to it.

        Raises:
            TypeError: wrong array type.
            ValueError: the lists differ in length, a payload is invalid (the message says which and why), or memory is
                overlapping or misaligned. acc is unchanged.
        """

    def unique_ids(self, ids: Ids, unique: Ids, places: Ids) -> int:
        """Deduplicate a batch of ids and return the number of distinct ones.

        Args:
            ids: any int64 values.
            unique: same size; receives the distinct ids at its start, in ascending order.
            places: same size; receives the index of each id in ``unique``.

        Raises:
            TypeError: wrong array type.
            ValueError: the sizes differ, or memory overlaps.
        """

    def find_ids(self, known: Ids, ids: Ids, places: Ids) -> None:
        """Look up ids in a sorted array.

        Args:
            known: the ids to search, in ascending order.
            ids: the ids to find, in any order; ascending is fastest.
            places: receives the index of each id in ``known``, or -1.

        Raises:
            TypeError: wrong array type.
            ValueError: the sizes differ, or memory overlaps.
        """

    def sum_rows(self, places: Ids, gradients: Floats, out: Floats, dim: int) -> None:
        """Sum the gradients of each row of a batch, in the given order.

        Args:
            places: the row of ``out`` for each id of the batch.
            gradients: float32, ``dim`` per row; each row belongs to an equally long run of consecutive places.
            out: float32, ``dim`` per row; receives the sums.
            dim: elements per row.

        Raises:
            TypeError: wrong array type.
            ValueError: mismatched sizes, a place out of range, or overlapping memory.
        """

    def set_num_threads(self, number: int) -> None:
        """Set the maximum threads per codec call. Results do not depend on it.

        Raises:
            ValueError: the number is below 1 or above 4096.
        """

    def num_threads(self) -> int:
        """Return the maximum threads per codec call; the default is the size of the process's CPU affinity mask."""


def load_kernels() -> tuple[Kernels, str]:
    """Return the kernels to use and, if they are the numpy fallback, the reason and the fix."""
    in_numpy = cast(Kernels, reference)
    setting = os.environ.get("HPCPS_NATIVE", "").lower() or "auto"
    if setting not in ("auto", "off"):
        raise ConfigError(f"cannot choose kernels: HPCPS_NATIVE is {setting!r}, need auto or off; correct or unset it")
    if setting == "off":
        return in_numpy, "cannot use the built kernels: HPCPS_NATIVE is 'off'; unset it"
    try:
        return cast(Kernels, importlib.import_module(_MODULE)), ""
    except ModuleNotFoundError:
        return in_numpy, (
            f"cannot import {_MODULE}: it was not built; install a C++17 compiler and the Python headers, then"
            " install hpcps again with HPCPS_EXT=on to see what fails"
        )
    except ImportError as error:
        cause = str(error.__cause__ or error)
        if cause.startswith("cannot "):  # the extension's message is already complete
            return in_numpy, cause
        return in_numpy, f"cannot import {_MODULE}: {cause}; install hpcps again with HPCPS_EXT=on"
