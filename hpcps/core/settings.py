"""Merges layers of settings into one validated ``RunConfig`` and records the source of each value.

Precedence, lowest first: defaults, the script's ``hpcps.init(...)``, the TOML file, the command line. Within a layer
the later value wins. An unknown name is an error that suggests the nearest one. No input is evaluated.
"""

from __future__ import annotations

import dataclasses
import difflib
import json
import operator
import typing
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

from hpcps.core.config import RunConfig
from hpcps.core.config.deprecated import DEPRECATED, deprecations, upgrade
from hpcps.core.config.fields import describe
from hpcps.core.config.values import EntryError, abbreviate, reader_of
from hpcps.core.settings_file import MAX_DEPTH, read_toml
from hpcps.errors import ConfigError

__all__ = [
    "COMMAND_LINE",
    "CONFIG_VARIABLE",
    "DEFAULT_SOURCE",
    "SLURM",
    "Layer",
    "Resolved",
    "SettingDoc",
    "document",
    "file_layers",
    "given",
    "load_toml",
    "names",
    "nested_layer",
    "parse_assignment",
    "reference",
    "resolve",
    "show",
]

CONFIG_VARIABLE = "HPCPS_CONFIG"
"""Environment variable with the path of a TOML file; ``--config`` overrides it."""

COMMAND_LINE = "command line"
"""Source of the settings that flags give."""

SLURM = "first component of the Slurm job"
"""Source of the settings that a heterogeneous Slurm job implies; it overrides only the defaults."""

DEFAULT_SOURCE = "default"

_SECTIONS: Mapping[str, type] = {
    field.name: type(field.default)
    for field in dataclasses.fields(RunConfig)
    if dataclasses.is_dataclass(field.default)
}

_GRADIENT_SETTINGS = frozenset(f"staleness.{name}" for name in ("bound", "lookahead", "pull_wait_frac", "pull_wait_s"))
"""These act on pushed gradients only, so a hybrid job that sets one does not default to local steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer:
    """Settings from one source. It warns of deprecated ones when it is made, however often it is resolved.

    Args:
        source: its name in messages: ``script``, ``file run.toml``, ``command line``.
        values: dotted name to value; a string is parsed according to the type of the setting.
    """

    source: str
    values: Mapping[str, object]

    def __post_init__(self) -> None:
        for message in deprecations({_normalize(name): value for name, value in self.values.items()}):
            # Python shows a DeprecationWarning by default only if it belongs to __main__.
            warnings.warn_explicit(message, DeprecationWarning, f"<{self.source}>", 1, "__main__")


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolved:
    """A validated configuration, and the source of every setting by dotted field path."""

    config: RunConfig
    sources: Mapping[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingDoc:
    """One row of the settings reference.

    Args:
        name: the documented dotted name.
        default: the default value as a TOML literal.
        doc: one line with unit and range.
    """

    name: str
    default: str
    doc: str


@dataclass(frozen=True, slots=True, kw_only=True)
class _Setting:
    """One setting: its documented ``name``, the ``path`` of its field in ``RunConfig``, and the field's type."""

    name: str
    path: str
    kind: object
    doc: str


def _normalize(name: str) -> str:
    return name.strip().lower().replace("-", "_")


def _section(name: str) -> str:
    """The section of a dotted name; empty at the top level."""
    return name.rpartition(".")[0]


def _leaf(name: str) -> str:
    return name.rpartition(".")[2]


def _settings_of(section: str, owner: type) -> Iterator[_Setting]:
    hints = typing.get_type_hints(owner)
    for field in dataclasses.fields(owner):
        if dataclasses.is_dataclass(hints[field.name]):
            yield from _settings_of(field.name, hints[field.name])
        else:
            path = f"{section}.{field.name}" if section else field.name
            yield _Setting(name=path, path=path, kind=hints[field.name], doc=describe(owner, field.name))


_SETTINGS = tuple(_settings_of("", RunConfig))
_BY_NAME: Mapping[str, _Setting] = {s.name: s for s in _SETTINGS}


def names() -> tuple[str, ...]:
    """All accepted dotted names, in the order of ``RunConfig``."""
    return tuple(_BY_NAME)


def reference() -> tuple[SettingDoc, ...]:
    """Name, default and documentation of every setting, in the order of ``RunConfig``."""
    defaults = RunConfig()
    return tuple(SettingDoc(name=s.name, default=_shown(defaults, s), doc=s.doc) for s in _SETTINGS)


def document(name: str) -> str:
    """The one-line documentation of a setting.

    Raises:
        ConfigError: no setting has this name.
    """
    return _find(name, "caller").doc


def _find(spelling: str, source: str) -> _Setting:
    name = _normalize(spelling)
    if name in _BY_NAME:
        return _BY_NAME[name]
    if old := DEPRECATED.get(name):
        return _Setting(name=name, path=old.field or name, kind=type(old.default), doc=old.advice)
    where = f"cannot accept setting {abbreviate(spelling)} from the {source}"
    if inside := ", ".join(s.name for s in _SETTINGS if s.name.startswith(f"{name}.")):
        raise ConfigError(f"{where}: it is a section, need one setting; set one of {inside}")
    near = _nearest(name[:100])
    if not near:
        raise ConfigError(f"{where}: unknown, and no similar name exists; list all with hpcps run --show-config")
    place = f"section {_section(near)!r}" if _section(near) else "the top level"
    raise ConfigError(f"{where}: unknown, nearest is {near!r} in {place}; write {near}")


def _nearest(name: str) -> str:
    """The accepted name closest to an unknown one, or an empty string. A valid name in the wrong section wins."""
    misplaced = [known for known in _BY_NAME if _leaf(known) == _leaf(name)]
    if misplaced:
        return difflib.get_close_matches(name, misplaced, n=1, cutoff=0.0)[0]
    if close := difflib.get_close_matches(name, _BY_NAME, n=1, cutoff=0.7):
        return close[0]
    leaves = {_leaf(known): known for known in reversed(names())}
    close = difflib.get_close_matches(_leaf(name), leaves, n=1, cutoff=0.7)
    return leaves[close[0]] if close else ""


def _read(setting: _Setting, value: object, source: str) -> object:
    reader = reader_of(setting.path, setting.kind)
    try:
        return reader.read(value)
    except (ValueError, OverflowError, ConfigError) as error:
        default = DEPRECATED[setting.name].default if setting.name in DEPRECATED else _value(RunConfig(), setting)
        example = reader.example or ",".join(map(str, default if isinstance(default, tuple) else [default]))
        need = "a smaller number" if isinstance(error, OverflowError) else reader.need
        entry = f" {error};" if isinstance(error, EntryError) else ""
        raise ConfigError(
            f"cannot accept {setting.name} from the {source}: got {abbreviate(value)}, need {need};"
            f"{entry} write for example {setting.name}={example}"
        ) from None


def resolve(layers: Sequence[Layer]) -> Resolved:
    """Apply the layers to the defaults, lowest first, and validate the result.

    Raises:
        ConfigError: a name is unknown, or a value has the wrong type or is out of range; names the source.
    """
    values: dict[str, object] = {}
    sources = {setting.path: DEFAULT_SOURCE for setting in _SETTINGS}
    for layer in layers:
        for name, value in layer.values.items():
            setting = _find(name, layer.source)
            values[setting.path] = _read(setting, value, layer.source)
            sources[setting.path] = layer.source
            for implied in upgrade({setting.path: values[setting.path]}):
                sources[implied] = layer.source if sources[implied] == DEFAULT_SOURCE else sources[implied]
    values = upgrade(values)
    sources = {setting.path: sources[setting.path] for setting in _SETTINGS}
    values.setdefault("heterogeneous", values.get("ddp", False) or values.get("sync_mode", "sync") != "sync")
    if values.get("sync_mode") == "hybrid" and (values.get("ddp") or _GRADIENT_SETTINGS.isdisjoint(values)):
        values.setdefault("local_steps", "auto")
    if "staleness.pull_wait_frac" in values:
        values.setdefault("staleness.pull_wait_s", 0.0)
    sections = {name: _build(name, kind, values, sources) for name, kind in _SECTIONS.items()}
    return Resolved(config=_build("", RunConfig, values, sources, **sections), sources=MappingProxyType(sources))


def _build(
    section: str, kind: type, values: Mapping[str, object], sources: Mapping[str, str], **parts: object
) -> typing.Any:
    """Build one config dataclass. A validation error also names the sources of the settings involved."""
    own = {path: value for path, value in values.items() if _section(path) == section}
    try:
        return kind(**{_leaf(path): value for path, value in own.items()}, **parts)
    except ConfigError as error:
        involved = (path for path in values if path in own or path in str(error))
        origin = ", ".join(
            f"{path} is set by the {sources[path]}" for path in involved if sources[path] != DEFAULT_SOURCE
        )
        raise ConfigError(f"{error} ({origin})") from None


def nested_layer(source: str, values: Mapping[str, object]) -> Layer:
    """Build a layer from values in which a section is a mapping or a config dataclass.

    Args:
        source: see ``Layer``.
        values: such as ``{"seed": 3, "comm": {"mode": "rma"}, "window": WindowConfig(mad_k=2)}``.
    """
    return Layer(source=source, values=MappingProxyType(dict(_flatten(values, (), source))))


def _flatten(value: object, path: tuple[str, ...], source: str) -> Iterator[tuple[str, object]]:
    if len(path) > MAX_DEPTH:
        raise ConfigError(
            f"cannot accept setting {abbreviate('.'.join(path))} from the {source}: it is nested deeper than the limit"
            f" of {MAX_DEPTH} levels; flatten it"
        )
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _flatten(item, (*path, str(name)), source)
    else:
        yield ".".join(path), value


def load_toml(path: str | Path) -> Layer:
    """Read a TOML file; its tables are the sections.

    Raises:
        ConfigError: the file cannot be opened, is too large or is not valid TOML.
    """
    return nested_layer(f"file {path}", read_toml(path))


def file_layers(path: str | None, environ: Mapping[str, str]) -> tuple[Layer, ...]:
    """The layer of the settings file at ``path``, else at ``HPCPS_CONFIG``; empty if neither is given."""
    chosen = path or environ.get(CONFIG_VARIABLE, "")
    return (load_toml(chosen),) if chosen else ()


def parse_assignment(text: str) -> tuple[str, str]:
    """Split ``a.b=c`` into name and value. The name may have hyphens for underscores, and any letter case.

    Raises:
        ConfigError: the ``=`` or the name is missing.
    """
    name, equals, value = text.partition("=")
    name = _normalize(name)
    if not equals or not name:
        raise ConfigError(f"cannot read assignment {text!r}: need name=value; write for example comm.mode=rma")
    return name, value.strip()


def show(resolved: Resolved) -> str:
    """One line per setting, ``name = value  # source``. The text is TOML that ``load_toml`` reads back."""
    lines = [(f"{s.name} = {_shown(resolved.config, s)}", resolved.sources[s.path]) for s in _SETTINGS]
    width = max(len(left) for left, _ in lines)
    return "\n".join(f"{left:<{width}}  # {' '.join(source.split())}" for left, source in lines)


def given(resolved: Resolved) -> dict[str, str]:
    """``value (source)`` of each explicitly set setting, by documented name."""
    return {
        s.name: f"{_shown(resolved.config, s)} ({resolved.sources[s.path]})"
        for s in _SETTINGS
        if resolved.sources[s.path] != DEFAULT_SOURCE
    }


def _value(config: RunConfig, setting: _Setting) -> object:
    return operator.attrgetter(setting.path)(config)


def _shown(config: RunConfig, setting: _Setting) -> str:
    return _literal(_value(config, setting))


def _literal(value: object) -> str:
    """A TOML literal. JSON strings are valid TOML, except that TOML needs DEL escaped."""
    if isinstance(value, tuple):
        return f"[{', '.join(_literal(item) for item in value)}]"
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    return json.dumps(value)
