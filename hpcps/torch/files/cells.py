"""Converts Arrow columns to arrays. A value gives the same result whether a file stores it as a number or as text."""

from __future__ import annotations

import binascii
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from hpcps.errors import DataError
from hpcps.kernels.columns import hash_texts, interleave
from hpcps.torch.files.columns import Column, Fields, Kind
from hpcps.torch.files.table import Array, Lists, Table

__all__ = ["MISSING", "convert", "is_list", "kind_of"]

MISSING = ("", "na", "n/a", "#n/a", "<na>", "nan", "null", "none", "\\n")
"""How programs write a missing number, in lower case."""

_FLOATS: dict[str | None, Any] = {"float": np.float32, "double": np.float64, "label": np.float32}
_NUMBER = 'a number; correct the file, or pass the kind "hash" for categories, split= for sequences, or decimal='
_NEEDS: dict[str | None, str] = {
    "float": _NUMBER,
    "double": _NUMBER,
    "label": '0 or 1; correct the file, or pass the kind "float"',
    "int": 'a whole number that fits int64; correct the file, or pass the kind "float" or "hash"',
    "hex": 'text of up to 16 hexadecimal digits; correct the file, or pass the kind "hash" or "int"',
    "hash": "UTF-8 text or a number; correct the file, or pass its encoding=",
}
_TEXT_TYPES = {each().id for each in (pa.string, pa.binary, pa.large_string, pa.large_binary, pa.string_view)}
_PLAIN_TYPES: dict[str | None, Any] = {"float": pa.float32(), "double": pa.float64(), "int": pa.int64()}
_BAD_VALUE = (ValueError, pa.ArrowNotImplementedError, pa.ArrowTypeError)


def is_list(stored: Any) -> bool:
    """Whether an Arrow type holds a sequence."""
    return isinstance(stored, (pa.ListType, pa.LargeListType, pa.FixedSizeListType))


def kind_of(stored: Any) -> Kind:
    """Return the default kind of an Arrow type."""
    if is_list(stored) or pa.types.is_dictionary(stored):
        return kind_of(stored.value_type)
    if pa.types.is_integer(stored) or pa.types.is_temporal(stored):
        return "int"
    return "hash" if _is_text(stored) else "float"


def convert(cells: Mapping[str, Any], fields: Fields, *, place: Callable[[int], str], decimal: str = ".") -> Table:
    """Make the fields from stored columns.

    Raises:
        DataError: a cell does not fit its kind; ``place`` names its row.
    """
    table: Table = {}
    for key, column in fields.items():
        if (matrix := _as_stored([cells[name] for name in column.stored], column)) is not None:
            table[key] = matrix
            continue
        parts: list[Any] = []
        for name, modulo in zip(column.stored, column.moduli, strict=True):
            read = partial(_read, column=column, modulo=modulo, decimal=decimal)
            try:
                parts.append(read(cells[name]))
            except _BAD_VALUE as error:
                row = _first_bad(cells[name], read)
                problem = _describe(cells[name][row].as_py(), column)
                raise DataError(f"cannot read {place(row)}: column {name!r} {problem}") from error
        table[key] = parts[0] if isinstance(column.names, str) else interleave(parts, _empty)
    return table


def _as_stored(parts: list[Any], column: Column) -> Array | None:
    """Return the matrix of columns that need no conversion. Few calls matter: each may wait for the GIL."""
    wanted = _PLAIN_TYPES.get(column.kind)
    if wanted is None or isinstance(column.names, str) or column.modulo is not None:
        return None
    if any(each.null_count or each.offset or each.type.id != wanted.id for each in parts):
        return None
    dtype = _FLOATS.get(column.kind, np.int64)
    matrix = interleave([np.frombuffer(each.buffers()[1], dtype, len(each)) for each in parts], _empty)
    return matrix if column.kind == "int" or not np.isnan(matrix.max()) else None


def _empty(shape: tuple[int, ...], dtype: Any) -> Array:
    """Allocate from Arrow's pool, which reuses the pages that malloc would return to the system."""
    return np.ndarray(shape, dtype, pa.allocate_buffer(math.prod(shape) * np.dtype(dtype).itemsize))


def _first_bad(cells: Any, read: Callable[[Any], object]) -> int:
    low = 0
    high = len(cells)
    while high - low > 1:
        middle = (low + high) // 2
        try:
            read(cells[low:middle])
            low = middle
        except _BAD_VALUE:
            high = middle
    return low


def _describe(value: object, column: Column) -> str:
    value = value.decode(errors="replace") if isinstance(value, bytes) else value
    if str(value).strip().lower() in MISSING and column.fill is None:
        return "is empty, need a value; correct the file, or pass a fill="
    shown = "empty" if value is None else f"{value!r:.80}"
    return f"is {shown}, need {'a sequence in which each item is ' if column.split else ''}{_NEEDS[column.kind]}"


def _read(cells: Any, *, column: Column, modulo: int, decimal: str) -> Array | Lists:
    if column.split is None:
        return _values(cells, column, modulo, decimal)
    if not is_list(cells.type):
        cells = _split(_text(cells), column.split)
    lengths = _to_numpy(pc.list_value_length(cells), np.int64, 0)
    return Lists.of_lengths(_values(cells.flatten(), column, modulo, decimal), lengths)


def _split(text: Any, separator: str) -> Any:
    """Split cells into items. pandas writes a list with brackets, and its texts with quotes."""
    if pc.any(pc.starts_with(text, "[")).as_py():
        inner = pc.replace_substring_regex(text, r"""'([^']*)'|"([^"]*)"|^\[\s*|\s*\]$""", r"\1\2")
        text = pc.if_else(pc.and_(pc.starts_with(text, "["), pc.ends_with(text, "]")), inner, text)
    text = pc.if_else(pc.equal(text, ""), None, text)
    return pc.ascii_split_whitespace(text) if separator == " " else pc.split_pattern(text, separator)


def _values(cells: Any, column: Column, modulo: int, decimal: str) -> Array:
    if pa.types.is_dictionary(cells.type):
        cells = cells.dictionary_decode()
    if column.kind in ("hash", "hex"):
        values = _ids(cells, column)
    else:
        values = _numbers(cells, column, decimal)
    return values - values // modulo * modulo if modulo else values  # numpy vectorizes //, but not %


def _numbers(cells: Any, column: Column, decimal: str) -> Array:
    if _is_text(cells.type):
        cells = _parse(_text(cells), pa.int64() if column.kind == "int" else pa.float64(), decimal)
    elif pa.types.is_temporal(cells.type):
        cells = cells.view(pa.int64() if cells.type.bit_width == 64 else pa.int32())
    if column.kind == "int":
        if not pa.types.is_signed_integer(cells.type):
            cells = _without_nan(cells).cast(pa.int64())
        return _to_numpy(cells, np.int64, column.fill)
    if not (pa.types.is_integer(cells.type) or pa.types.is_floating(cells.type)):
        cells = cells.cast(pa.float64())
    fill = None if column.kind == "label" else column.fill
    values = _to_numpy(cells, _FLOATS[column.kind], fill)
    if column.kind == "label" and not ((values == 0) | (values == 1)).all():
        raise ValueError("not a label")
    return _filled(values, np.isnan(values), fill)


def _parse(text: Any, target: Any, decimal: str) -> Any:
    if decimal != ".":
        if pc.any(pc.match_substring(text, ".")).as_py():
            raise ValueError("a point may separate thousands")
        text = pc.replace_substring(text, decimal, ".")
    try:
        text[:64].cast(target)  # a cast that fails in every cell is slow
        return text.cast(target)
    except pa.ArrowInvalid:
        text = pc.ascii_lower(pc.utf8_trim_whitespace(text))
    text = pc.if_else(pc.is_in(text, pa.array(MISSING)), None, text)
    text = pc.if_else(pc.equal(text, "true"), "1", pc.if_else(pc.equal(text, "false"), "0", text))
    if pa.types.is_integer(target):  # pandas writes 5 as 5.0 in a column that has gaps
        text = pc.replace_substring_regex(text, r"^\+?(-?\d+)(?:\.0*)?$", r"\1")
    return text.cast(target)


def _ids(cells: Any, column: Column) -> Array:
    if column.kind == "hex" and not _is_text(cells.type) and cells.null_count < len(cells):
        raise ValueError("not text")
    text = _text(cells)
    data, bounds = _bytes_of(text)
    if column.kind == "hash" and ord(".") in data and pc.any(pc.ends_with(text, ".0")).as_py():
        text = pc.replace_substring_regex(text, r"^(-?\d+)\.0$", r"\1")  # pandas writes 5 so in a column that has gaps
        data, bounds = _bytes_of(text)
    if column.kind == "hash" and column.fill == 0:
        return hash_texts(data, bounds, _empty)
    lengths = bounds[1:] - bounds[:-1]
    if column.kind == "hash":
        ids = hash_texts(data, bounds, _empty)
    elif ((lengths == 8) | (lengths == 0)).all() and data.max(initial=0) <= ord("f") and ord("X") not in data:
        ids = np.zeros(len(text), np.int64)
        ids[lengths > 0] = np.frombuffer(binascii.unhexlify(data.data), ">u4")
    else:
        text = pc.replace_substring_regex(text.fill_null(""), "^0[xX]", "")
        digits = _bytes_of(pc.ascii_lpad(text, 16, "0"))[0]
        if len(digits) != 16 * len(text):
            raise ValueError("too many digits")
        ids = np.frombuffer(binascii.unhexlify(digits.data), ">i8") & np.int64(2**63 - 1)
    return _filled(ids, lengths == 0, None if column.fill is None else int(column.fill))


def _is_text(stored: Any) -> bool:
    return stored.id in _TEXT_TYPES


def _text(cells: Any) -> Any:
    """Return the cells as strings without outer spaces. A whole number has the same text in a column of floats."""
    if pa.types.is_floating(cells.type):
        cells = _without_nan(cells)
        is_whole = pc.and_(pc.equal(pc.floor(cells), cells), pc.less(pc.abs(cells), 2.0**63))
        whole = cells.cast(pa.int64(), safe=False)
        return pc.if_else(is_whole, whole.cast(pa.string()), cells.cast(pa.string()))
    text = cells if cells.type == pa.string() else cells.cast(pa.string())
    is_plain = _bytes_of(text)[0].view(np.int8).min(initial=127) > ord(" ")
    return text if is_plain else pc.utf8_trim_whitespace(text)


def _bytes_of(text: Any) -> tuple[Array, Array]:
    """Return the bytes of all strings, and their bounds in them."""
    if not len(text):
        return np.zeros(0, np.uint8), np.zeros(1, np.int32)
    _, offsets, data = text.buffers()
    bounds = np.frombuffer(offsets, np.int32, len(text) + 1, 4 * text.offset)
    return np.frombuffer(data or b"", np.uint8)[bounds[0] : bounds[-1]], bounds - bounds[0] if bounds[0] else bounds


def _without_nan(cells: Any) -> Any:
    return pc.if_else(pc.is_nan(cells), None, cells) if pa.types.is_floating(cells.type) else cells


def _to_numpy(cells: Any, dtype: Any, fill: float | None) -> Array:
    """Read the buffers of a numeric column: Arrow's own conversion makes floats of ids with gaps, and loads pandas."""
    if not len(cells):
        return np.zeros(0, dtype)
    validity, data = cells.buffers()
    code = "f" if pa.types.is_floating(cells.type) else "i" if pa.types.is_signed_integer(cells.type) else "u"
    stop = cells.offset + len(cells)
    values: Array = np.frombuffer(data, f"{code}{cells.type.byte_width}", stop)[cells.offset :].astype(
        dtype, copy=False
    )
    if not cells.null_count:
        return values
    is_valid = np.unpackbits(np.frombuffer(validity, np.uint8), count=stop, bitorder="little")[cells.offset :]
    return _filled(values, is_valid == 0, fill)


def _filled(values: Array, is_empty: Array, fill: float | None) -> Array:
    if not is_empty.any():
        return values
    if fill is None:
        raise ValueError("an empty cell")
    values = values.copy()
    values[np.flatnonzero(is_empty)] = fill
    return values
