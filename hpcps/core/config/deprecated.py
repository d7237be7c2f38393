"""Translates the deprecated settings of version 0.1 into current ones. ``docs/reference/old-names.md`` lists them."""

from __future__ import annotations

import functools
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from hpcps.core.config.fields import require

__all__ = ["DEPRECATED", "Deprecated", "accepts_deprecated", "deprecations", "upgrade"]

_Section = TypeVar("_Section", bound=type)


@dataclass(frozen=True, slots=True, kw_only=True)
class Deprecated:
    """A setting that has no field any more.

    Args:
        default: its former default, which also gives its type.
        minimum: its smallest valid value.
        advice: the end of its warning.
        field: the path of the field that it sets instead; empty: none.
    """

    default: float
    minimum: int
    advice: str
    field: str = ""


DEPRECATED: Mapping[str, Deprecated] = {
    "comm.num_slots": Deprecated(
        default=2, minimum=2, advice="it was renamed to comm.max_inflight_pushes", field="comm.max_inflight_pushes"
    ),
    "comm.publish_buffers": Deprecated(
        default=3, minimum=2, advice="it no longer has an effect, because servers copy a shard on demand; remove it"
    ),
    "routing.spare_frac": Deprecated(
        default=1.0,
        minimum=0,
        advice="servers no longer reserve memory for migration; remove it, or replace 0 by routing.migrate=off",
    ),
}

_PACKED = re.compile(r"(^|=)\s*packed\s*$", re.IGNORECASE)
_CODEC_LISTS = ("compression.rules", "compression.auto_codecs")
_MAD_SETTINGS = ("window.quorum_frac", "window.mad_k", "window.min_history")
"""These need a deadline to have an effect. In version 0.1 the default deadline was ``mad``."""


def deprecations(values: Mapping[str, Any]) -> Iterator[str]:
    """The warning for each deprecated name or value among settings by dotted name."""
    for name, value in values.items():
        if name in DEPRECATED:
            yield f"{name} is deprecated: {DEPRECATED[name].advice}"
        elif name in _CODEC_LISTS and any(map(_PACKED.search, _entries(value))):
            yield f"the codec packed in {name} is deprecated: it no longer compresses; use none, which is lossless too"


def _entries(value: object) -> list[str]:
    """The entries of a list setting that has not been validated yet."""
    texts = value if isinstance(value, (list, tuple)) else [value]
    return [entry for text in texts if isinstance(text, str) for entry in text.split(",")]


def upgrade(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the current settings with the same effect, by field path.

    Raises:
        ConfigError: a deprecated setting is out of range.
    """
    current = {name: value for name, value in values.items() if name not in DEPRECATED}
    for name, old in DEPRECATED.items():
        if name in values:
            require(values[name] >= old.minimum, name, values[name], f"at least {old.minimum}", "remove it")
            current |= {old.field: values[name]} if old.field else {}
    if values.get("routing.spare_frac") == 0:
        current["routing.migrate"] = False
    if rules := values.get("compression.rules"):
        current["compression.rules"] = tuple(_PACKED.sub(r"\1none", rule) for rule in rules)
    if codecs := values.get("compression.auto_codecs"):
        current["compression.auto_codecs"] = tuple(codec for codec in codecs if not _PACKED.search(codec))
    if any(name in values for name in _MAD_SETTINGS):
        current.setdefault("window.deadline", "mad")
    return current


def accepts_deprecated(section: str) -> Callable[[_Section], _Section]:
    """Make the dataclass of a section take the arguments, and have the attributes, that it had in version 0.1."""

    def decorate(kind: Any) -> Any:
        init = kind.__init__

        @functools.wraps(init)
        def upgraded_init(self: object, **arguments: object) -> None:
            values = {f"{section}.{name}": value for name, value in arguments.items()}
            for message in deprecations(values):
                warnings.warn(message, DeprecationWarning, stacklevel=2)
            init(self, **{path.partition(".")[2]: value for path, value in upgrade(values).items()})

        kind.__init__ = upgraded_init
        for name in DEPRECATED:
            if name.startswith(f"{section}."):
                setattr(kind, name.partition(".")[2], property(functools.partial(_former_value, name=name)))
        return kind

    return decorate


def _former_value(config: Any, *, name: str) -> object:
    old = DEPRECATED[name]
    warnings.warn(f"{name} is deprecated: {old.advice}", DeprecationWarning, stacklevel=2)
    if name == "routing.spare_frac" and not config.migrate:
        return 0.0
    return getattr(config, old.field.partition(".")[2]) if old.field else old.default
