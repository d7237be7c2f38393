"""Declares the fields of settings sections. A field's type holds its range, which msgspec checks."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import numbers
import sys
import typing
from collections.abc import Callable, Mapping
from typing import Annotated, Any, TypeAlias, TypeVar

import msgspec
from msgspec import Meta
from msgspec.inspect import FloatType, IntType, type_info

from hpcps.core.config.values import abbreviate, reader_of
from hpcps.errors import ConfigError

__all__ = [
    "Count",
    "Fraction",
    "Natural",
    "NonNegative",
    "Positive",
    "describe",
    "require",
    "setting",
    "types_of",
    "validated",
]

T = TypeVar("T")
_Section = TypeVar("_Section", bound=type)

Count: TypeAlias = Annotated[int, Meta(ge=1)]
Natural: TypeAlias = Annotated[int, Meta(ge=0)]
Positive: TypeAlias = Annotated[float, Meta(gt=0)]
NonNegative: TypeAlias = Annotated[float, Meta(ge=0)]
Fraction: TypeAlias = Annotated[float, Meta(ge=0, lt=1)]


def setting(default: T, doc: str, *, example: str = "") -> T:
    """A dataclass field with one line of documentation, and a valid value for messages if the default is none."""
    value: T = dataclasses.field(default=default, metadata={"doc": doc, "example": example})
    return value


@functools.cache
def types_of(section: type) -> Mapping[str, Any]:
    """The type of each field, with its constraints."""
    return typing.get_type_hints(section, include_extras=True)


def describe(section: Any, name: str) -> str:
    """The documentation of one field, with the range of a number."""
    (field,) = (each for each in dataclasses.fields(section) if each.name == name)
    doc = str(field.metadata.get("doc", ""))
    kind = types_of(section)[name]
    return f"{doc} ({_need(kind)})" if typing.get_origin(kind) is Annotated else doc


def validated(name: str) -> Callable[[_Section], _Section]:
    """Make the dataclass of a section check its ranges, before its ``__post_init__``.

    Args:
        name: the section's documented name; empty for the top level.
    """

    def decorate(section: Any) -> Any:
        init = section.__init__
        fields = {field.name: field for field in dataclasses.fields(section)}

        @functools.wraps(init)
        def checked_init(self: object, **arguments: object) -> None:
            for field in fields.keys() & arguments.keys():
                kind = types_of(section)[field]
                if kind is str:
                    arguments[field] = _as_text(f"{name}.{field}".lstrip("."), arguments[field], fields[field])
                if not dataclasses.is_dataclass(kind):
                    _check(f"{name}.{field}".lstrip("."), arguments[field], kind, fields[field])
            init(self, **arguments)

        section.__init__ = checked_init
        return section

    return decorate


def require(ok: bool, key: str, got: object, need: str, remedy: str) -> None:
    """Raise a ConfigError that names the setting, the value, the limit and the remedy unless ``ok``."""
    if not ok:
        raise ConfigError(f"cannot accept {key}: got {abbreviate(got)}, need {need}; {remedy}")


def _as_text(path: str, value: object, field: dataclasses.Field[Any]) -> object:
    """Convert a number for a text setting, as in ``local_steps=4``. With an empty default, 0 means off and stays."""
    if isinstance(value, numbers.Real) and (value or field.default):
        with contextlib.suppress(ValueError):
            return reader_of(path, str).read(value)
    return value


def _check(key: str, value: object, kind: Any, field: dataclasses.Field[Any]) -> None:
    need = _need(kind)
    if need and not _fits(value, kind):
        is_choice = typing.get_origin(kind) is typing.Literal
        require(
            False, key, value, need, "choose one" if is_choice else f"try {field.metadata['example'] or field.default}"
        )


def _fits(value: Any, kind: Any) -> bool:
    """Whether a value meets a type's constraints. Any real number may stand for another, as infinity for an int."""
    base, *_ = typing.get_args(kind)
    try:
        if typing.get_origin(kind) is tuple:
            return all(_fits(each, base) for each in value)
        if isinstance(value, numbers.Real):
            value = float(value) if base is float else math.floor(min(float(value), sys.maxsize))
        msgspec.convert(value, kind)
    except (msgspec.ValidationError, TypeError, ValueError, OverflowError):
        return False
    return True


@functools.cache
def _need(kind: Any) -> str:
    """A type's constraints in words; empty if it has none."""
    if typing.get_origin(kind) is tuple:
        return f"{need} each" if (need := _need(typing.get_args(kind)[0])) else ""
    if typing.get_origin(kind) is typing.Literal:
        *others, last = map(str, typing.get_args(kind))
        return f"{', '.join(others)} or {last}"
    info = type_info(kind)
    if not isinstance(info, IntType | FloatType) or (info.ge is None and info.gt is None):
        return ""
    low = f"above {info.gt:g}" if info.ge is None else f"{info.ge:g}"
    if info.le is not None or info.lt is not None:
        return f"{low} to {info.le:g}" if info.lt is None else f"{low} to below {info.lt:g}"
    return low if info.ge is None else f"at least {low}" if info.ge else "0 or more"
