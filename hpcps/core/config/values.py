"""Reads the spellings of a setting's value, in text, TOML or Python: units, on and off, and lists in one string."""

from __future__ import annotations

import datetime
import math
import numbers
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeVar, get_origin

from hpcps.core.hostlist import expand_hosts
from hpcps.core.units import parse_bytes, parse_seconds

__all__ = ["EntryError", "Reader", "abbreviate", "reader_of", "split_numbers"]

_T = TypeVar("_T")

_TRUE_WORDS = ("on", "true", "yes", "1")
_FALSE_WORDS = ("off", "false", "no", "0")
_MAX_INT_BITS = 128
"""The size of a NumPy seed, the largest integer that any setting needs."""
_MAX_SHOWN = 80
"""Characters of a value that a message repeats."""


class EntryError(ValueError):
    """Tells the user which entry of a list is wrong."""


@dataclass(frozen=True, slots=True)
class Reader:
    """How the values of a setting are read.

    Args:
        read: converts a value; raises ValueError, OverflowError or ConfigError.
        need: what it accepts, for messages.
        example: a valid value for messages; empty: the setting's default.
    """

    read: Callable[[object], object]
    need: str
    example: str = ""


def abbreviate(value: object) -> str:
    """The ``repr`` of a value of any size, for a one-line message."""
    try:
        text = " ".join(repr(value).splitlines())
    except (ValueError, RecursionError):
        return "a huge value"
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}..."


def _bool(value: object) -> bool:
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.strip().lower() in _TRUE_WORDS + _FALSE_WORDS:
        return value.strip().lower() in _TRUE_WORDS
    raise ValueError


def _int(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, (str, numbers.Integral)):
        raise ValueError
    if int(value).bit_length() > _MAX_INT_BITS:
        raise OverflowError
    return int(value)


def _float(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (str, numbers.Real)):
        raise ValueError
    number = float(value)
    if not math.isfinite(number):
        raise ValueError
    return number


def _text(value: object) -> str:
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if not isinstance(value, str):
        raise ValueError
    return value


def _free_text(value: object) -> str:
    """Also accepts what TOML reads as a number, a date or a time if its quotes are left out."""
    is_scalar = isinstance(value, (numbers.Real, datetime.date, datetime.time)) and not isinstance(value, bool)
    return str(value) if is_scalar else _text(value)


def _keyword(value: object) -> str:
    return _text(value).strip().lower()


def _keyword_or_bool(value: object) -> str:
    try:
        return "on" if _bool(value) else "off"
    except ValueError:
        return _keyword(value)


def _period(value: object) -> str:
    text = "off" if value is False else "auto" if value is True else _keyword(_free_text(value))
    return {"0": "off", "on": "auto"}.get(text, text)


def _int_or_bool(value: object) -> int:
    try:
        return int(_bool(value))
    except ValueError:
        return _int(value)


def _bytes(value: object) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return _int(parse_bytes(value) if isinstance(value, str) else value)


def _rate(value: object) -> float:
    try:
        return _float(value)
    except ValueError:
        return float(parse_bytes(_text(value).strip().lower().removesuffix("/s")))


def _seconds(value: object) -> float:
    try:
        return _float(value)
    except ValueError:
        return parse_seconds(_free_text(value))


def _time_limit(value: object) -> str:
    """Slurm has three spellings of "no limit"."""
    text = _free_text(value)
    return "" if text.strip().lower() in ("0", "unlimited", "infinite") else text


def split_numbers(text: str) -> list[str]:
    """Split at colons or at commas. Both together raise ValueError, because ``1,5:1`` has a decimal comma."""
    if ":" in text and "," in text:
        raise ValueError
    return re.split("[:,]", text)


def _split_names(text: str) -> list[str]:
    return text.split(",")


def _list_of(read: Callable[[object], _T], split: Callable[[str], list[str]]) -> Callable[[object], tuple[_T, ...]]:
    def read_list(value: object) -> tuple[_T, ...]:
        items: Sequence[object] = value if isinstance(value, (list, tuple)) else [value]
        if isinstance(value, str):
            items = [item.strip() for item in split(value)] if value.strip() else []
        for number, item in enumerate(items, 1):
            if isinstance(item, str) and not item.strip():
                raise EntryError(f"entry {number} is empty")
        return tuple(map(read, items))

    return read_list


def _hosts(value: object) -> tuple[str, ...]:
    entries = _list_of(_text, _split_names)(value)
    for number, entry in enumerate(entries, 1):
        if separator := re.search(r"[;\s]", entry.strip()):
            raise EntryError(f"entry {number} contains {separator[0]!r}")
    return expand_hosts(entries)


_NAMES = "names separated by commas"
_KEYWORD = Reader(_keyword, "a string")
_BY_TYPE: Mapping[object, Reader] = {
    bool: Reader(_bool, "on or off", "on"),
    int: Reader(_int, "an integer"),
    float: Reader(_float, "a finite number"),
    str: Reader(_free_text, "a string"),
    tuple[float, ...]: Reader(
        _list_of(_float, split_numbers), "finite numbers, with a decimal point as in 1.5", "3:2:1:1"
    ),
    tuple[int, ...]: Reader(_list_of(_int, split_numbers), "integers", "64:64:0:0"),
    tuple[str, ...]: Reader(_list_of(_text, _split_names), _NAMES),
}
_BY_UNIT: Mapping[tuple[str, object], Reader] = {
    ("_bytes", int): Reader(_bytes, "a size in bytes", "64MiB"),
    ("_bytes_per_s", float): Reader(_rate, "bytes per second", "125e6"),
    ("_bytes_per_s", tuple[float, ...]): Reader(_list_of(_rate, split_numbers), "bytes per second", "1e8:25e6"),
    ("_s", float): Reader(_seconds, "seconds, or a time with a unit"),
    ("dir", str): Reader(_free_text, "a path", "runs/first"),
    ("_endpoints", tuple[str, ...]): Reader(_hosts, f"{_NAMES}, with ascending ranges", "node1,gpu[01-04,07]"),
}
"""By the end of the field path, and the type; the first match wins."""
_BY_PATH: Mapping[str, Reader] = {
    "local_steps": Reader(_period, "auto, off or an integer", "auto"),
    "overlap": Reader(_int_or_bool, "0 or 1", "1"),
    "precision": Reader(_list_of(_keyword, _split_names), _NAMES, "bf16"),
    "routing.servers": Reader(_list_of(_int, split_numbers), "integers", "0:1"),
    "staleness.decay": _KEYWORD,
    "compression.rules": Reader(_list_of(_text, _split_names), "rules separated by commas", "*=fp16"),
    "compression.responses": Reader(_keyword_or_bool, "auto, on or off"),
    "emulate.script": Reader(_list_of(_text, _split_names), "changes separated by commas", "300:0=1"),
    "emulate.trace": Reader(_free_text, "a path", "speeds.txt"),
    "log.trace_at": Reader(_list_of(_int, split_numbers), "integers", "100"),
    "log.tensorboard": Reader(_free_text, "a path", "runs/scalars"),
    "log.prometheus": Reader(_free_text, "PORT or HOST:PORT", "9400"),
    "checkpoint.time_limit": Reader(_time_limit, "a time", "2h"),
    "checkpoint.start_from": Reader(_free_text, "a path", "runs/yesterday"),
}


def reader_of(path: str, kind: object) -> Reader:
    """The reader of the setting with this field path and type, without its constraints."""
    by_unit = (reader for (end, of), reader in _BY_UNIT.items() if path.endswith(end) and of == kind)
    return _BY_PATH.get(path) or next(by_unit, None) or (_KEYWORD if get_origin(kind) is Literal else _BY_TYPE[kind])
