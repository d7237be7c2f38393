"""Converts Arrow columns to arrays. A value gives the same result whether a file stores it as a number or as text."""

from __future__ import annotations

import binascii
from bisect import bisect_left
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from hpcps.datasets.files.columns import Column, Fields
from hpcps.datasets.files.table import Array, Arrays
from hpcps.errors import DataError
from hpcps.kernels.columns import hash_texts, interleave

__all__ = ["convert", "form_of"]

_MISSING = ("", "na", "n/a", "#n/a", "<na>", "nan", "null", "none", "\\n")
"""How programs write a missing number, in lower case."""

_NUMBER = 'correct the file, or pass the kind "hash" for categories, split= for sequences, or decimal='
_NEEDS: dict[str | None, str] = {
    None: f'a number below 2**24, or float32 would round it; pass the kind "int" for ids, or "double"; or {_NUMBER}',
    "float": f"a number that fits float32; {_NUMBER}",
    "double": f"a number; {_NUMBER}",
    "label": '0 or 1; correct the file, or pass the kind "float"',
    "int": 'a whole number that fits int64; correct the file, or pass the kind "double" or "hash"',
    "hex": 'text of up to 16 hexadecimal digits; correct the file, or pass the kind "hash" or "int"',
    "hash": "UTF-8 text, bytes, a number or a valid time; correct the file, or pass its encoding=",
}
_BINARY_TYPES = {each.id for each in (pa.binary(), pa.binary(1), pa.large_binary(), pa.binary_view())}
_TEXT_TYPES = _BINARY_TYPES | {each().id for each in (pa.string, pa.large_string, pa.string_view)}
_LIST_TYPES = (pa.ListType, pa.LargeListType, pa.FixedSizeListType)
_PLAIN_TYPES: dict[str | None, Any] = {None: "f4", "float": "f4", "double": "f8", "int": "i8"}
_NANOSECONDS = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_EXACT_BELOW = {16: 1 << 11, 32: 1 << 24, 64: 1 << 53}
"""By a float's bits, the size from which it cannot tell neighboring integers apart."""
_TIMESTAMP = r"^(1[7-9]|2[01])\d\d-(0[1-9]|1[0-2])-(0[1-9]|[12]\d|3[01])[ T]([01]\d|2[0-3])(:[0-5]\d){2}(\.\d{1,9})?"
"""ISO 8601 with seconds, in years that nanoseconds can hold."""
_SPELLINGS = (
    (b"TF", "^(True|TRUE|False|FALSE)$", pa.bool_()),
    (b"+", r"^-?\d([.,]\d{1,5})?E\+1[1-9]$", pa.float32()),  # Excel keeps only 6 digits, so this id is refused
    (b".+-", r"^-?(\d([.,]\d+[eE]\+?|[eE]\+)[01]?\d|\d([.,]\d+)?[eE]-\d\d?|9\d{15}\.0)$", pa.float64()),
    (b":", _TIMESTAMP + "$", pa.timestamp("ns")),
    (b":", _TIMESTAMP + r"(Z|[-+][01]\d(:?[0-5]\d)?)$", pa.timestamp("ns", "UTC")),
)
"""Text that stands for a typed value: some bytes of which it holds at least one, its pattern, and the type."""
_BAD_VALUE = (ValueError, OverflowError, pa.ArrowNotImplementedError, pa.ArrowTypeError)


def form_of(stored: Any) -> str:
    """Return the default kind of an Arrow type, or "date", "time" or "null"; that of a list ends in "[]"."""
    if hasattr(stored, "value_type"):
        return form_of(stored.value_type) + "[]" * isinstance(stored, _LIST_TYPES)
    if pa.types.is_temporal(stored):
        return "date" if pa.types.is_date(stored) else "time"
    if getattr(stored, "storage_type", stored).id in _TEXT_TYPES:
        return "hash"
    return "int" if pa.types.is_integer(stored) else "null" if pa.types.is_null(stored) else "float"


def convert(cells: Mapping[str, Any], fields: Fields, *, place: Callable[[int], str], decimal: str = ".") -> Arrays:
    """Make the fields from stored columns.

    Raises:
        DataError: a cell does not fit its kind; ``place`` names its row.
    """
    table: Arrays = {}
    for key, column in fields.items():
        if (matrix := _as_stored([cells[name] for name in column.stored], column)) is not None:
            table[key] = matrix, None
            continue
        parts: list[Any] = []
        for name, modulo in zip(column.stored, column.moduli, strict=True):
            read = partial(_read, column=column, modulo=modulo, decimal=decimal)
            try:
                parts.append(read(cells[name]))
            except _BAD_VALUE as error:
                row, problem = _find_problem(cells[name], read, column)
                raise DataError(f"cannot read {place(row)}: column {name!r} {problem}") from error
        table[key] = parts[0] if isinstance(column.names, str) else (interleave([each for each, _ in parts]), None)
    return table


def _as_stored(parts: list[Any], column: Column) -> Array | None:
    """Return the matrix of columns that need no conversion. Few calls matter: each may wait for the GIL."""
    wanted = _PLAIN_TYPES.get(column.kind)
    if wanted is None or isinstance(column.names, str) or column.modulo is not None:
        return None
    stored = pa.type_for_alias(wanted)
    if any(each.null_count or each.offset or each.type != stored for each in parts):
        return None
    matrix = interleave([np.frombuffer(each.buffers()[1], wanted, len(each)) for each in parts])
    return matrix if column.kind == "int" or not np.isnan(matrix.max()) else None


def _find_problem(cells: Any, read: Callable[[Any], object], column: Column) -> tuple[int, str]:
    """Return the first row that cannot be read, and why."""

    def error_up_to(last: int) -> Exception | None:
        try:
            read(cells[: last + 1])
        except _BAD_VALUE as error:
            return error
        return None

    row = bisect_left(range(len(cells) - 1), True, key=lambda last: error_up_to(last) is not None)
    cell = cells[row].cast(pa.string()) if pa.types.is_temporal(cells.type) else cells[row]
    value = (cell.cast(pa.binary()) if cell.type == pa.string() else cell).as_py()
    value = value.decode(errors="replace") if isinstance(value, bytes) else value
    if str(value).strip().lower() in _MISSING and column.fill is None:
        return row, "is empty, need a value; correct the file, or pass a fill="
    shown = "empty" if value is None else f"{value!r:.80}"
    if isinstance(error_up_to(row), OverflowError):
        return row, f"is {shown}, a float so large that it has lost digits; write ids as integers or text"
    return row, f"is {shown}, need {'a sequence in which each item is ' if column.split else ''}{_NEEDS[column.kind]}"


def _read(cells: Any, *, column: Column, modulo: int, decimal: str) -> tuple[Array, Array | None]:
    if column.split is None:
        return _values(cells, column, modulo, decimal), None
    if not isinstance(cells.type, _LIST_TYPES):
        cells = _split(_text(cells), column.split)
    lengths = _to_numpy(pc.list_value_length(cells), np.int64, 0)
    return _values(cells.flatten(), column, modulo, decimal), lengths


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
    if isinstance(cells, pa.ExtensionArray):
        cells = _uuid_text(cells.storage) if cells.type == pa.uuid() else cells.storage
    values = (_ids if column.kind in ("hash", "hex") else _numbers)(cells, column, decimal)
    return values - values // modulo * modulo if modulo else values  # numpy vectorizes //, but not %


def _numbers(cells: Any, column: Column, decimal: str) -> Array:
    target = pa.int64() if column.kind == "int" else pa.float64()
    if cells.type.id in _TEXT_TYPES:
        cells = _parse(cells if cells.type == pa.string() else _text(cells), target, decimal)
    elif pa.types.is_date(cells.type):
        cells = cells.cast(pa.date32()).view(pa.int32())
    elif pa.types.is_temporal(cells.type):
        counts = cells.view(pa.int64() if cells.type.bit_width == 64 else pa.int32()).cast(target, safe=False)
        cells = pc.multiply_checked(counts, _NANOSECONDS[cells.type.unit])
    if column.kind == "int":
        if not pa.types.is_signed_integer(cells.type):
            cells = (_exact(cells) if pa.types.is_floating(cells.type) else cells).cast(target)
        return _to_numpy(cells, np.int64, column.fill)
    if not (pa.types.is_integer(cells.type) or pa.types.is_floating(cells.type)):
        cells = cells.cast(target)
    fill = None if column.kind == "label" else column.fill
    with np.errstate(over="ignore"):
        values = _to_numpy(cells, np.float64 if column.kind == "double" else np.float32, fill)
    if column.kind == "label" and not ((values == 0) | (values == 1)).all():
        raise ValueError("not a label")
    is_large = np.abs(values) >= (np.inf if column.kind else _EXACT_BELOW[32])
    if cells.type != pa.float32() and is_large.any() and np.isfinite(_to_numpy(cells, float, np.nan)[is_large]).any():
        raise ValueError("too large for float32")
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
        text = pc.ascii_lower(_respelled(_text(text)) if pa.types.is_integer(target) else _text(text))
    text = pc.if_else(pc.is_in(text, pa.array(_MISSING)), None, text)
    text = pc.if_else(pc.equal(text, "true"), "1", pc.if_else(pc.equal(text, "false"), "0", text))
    if pa.types.is_integer(target):  # pandas writes 5 as 5.0 in a column that has gaps
        text = pc.replace_substring_regex(text, r"^\+?(-?\d+)(?:\.0*)?$", r"\1")
    return text.cast(target)


def _ids(cells: Any, column: Column, decimal: str) -> Array:
    """Hash or parse the text of each value. Trained tables depend on these ids."""
    if column.kind == "hex" and cells.type.id not in _TEXT_TYPES and cells.null_count < len(cells):
        raise ValueError("not text")
    is_bytes = column.kind == "hash" and cells.type.id in _BINARY_TYPES
    text = cells.cast(pa.binary()).fill_null(b"") if is_bytes else _text(cells)
    if column.kind == "hash" and not is_bytes and cells.type.id in _TEXT_TYPES:
        if decimal != ".":
            text = pc.replace_substring_regex(text, r"^(-?\d+),(\d+)$", r"\1.\2")
        text = _respelled(text)
        if ord(".") in _bytes_of(text)[0] and pc.ends_with(text, "0").true_count:
            # pandas writes 5 as 5.0 in a column that has gaps, a database as 5.00. Version 1.10 must not become 1.1.
            zeros = r"^(?:-(0)|(-?\d+))\.0+$|^(\d\d:\d\d:\d\d)(?:(\.\d*[1-9])|\.)0+$"
            text = pc.replace_substring_regex(text, zeros, r"\1\2\3\4")
    data, bounds = _bytes_of(text)
    lengths = bounds[1:] - bounds[:-1]
    if column.kind == "hash":
        ids = hash_texts(data, bounds)
    elif ((lengths == 8) | (lengths == 0)).all() and data.max(initial=0) <= ord("f") and ord("X") not in data:
        ids = np.zeros(len(text), np.int64)
        ids[lengths > 0] = np.frombuffer(binascii.unhexlify(data.data), ">u4")
    else:
        text = pc.replace_substring_regex(text.fill_null(""), "^0[xX]", "")
        digits = _bytes_of(pc.ascii_lpad(text, 16, "0"))[0]
        if len(digits) != 16 * len(text):
            raise ValueError("too many digits")
        ids = np.frombuffer(binascii.unhexlify(digits.data), ">i8") & np.int64(2**63 - 1)
    return ids if column.fill == 0 else _filled(ids, lengths == 0, column.fill)


def _respelled(text: Any) -> Any:
    """Give a boolean, float or timestamp the text that it has as a typed value. No cell affects another."""
    data = _bytes_of(text)[0].tobytes()
    for marks, pattern, stored in _SPELLINGS:
        if any(mark in data for mark in marks) and (found := pc.match_substring_regex(text, pattern)).true_count:
            typed = pc.replace_substring(text.filter(found), ",", ".").cast(stored)
            text = pc.replace_with_mask(text, found, _text(typed))
    return text


def _text(cells: Any) -> Any:
    """Return the cells as strings without outer spaces. A number or a time has one text, whatever its stored type."""
    if pa.types.is_floating(cells.type):
        cells = _exact(cells)
        whole = cells.cast(pa.int64(), safe=False)
        return pc.if_else(pc.equal(pc.floor(cells), cells), whole.cast(pa.string()), cells.cast(pa.string()))
    if pa.types.is_timestamp(cells.type):
        cells = cells.view(pa.timestamp(cells.type.unit))  # in UTC
    elif pa.types.is_duration(cells.type):
        cells = cells.cast(pa.duration("ns"))
    text = cells if cells.type == pa.string() else cells.cast(pa.string())
    if getattr(cells.type, "scale", 0) or pa.types.is_timestamp(cells.type) or pa.types.is_time(cells.type):
        # Drop midnight, as pandas does, and a fraction's last zeros. Arrow writes a small DECIMAL as 1.50E-8 or 0E-10.
        zeros = r" 00:00:00(?:\.0*)?$|(?:(\.\d*[1-9])|\.)0*(e|$)|^(0)e.*"
        return pc.replace_substring_regex(pc.ascii_lower(text), zeros, r"\1\2\3")
    if _bytes_of(text)[0].view(np.int8).min(initial=127) > ord(" "):
        return text
    text.validate(full=True)  # the readers do not check for UTF-8
    return pc.utf8_trim_whitespace(text)


def _uuid_text(cells: Any) -> Any:
    """Spell UUIDs as text files do."""
    validity, data = cells.buffers()
    digits = np.frombuffer(binascii.hexlify(data[: 16 * (cells.offset + len(cells))]), np.uint8).reshape(-1, 32)
    text = pa.py_buffer(np.insert(digits, [8, 12, 16, 20], ord("-"), axis=1).tobytes())
    return pa.Array.from_buffers(pa.binary(36), len(cells), [validity, text], offset=cells.offset)


def _bytes_of(text: Any) -> tuple[Array, Array]:
    """Return the bytes of all strings, and their bounds in them."""
    if not len(text):
        return np.zeros(0, np.uint8), np.zeros(1, np.int32)
    _, offsets, data = text.buffers()
    bounds = np.frombuffer(offsets, np.int32, len(text) + 1, 4 * text.offset)
    return np.frombuffer(data or b"", np.uint8)[bounds[0] : bounds[-1]], bounds - bounds[0] if bounds[0] else bounds


def _exact(cells: Any) -> Any:
    """Prepare floats to be ids: NaN is an empty cell, and one that its writer may have rounded is refused."""
    if (pc.max(pc.abs(cells)).as_py() or 0) >= _EXACT_BELOW[cells.type.bit_width]:
        raise OverflowError("rounded")
    return pc.if_else(pc.is_nan(cells), None, cells)


def _to_numpy(cells: Any, dtype: Any, fill: float | None) -> Array:
    """Read the buffers of a numeric column: Arrow's own conversion makes floats of ids with gaps, and loads pandas."""
    validity, data = cells.buffers()
    code = "f" if pa.types.is_floating(cells.type) else "i" if pa.types.is_signed_integer(cells.type) else "u"
    stop = cells.offset + len(cells)
    stored: Array = np.frombuffer(data or b"", f"{code}{cells.type.byte_width}", stop)
    values = stored[cells.offset :].astype(dtype, copy=False)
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
