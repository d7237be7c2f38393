"""Reads a setting's value from text, TOML or Python, by the type of its field and the unit in its name.

This module only translates spellings, such as ``on``, ``64G`` or ``3:2:1``. msgspec checks the result against the type.
"""

from __future__ import annotations

import datetime
import functools
import math
import numbers
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
from msgspec.inspect import BoolType, FloatType, IntType, LiteralType, Type, VarTupleType, type_info

from hpcps.core.endpoints import expand_hosts
from hpcps.core.units import parse_bytes, parse_rate, parse_seconds
from hpcps.errors import ConfigError

__all__ = ["SWITCHES", "Example", "Section", "Setting", "abbreviate", "require", "settings_in", "split_numbers"]

_Self = TypeVar("_Self", bound="Section")

SWITCHES = dict.fromkeys(("on", "true", "yes", "1"), True) | dict.fromkeys(("off", "false", "no", "0"), False)
_SYNONYMS: Mapping[str, Mapping[str, str]] = {
    "local_steps": {word: "auto" if is_on else "off" for word, is_on in SWITCHES.items() if word != "1"},
    "checkpoint.time_limit": dict.fromkeys(("0", "unlimited", "infinite"), ""),  # as in Slurm
    "staleness.decay": {},
}
"""The text settings that hold keywords, which may be in any letter case."""
_MAX_INT_BITS = 128
"""The size of a NumPy seed, the largest integer that any setting needs."""
_MAX_SHOWN = 80
"""Characters of a value that a message repeats."""


class Example(str):
    """In a field's annotation: the value that messages suggest, if the default is empty."""


@dataclass(frozen=True, slots=True)
class Setting:
    """A field of a section, under its dotted name. ``kind`` is its annotation."""

    name: str
    kind: Any
    info: Type
    default: Any

    @property
    def doc(self) -> str:
        """One line of documentation, with the range of a number."""
        doc = next(note for note in self.kind.__metadata__ if type(note) is str)
        return f"{doc} ({_range(self.info)})" if _range(self.info) else doc

    def read(self, value: object, source: str = "") -> Any:
        """Convert a value to the field's type.

        Raises:
            ConfigError: the value has another type or is out of range; names ``source``.
        """
        try:
            return msgspec.convert(_parse(self.name, self.info, value), self.kind)
        except (ValueError, OverflowError, ConfigError, msgspec.ValidationError):
            default = ",".join(map(str, self.default)) if isinstance(self.default, tuple) else self.default
            example = next((note for note in self.kind.__metadata__ if isinstance(note, Example)), default)
            remedy = "put it in quotes" if example == "" else f"write for example {self.name}={example}"
            raise ConfigError(
                f"cannot accept {self.name}{source and f' from the {source}'}: got {abbreviate(value)}, need"
                f" {_need(self.name, self.info)}; {remedy}"
            ) from None


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """A group of settings that is valid once it exists. The class ``CommConfig`` holds the settings ``comm.*``."""

    def __post_init__(self) -> None:
        for field, setting in settings_in(type(self)).items():
            if (value := getattr(self, field)) is not setting.default:
                msgspec.structs.force_setattr(self, field, setting.read(value))
        self._check()

    def _check(self) -> None:
        """Check what the types cannot express."""

    def replace(self: _Self, **changes: Any) -> _Self:
        """Return a validated copy with some fields changed."""
        return type(self)(**msgspec.structs.asdict(self) | changes)


@functools.cache
def settings_in(section: type[Section]) -> Mapping[str, Setting]:
    """The settings of a section by field, without those of the sections in it."""
    prefix = f"{section.__name__.removesuffix('Config').lower()}.".removeprefix("run.")
    return {
        field.name: Setting(prefix + field.name, field.type, type_info(field.type), field.default)
        for field in msgspec.structs.fields(section)
        if not isinstance(field.default, Section)
    }


def require(ok: bool, key: str, got: object, need: str, remedy: str) -> None:
    """Raise a ConfigError that names the setting, the value, the limit and the remedy unless ``ok``."""
    if not ok:
        raise ConfigError(f"cannot accept {key}: got {abbreviate(got)}, need {need}; {remedy}")


def abbreviate(value: object) -> str:
    """The ``repr`` of a value of any size, for a one-line message."""
    try:
        text = " ".join(repr(value).splitlines())
    except (ValueError, RecursionError):
        return "a huge value"
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}..."


def split_numbers(text: str) -> list[str]:
    """Split at colons or at commas. Both together raise ValueError, because ``1,5:1`` has a decimal comma."""
    if ":" in text and "," in text:
        raise ValueError
    return re.split("[:,]", text)


def _parse(name: str, info: Type, value: object) -> object:
    if isinstance(info, VarTupleType):
        return _parse_list(name, info.item_type, value)
    # A text setting also accepts what TOML reads as a number, a date or a time if its quotes are left out.
    if not isinstance(value, str | int | numbers.Real | os.PathLike | datetime.date | datetime.time):
        raise ValueError
    text = str(value)
    word = text.strip().lower()
    if isinstance(info, BoolType):
        return SWITCHES.get(word)
    if isinstance(info, LiteralType):
        spellings = [word, *(each for each, is_on in SWITCHES.items() if is_on is SWITCHES.get(word))]
        return next((choice for choice in info.values if str(choice) in spellings), None)
    if isinstance(info, IntType):
        number = parse_bytes(text) if name.endswith("_bytes") else int(text)
        return number if number.bit_length() <= _MAX_INT_BITS else None
    if isinstance(info, FloatType):
        return _parse_float(name, text)
    if name in _SYNONYMS:
        return _SYNONYMS[name].get(word, word)
    return value if isinstance(value, bool) else text


def _parse_float(name: str, text: str) -> float | None:
    try:
        number = float(text)
    except ValueError:
        if not name.endswith("_s"):
            raise
        number = parse_rate(text) if name.endswith("_bytes_per_s") else parse_seconds(text)
    return number if math.isfinite(number) else None


def _parse_list(name: str, info: Type, value: object) -> object:
    items = value if isinstance(value, list | tuple) else [value]
    if isinstance(value, str):
        items = split_numbers(value) if isinstance(info, IntType | FloatType) else value.split(",")
        items = [item.strip() for item in items] if value.strip() else []
    parsed: list[Any] = [_parse(name, info, item) for item in items]
    if not name.endswith("_endpoints"):
        return parsed
    if not all(isinstance(host, str) and re.fullmatch(r"\s*[^;\s]+\s*", host) for host in items):
        raise ValueError
    return expand_hosts(parsed)


def _need(name: str, info: Type) -> str:
    """The values of a type, in words."""
    if name.endswith("_endpoints"):
        return "host names without spaces, separated by commas, with ascending ranges"
    if isinstance(info, VarTupleType):
        separators = "colons or commas" if isinstance(info.item_type, IntType | FloatType) else "commas"
        return f"{_need(name, info.item_type)} for each entry, with {separators} between them"
    if isinstance(info, LiteralType):
        return f"{', '.join(map(str, info.values[:-1]))} or {info.values[-1]}"
    if isinstance(info, IntType):
        noun = "a size such as 64MiB" if name.endswith("_bytes") else "an integer"
    elif not isinstance(info, FloatType):
        return "on or off" if isinstance(info, BoolType) else "a string"
    elif name.endswith("_bytes_per_s"):
        noun = "bytes per second, or a rate such as 125MB/s or 1Gb/s"
    else:
        noun = "seconds, or a time with a unit" if name.endswith("_s") else "a number, with a decimal point as in 1.5"
    return f"{noun} ({_range(info)})" if _range(info) else noun


def _range(info: Type) -> str:
    """The range of a number in words; empty if it has none."""
    if not isinstance(info, IntType | FloatType) or (info.ge is None and info.gt is None):
        return ""
    low = f"above {info.gt:g}" if info.ge is None else f"{info.ge:g}"
    if info.le is not None or info.lt is not None:
        return f"{low} to {info.le:g}" if info.lt is None else f"{low} to below {info.lt:g}"
    return low if info.ge is None else f"at least {low}" if info.ge else "0 or more"
