"""Reads a TOML settings file, within limits on size and nesting that keep the parser's time and memory small."""

from __future__ import annotations

import codecs
import itertools
import os
import re
import sys
from pathlib import Path

from hpcps.core.opened_files import OPENED
from hpcps.core.units import MiB
from hpcps.errors import ConfigError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

__all__ = ["MAX_DEPTH", "MAX_FILE_BYTES", "read_toml"]

MAX_FILE_BYTES = MiB
MAX_DEPTH = 8
"""Levels of tables and arrays. Settings need three: a section, a name and a list."""

_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*"{0,5}' r"|'''(?:[^']|'(?!''))*'{0,5}" r'|"(?:[^"\\\n]|\\.)*"?' r"|'[^'\n]*'?|#[^\n]*",
    re.DOTALL,
)


class _Float(float):
    """A float that keeps its spelling, so that ``log.dir = 1.10`` does not become ``1.1``."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


def read_toml(path: str | Path) -> dict[str, object]:
    """Parse a file in UTF-8, or in UTF-8 or UTF-16 with a byte order mark.

    Raises:
        ConfigError: the file cannot be opened, exceeds a limit or is not valid TOML; names the first syntax error.
    """
    where = f"cannot read settings file {str(path)!r}"
    try:
        with OPENED.capture(), open(os.path.expanduser(path), "rb") as stream:  # it is no training data
            data = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{where}: {error.strerror or error}; correct its path") from error
    if len(data) > MAX_FILE_BYTES:
        raise ConfigError(f"{where}: it exceeds the limit of {MAX_FILE_BYTES // MiB} MiB; check that it holds settings")
    try:
        text = data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
        if _depth(text) > MAX_DEPTH:
            raise ConfigError(f"{where}: it is nested deeper than the limit of {MAX_DEPTH} levels; flatten it")
        return tomllib.loads(text, parse_float=_Float)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        reason = str(error)
        reason = reason if len(reason) <= 200 else f"{reason[:100]}...{reason[-100:]}"
        raise ConfigError(f"{where}: {reason}; need TOML, correct it") from error
    except ValueError as error:  # Python's limit on the digits of an int
        raise ConfigError(f"{where}: a number has thousands of digits; correct it") from error


def _depth(text: str) -> int:
    """The deepest nesting of brackets, or the most parts of a dotted key."""
    bare = _STRING_OR_COMMENT.sub("", text)
    brackets = itertools.accumulate(1 if each in "[{" else -1 for each in re.findall(r"[][{}]", bare))
    parts = (key.count(".") + 1 for key in re.split(r"[][{}=,\n]", bare))
    return max(itertools.chain(brackets, parts))
