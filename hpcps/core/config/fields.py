"""Declares and validates the fields of settings sections."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

from hpcps.core.config.values import abbreviate
from hpcps.errors import ConfigError

__all__ = ["describe", "require", "setting"]

T = TypeVar("T")


def setting(default: T, doc: str) -> T:
    """A dataclass field with one line of documentation."""
    value: T = dataclasses.field(default=default, metadata={"doc": doc})
    return value


def describe(section: Any, name: str) -> str:
    """The documentation of one field."""
    fields = {field.name: field for field in dataclasses.fields(section)}
    return str(fields[name].metadata.get("doc", ""))


def require(ok: bool, key: str, got: object, need: str, remedy: str) -> None:
    """Raise a ConfigError that names the setting, the value, the limit and the remedy unless ``ok``."""
    if not ok:
        raise ConfigError(f"cannot accept {key}: got {abbreviate(got)}, need {need}; {remedy}")
