"""The numpy implementation of ``hpcps.kernels``: the fallback without a compiler, and the reference for tests.

Its arguments and results (bit for bit) are those of the C++ extension. It checks what comes from the wire or from the
script: payloads, ids and options. It trusts the arrays that hpcps allocates, because numpy cannot corrupt memory.
"""

from __future__ import annotations

from hpcps.kernels.reference.checksum import checksum, checksum_terms
from hpcps.kernels.reference.codecs import decode, decode_accumulate, encode, num_threads, set_num_threads
from hpcps.kernels.reference.lookups import find_in_tables, pool_rows, unpool_rows
from hpcps.kernels.reference.rows import RowMemory, RowTable, unique_ids

__all__ = [
    "RowMemory",
    "RowTable",
    "checksum",
    "checksum_terms",
    "decode",
    "decode_accumulate",
    "encode",
    "find_in_tables",
    "isa",
    "pool_rows",
    "unpool_rows",
    "num_threads",
    "set_num_threads",
    "unique_ids",
]

isa = "numpy"
