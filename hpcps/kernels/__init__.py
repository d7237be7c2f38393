"""The CPU kernels of the servers and codecs: the C++ extension if it is built, else a bit-identical numpy fallback.

Numeric arrays are one-dimensional, contiguous, float32 or float64, and are never converted or copied. Payloads are
one-dimensional, contiguous uint8 arrays with any alignment. An invalid payload, id or option raises ``ValueError``
before any effect. So does the extension for a wrong size, or misaligned or overlapping memory, and ``TypeError`` for a
wrong array type. It releases the GIL, and its codecs and RowTable use several threads for large arrays.
`hpcps.kernels.reference` documents the functions and classes.

Environment variables, read once at import: ``HPCPS_NATIVE=off`` forces numpy; ``HPCPS_ISA`` (portable, avx2, auto)
selects the extension's instruction set.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterable
from types import ModuleType
from typing import TYPE_CHECKING

from hpcps.errors import ConfigError
from hpcps.kernels import reference
from hpcps.kernels.reference.arrays import Bytes, RealArray
from hpcps.kernels.reference.checksum import BLOCK_BYTES, finish_checksum

__all__ = [
    "Bytes",
    "RealArray",
    "RowMemory",
    "RowTable",
    "available",
    "checksum",
    "checksum_pieces",
    "decode",
    "decode_accumulate",
    "encode",
    "fallback_reason",
    "find_in_tables",
    "isa",
    "num_threads",
    "pool_rows",
    "set_num_threads",
    "unique_ids",
    "unpool_rows",
]

_MODULE = "hpcps._native"


def load_kernels() -> tuple[ModuleType, str]:
    """Return the kernels to use and, if they are the numpy fallback, the reason and the fix."""
    setting = os.environ.get("HPCPS_NATIVE", "").lower() or "auto"
    if setting not in ("auto", "off"):
        raise ConfigError(f"cannot choose kernels: HPCPS_NATIVE is {setting!r}, need auto or off; correct or unset it")
    if setting == "off":
        return reference, "cannot use the built kernels: HPCPS_NATIVE is 'off'; unset it"
    try:
        return importlib.import_module(_MODULE), ""
    except ModuleNotFoundError:
        return reference, (
            f"cannot import {_MODULE}: it was not built; install a C++17 compiler and the Python headers, then"
            " install hpcps again with HPCPS_EXT=on to see what fails"
        )
    except ImportError as error:
        cause = str(error.__cause__ or error)
        if cause.startswith("cannot "):  # the extension's message is already complete
            return reference, cause
        return reference, f"cannot import {_MODULE}: {cause}; install hpcps again with HPCPS_EXT=on"


_loaded, _why_not = load_kernels()
if TYPE_CHECKING:
    from hpcps.kernels import reference as _kernels
else:
    _kernels = _loaded

checksum = _kernels.checksum
encode = _kernels.encode
decode = _kernels.decode
decode_accumulate = _kernels.decode_accumulate
set_num_threads = _kernels.set_num_threads
num_threads = _kernels.num_threads
unique_ids = _kernels.unique_ids
RowMemory = _kernels.RowMemory
RowTable = _kernels.RowTable
find_in_tables = _kernels.find_in_tables
pool_rows = _kernels.pool_rows
unpool_rows = _kernels.unpool_rows


def checksum_pieces(pieces: Iterable[Bytes]) -> int:
    """Return the `checksum` of the concatenated pieces. The size of each but the last must be a multiple of 16."""
    terms = 0
    num_bytes = 0
    for piece in pieces:
        if num_bytes % BLOCK_BYTES:
            raise ValueError(f"checksum piece begins at byte {num_bytes}, need a multiple of {BLOCK_BYTES}")
        terms += _kernels.checksum_terms(piece, num_bytes // BLOCK_BYTES)
        num_bytes += piece.size
    return finish_checksum(terms, num_bytes)


def available() -> bool:
    """Return whether the C++ extension is in use."""
    return not _why_not


def fallback_reason() -> str:
    """Return why the numpy fallback is in use and how to fix that; empty if the extension is in use."""
    return _why_not


def isa() -> str:
    """Return the kernels in use: ``avx2``, ``portable`` or ``numpy``."""
    return _kernels.isa
