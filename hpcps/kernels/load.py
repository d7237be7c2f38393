"""What the kernels do, and which set of them this process uses: the built module, or the same in numpy and why."""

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
    """What the built module and the numpy reference both offer."""

    isa: str
    RowMemory: type[RowMemory]
    RowTable: type[RowTable]

    def checksum(self, data: Bytes) -> int:
        """Hash bytes against accidental damage, not against an adversary.

        The value is the same on every machine and with every set of kernels; ``ext/checksum.cpp`` defines it.

        Args:
            data: one-dimensional uint8 array, any length and alignment.

        Returns:
            A number from 0 to 2^63 - 1, so that it fits an int64 header field.
        """

    def encode(
        self, codec: int, x: RealArray, out: Bytes, *, residual: RealArray | None = None, keep: int = 0
    ) -> tuple[int, int]:
        """Encode ``x + residual`` and leave in the residual what the payload does not hold.

        Where the sum, or its block of int8 or onebit, is not finite, the residual keeps what it had (0 where that was
        not finite either), so nothing that is not finite ever enters it.

        Args:
            codec: number of the codec, see `hpcps.core.plan.Codec`.
            x: float32; none and fp32 take float64 too.
            out: written from its start; at least `hpcps.core.plan.CodecSpec.wire_bytes` long.
            residual: dtype and length of x, read and written; None: no error feedback.
            keep: elements to send, for topk only: 1 to the length of x. It sends exactly so many, or all that are not
                zero: the largest ones, of equal ones the first.

        Returns:
            Bytes written, and how many elements of the sum are not finite.

        Raises:
            TypeError: an array of another kind.
            ValueError: unknown codec, lengths do not fit, memory is shared or misaligned.
        """

    def decode(self, codec: int, payload: Bytes, out: RealArray) -> None:
        """Write the elements that a payload holds.

        Args:
            codec: the one it was encoded with.
            payload: its bytes, no more and no less.
            out: float32; for none the dtype of what was encoded, for fp32 either; its length says how many elements.

        Raises:
            TypeError: an array of another kind.
            ValueError: the payload is no valid encoding of so many elements, or memory is shared or misaligned.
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
        """Do ``acc += sum of weights[i] * elements of payloads[i]`` in one pass over memory, in the order given.

        Weights are rounded to acc's dtype first; product and sum round separately. Payloads of int8 that follow each
        other with one weight are summed as integers first, block by block, where they share a scale.

        Args:
            acc: written; float32; float64 for none and fp32 only.
            payloads: at least one, of acc's length.
            codecs: one for each payload.
            weights: one factor for each payload.
            assign: what acc held does not matter.

        Raises:
            TypeError: an array of another kind.
            ValueError: counts differ, a payload is no valid encoding of so many elements (says which, what it has and
                what it needs), or memory is shared or misaligned. Nothing is changed.
        """

    def unique_ids(self, ids: Ids, unique: Ids, places: Ids) -> int:
        """Find each id of a batch once; returns how many there are.

        Args:
            ids: any int64.
            unique: of the same size; they are written to its beginning, rising.
            places: of the same size; written: where each id stands among them.

        Raises:
            TypeError: an array of another kind.
            ValueError: sizes differ, or memory is shared.
        """

    def find_ids(self, known: Ids, ids: Ids, places: Ids) -> None:
        """Find ids among others.

        Args:
            known: rising.
            ids: any; it is quickest where they rise too.
            places: one for each id; written: where it stands among the known ones, or -1.

        Raises:
            TypeError: an array of another kind.
            ValueError: sizes differ, or memory is shared.
        """

    def sum_rows(self, places: Ids, gradients: Floats, out: Floats, dim: int) -> None:
        """Give each row of a batch the sum of its gradients, added up in the order given.

        Args:
            places: of the batch's ids, rows of out.
            gradients: float32, ``dim`` a row; each row is that of as many places, which follow each other.
            out: float32, ``dim`` a row; written.
            dim: values of a row.

        Raises:
            TypeError: an array of another kind.
            ValueError: sizes do not fit, a place is no row, or memory is shared.
        """

    def set_num_threads(self, number: int) -> None:
        """Let one call of a codec use so many threads, at least 1; no result depends on it.

        Raises:
            ValueError: below 1 or above 4096.
        """

    def num_threads(self) -> int:
        """Threads that one call of a codec may use: what was set, else the cores this process may run on."""


def load_kernels() -> tuple[Kernels, str]:
    """The kernels to use and, for numpy, the reason with its remedy."""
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
        if cause.startswith("cannot "):  # the module's own message, whole as it is
            return in_numpy, cause
        return in_numpy, f"cannot import {_MODULE}: {cause}; install hpcps again with HPCPS_EXT=on"
