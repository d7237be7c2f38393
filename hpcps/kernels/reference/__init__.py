"""The kernels of ``hpcps.kernels`` in numpy: same arguments, same checks, same bits as the built ones.

Stands in where the package was built without a compiler, and tells the tests what is right.
It refuses what the built kernels refuse, with the same exception types and messages.
"""

from __future__ import annotations

from hpcps.kernels.reference.checksum import checksum
from hpcps.kernels.reference.codecs import decode, decode_accumulate, encode, num_threads, set_num_threads
from hpcps.kernels.reference.rows import RowMemory, RowTable, find_ids, sum_rows, unique_ids

__all__ = [
    "RowMemory",
    "RowTable",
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
]

isa = "numpy"
