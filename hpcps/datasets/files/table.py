"""Decoded samples, as an Arrow record batch with a column for each key.

A sample's value is stored as its bytes, because Arrow copies those much faster than lists. A column's metadata has the
numpy type of a row, or of an item if it holds sequences. ``hpcps.torch`` loads this module even without pyarrow.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.datasets.files.columns import Jagged
from hpcps.kernels.reference.columns import Array

__all__ = ["Array", "Arrays", "Table", "concat", "from_buffers", "take", "to_table", "to_tensors"]

Table: TypeAlias = Any
Arrays: TypeAlias = dict[str, tuple[Array, Array | None]]
"""By key, the values, and the lengths if they form sequences."""

_dtype = cache(np.dtype)


def to_table(columns: Arrays) -> Table:
    """Wrap some samples, at least one, without copying them."""
    import pyarrow as pa

    arrays, fields = [], []
    for key, (values, lengths) in columns.items():
        if lengths is None:
            arrays.append(from_buffers(pa.binary(values[0].nbytes), len(values), values))
        else:
            bounds = np.append(0, lengths.cumsum()) * values.itemsize
            arrays.append(from_buffers(pa.large_binary(), len(lengths), bounds, values))
        row = f"{values.shape[1:] or ''}{values.dtype.str}"
        fields.append(pa.field(key, arrays[-1].type, metadata={"row": row}))
    return pa.RecordBatch.from_arrays(arrays, schema=pa.schema(fields))


def take(table: Table, rows: Array) -> Table:
    """Copy the samples with some int64 indices."""
    import pyarrow as pa

    return table.take(from_buffers(pa.int64(), len(rows), rows))


def concat(tables: Sequence[Table]) -> Table:
    """Copy the samples of several tables into one."""
    import pyarrow as pa

    return pa.concat_batches(tables)


def to_tensors(table: Table) -> dict[str, Any]:
    """Return a batch that shares the table's memory."""
    batch: dict[str, Any] = {}
    for field, cells in zip(table.schema, table.columns, strict=True):
        _, *offsets, data = cells.buffers()
        row = _dtype(field.metadata[b"row"])
        values = np.frombuffer(data, row)
        if offsets:
            bounds = np.frombuffer(offsets[0], np.int64, len(cells) + 1, 8 * cells.offset) // row.itemsize
            parts = values[bounds[0] : bounds[-1]], bounds[:-1] - bounds[0], bounds[1:] - bounds[:-1]
            batch[field.name] = Jagged(*map(torch.from_numpy, parts))
        else:
            batch[field.name] = torch.from_numpy(values[cells.offset : cells.offset + len(cells)])
    return batch


def from_buffers(stored: Any, length: int, *arrays: Array | bytes) -> Any:
    """Make an Arrow array of buffers; ``pa.array`` would load pandas."""
    import pyarrow as pa

    return pa.Array.from_buffers(stored, length, [None, *map(pa.py_buffer, arrays)])
