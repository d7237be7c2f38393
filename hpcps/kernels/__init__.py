"""The kernels of the servers and the codecs: the built module where there is one, else the same in numpy.

Both give the same bits. Arrays of numbers are one-dimensional, contiguous, of float32 or float64, and are never
converted or copied: a wrong kind of array is a ``TypeError``, a wrong size, misaligned or shared memory a
``ValueError``, each before any effect. Payloads are one-dimensional, contiguous arrays of uint8, at any address.
The built kernels release the GIL; the codecs and RowTable use several threads for large arrays.
`hpcps.kernels.load.Kernels` describes each function, `hpcps.kernels.reference.rows` the classes.

Environment, read once at import: ``HPCPS_NATIVE=off`` takes numpy; ``HPCPS_ISA`` (portable, avx2, auto) chooses
among the built kernels.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcps.kernels.load import load_kernels
from hpcps.kernels.reference.arrays import Bytes, RealArray

if TYPE_CHECKING:
    from hpcps.kernels.reference.rows import RowMemory, RowTable

__all__ = [
    "Bytes",
    "RealArray",
    "RowMemory",
    "RowTable",
    "available",
    "checksum",
    "decode",
    "decode_accumulate",
    "encode",
    "find_ids",
    "isa",
    "num_threads",
    "set_num_threads",
    "sum_rows",
    "unique_ids",
    "why_not",
]

_kernels, _why_not = load_kernels()

checksum = _kernels.checksum
encode = _kernels.encode
decode = _kernels.decode
decode_accumulate = _kernels.decode_accumulate
set_num_threads = _kernels.set_num_threads
num_threads = _kernels.num_threads
sum_rows = _kernels.sum_rows
find_ids = _kernels.find_ids
unique_ids = _kernels.unique_ids
if not TYPE_CHECKING:
    RowMemory = _kernels.RowMemory
    RowTable = _kernels.RowTable


def available() -> bool:
    """True where the built kernels are in use."""
    return not _why_not


def why_not() -> str:
    """Why numpy is in use instead of the built kernels, with the remedy; empty where they are."""
    return _why_not


def isa() -> str:
    """Which kernels are in use: ``avx2``, ``portable`` or ``numpy``."""
    return _kernels.isa
