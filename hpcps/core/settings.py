"""Merges layers of settings into one validated ``RunConfig`` and records the source of each value.

Precedence, lowest first: defaults, the script's ``hpcps.init(...)``, the TOML file, the command line. Within a layer
the later value wins. An unknown name is an error that suggests the nearest one. No input is evaluated.
"""

from __future__ import annotations

import codecs
import difflib
import itertools
import json
import operator
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from hpcps.core.config import RunConfig, period_in
from hpcps.core.setting_values import Section, Setting, abbreviate, require, settings_in
from hpcps.core.units import MiB
from hpcps.errors import ConfigError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = [
    "COMMAND_LINE",
    "DEFAULT_SOURCE",
    "DERIVED_DEFAULTS",
    "SETTINGS",
    "SLURM",
    "Layer",
    "Resolved",
    "changed",
    "file_layers",
    "load_toml",
    "nested_layer",
    "parse_assignment",
    "resolve",
    "show",
    "toml_literal",
]

COMMAND_LINE = "command line"
"""Source of the settings that flags give."""

SLURM = "first component of the Slurm job"
"""Source of the settings that a heterogeneous Slurm job implies; it overrides only the defaults."""

DEFAULT_SOURCE = "default"

MAX_FILE_BYTES = MiB
MAX_DEPTH = 8
"""Levels of tables and arrays in a file. Settings need three, and the parser's cost grows with their square."""

_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*"{0,5}' r"|'''(?:[^']|'(?!''))*'{0,5}" r'|"(?:[^"\\\n]|\\.)*"?' r"|'[^'\n]*'?|#[^\n]*",
    re.DOTALL,
)

_SECTIONS = {each.name: each.type for each in msgspec.structs.fields(RunConfig) if isinstance(each.default, Section)}

SETTINGS = {each.name: each for kind in (RunConfig, *_SECTIONS.values()) for each in settings_in(kind).values()}
"""All settings by dotted name, in the order of ``RunConfig``."""


def _default_floor(values: Mapping[str, Any]) -> float:
    """Only where it was measured (``make bench ONLY=merge``): groups, 8 local steps on, no other outer optimizer."""
    has_other = any(values[name] != SETTINGS[name].default for name in ("merge.outer_lr", "merge.outer_momentum"))
    is_short = 0 < period_in(values["local_steps"]) < 8
    return 0.0 if is_short or has_other or values["sync_mode"] != "hybrid" else 1.8


DERIVED_DEFAULTS: Mapping[str, Callable[[Mapping[str, Any]], object]] = {
    "heterogeneous": lambda values: values["ddp"] or values["sync_mode"] != "sync",
    "local_steps": lambda values: "auto" if values["sync_mode"] == "hybrid" else "off",
    # A wait that ends before the window's deadline would make all gradients staler. The mad deadline is at most a step;
    # the rest is for the push and the response.
    "staleness.pull_wait_frac": lambda values: 0.5 if values["window.deadline"] == "none" else 1.5,
    "staleness.pull_wait_s": lambda values: 0.01 if values["staleness.pull_wait_frac"] == 0.5 else 0.0,
    "merge.floor": _default_floor,
}
"""The defaults that follow other settings, applied in this order. They see values, never which of them were named."""

_NEED_DEADLINE = ("window.quorum_frac", "window.mad_k", "window.min_history")


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """Settings from one source.

    Args:
        source: its name in messages: ``script``, ``file run.toml``, ``command line``.
        values: dotted name to value; a string is parsed according to the type of the setting.
    """

    source: str
    values: Mapping[str, object]


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolved:
    """A validated configuration, and the source of every setting by dotted name."""

    config: RunConfig
    sources: Mapping[str, str]


def resolve(layers: Sequence[Layer]) -> Resolved:
    """Apply the layers to the defaults, lowest first, and validate the result.

    Raises:
        ConfigError: a name is unknown, or a value has the wrong type or is out of range; names the source.
    """
    values = {name: setting.default for name, setting in SETTINGS.items()}
    sources = {}
    for layer in layers:
        for spelling, value in layer.values.items():
            setting = _find(spelling, layer.source)
            values[setting.name] = setting.read(value, layer.source)
            sources[setting.name] = layer.source
    for name, derive in DERIVED_DEFAULTS.items():
        if name not in sources:
            values[name] = derive(values)
    try:
        config = _build(RunConfig, values, **{name: _build(kind, values) for name, kind in _SECTIONS.items()})
        for name in _NEED_DEADLINE:  # not a check of the section, because stored runs have such values
            has_effect = config.window.deadline != "none" or values[name] == SETTINGS[name].default
            require(has_effect, name, values[name], "a deadline to go with it", "set window.deadline=mad")
    except ConfigError as error:
        origins = [f"{name} is set by the {source}" for name, source in sources.items() if name in str(error)]
        raise ConfigError(f"{error} ({', '.join(origins)})" if origins else str(error)) from None
    return Resolved(config=config, sources=dict.fromkeys(SETTINGS, DEFAULT_SOURCE) | sources)


def _build(kind: type[Section], values: Mapping[str, object], **sections: object) -> Any:
    return kind(**{field: values[setting.name] for field, setting in settings_in(kind).items()}, **sections)


def _normalize(name: str) -> str:
    return name.strip().lower().replace("-", "_")


def _find(spelling: str, source: str) -> Setting:
    name = _normalize(spelling)
    if name in SETTINGS:
        return SETTINGS[name]
    where = f"cannot accept setting {abbreviate(spelling)} from the {source}"
    inside = ", ".join(each for each in SETTINGS if each.startswith(f"{name.partition('.')[0]}."))
    if name in _SECTIONS:
        raise ConfigError(f"{where}: it is a section, need one setting; set one of {inside}")
    if near := _nearest(name[:100]):
        raise ConfigError(f"{where}: unknown, nearest is {near!r}; write {near}")
    remedy = f"set one of {inside}" if inside else "list all with hpcps run --show-config"
    raise ConfigError(f"{where}: unknown, and no similar name exists; {remedy}")


def _nearest(name: str) -> str:
    """The name closest to an unknown one, or an empty string. A valid name in the wrong section wins."""
    leaf = name.rpartition(".")[2]
    leaves = {each.rpartition(".")[2]: each for each in reversed(SETTINGS)}
    misplaced = [each for each in SETTINGS if each.rpartition(".")[2] == leaf]
    close = difflib.get_close_matches(name, misplaced or SETTINGS, n=1, cutoff=0.0 if misplaced else 0.7)
    close += [leaves[each] for each in difflib.get_close_matches(leaf, leaves, n=1, cutoff=0.7)]
    return close[0] if close else ""


def nested_layer(source: str, values: Mapping[str, object]) -> Layer:
    """Build a layer from values such as ``{"seed": 3, "comm": {"mode": "rma"}, "window": job.config.window}``."""
    flat: dict[str, object] = {}
    for name, value in values.items():
        fields = msgspec.structs.asdict(value) if isinstance(value, Section) else value
        flat |= {f"{name}.{each}": fields[each] for each in fields} if isinstance(fields, Mapping) else {name: value}
    return Layer(source=source, values=flat)


def load_toml(path: str | Path) -> Layer:
    """Read a TOML file, whose tables are the sections. It is in UTF-8, or in UTF-16 with a byte order mark.

    Raises:
        ConfigError: the file cannot be opened, exceeds a limit or is not valid TOML; names the first syntax error.
    """
    where = f"cannot read settings file {str(path)!r}"
    try:
        with open(os.path.expanduser(path), "rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
        if len(data) > MAX_FILE_BYTES:
            raise ConfigError(f"{where}: it exceeds the limit of {MAX_FILE_BYTES // MiB} MiB; correct its path")
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
        if _depth(text) > MAX_DEPTH:
            raise ConfigError(f"{where}: it is nested deeper than the limit of {MAX_DEPTH} levels; flatten it")
        return nested_layer(f"file {path}", tomllib.loads(text, parse_float=str))  # so log.dir = 1.10 is not "1.1"
    except OSError as error:
        raise ConfigError(f"{where}: {error.strerror or error}; correct its path") from error
    except ValueError as error:
        reason = str(error) if len(str(error)) <= 200 else f"{str(error)[:100]}...{str(error)[-100:]}"
        raise ConfigError(f"{where}: {reason}; need TOML, correct it") from error


def _depth(text: str) -> int:
    """The deepest nesting of brackets, or the most parts of a dotted key."""
    bare = _STRING_OR_COMMENT.sub("", text)
    brackets = itertools.accumulate(1 if each in "[{" else -1 for each in re.findall(r"[][{}]", bare))
    parts = (key.count(".") + 1 for key in re.split(r"[][{}=,\n]", bare))
    return max(itertools.chain(brackets, parts))


def file_layers(path: str | None, environ: Mapping[str, str]) -> tuple[Layer, ...]:
    """The layer of the settings file at ``path``, else at ``HPCPS_CONFIG``; empty if neither is given."""
    chosen = path or environ.get("HPCPS_CONFIG", "")
    return (load_toml(chosen),) if chosen else ()


def parse_assignment(text: str) -> tuple[str, str]:
    """Split ``a.b=c`` into name and value. The name may have hyphens for underscores, and any letter case.

    Raises:
        ConfigError: the ``=`` or the name is missing.
    """
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise ConfigError(f"cannot read assignment {text!r}: need name=value; write for example comm.mode=rma")
    return _normalize(name), value.strip()


def show(resolved: Resolved) -> str:
    """One line per setting, ``name = value  # source``. The text is TOML that ``load_toml`` reads back."""
    lines = {name: f"{name} = {toml_literal(operator.attrgetter(name)(resolved.config))}" for name in SETTINGS}
    width = max(map(len, lines.values()))
    return "\n".join(f"{line:<{width}}  # {' '.join(resolved.sources[name].split())}" for name, line in lines.items())


def changed(resolved: Resolved) -> dict[str, str]:
    """``value (source)`` of each setting that differs from ``RunConfig()``."""
    values = {name: operator.attrgetter(name)(resolved.config) for name in SETTINGS}
    return {
        name: f"{toml_literal(value)} ({resolved.sources[name]})"
        for name, value in values.items()
        if value != SETTINGS[name].default
    }


def toml_literal(value: object) -> str:
    """A setting's value in TOML. JSON is valid TOML here, except that TOML needs DEL escaped."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
