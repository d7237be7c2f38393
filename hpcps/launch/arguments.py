"""Gets a command line past a launcher unchanged, by encoding it if the launcher would read or reject any of it.

All launchers take ``:`` for the start of another program. Open MPI also looks for some of its own options among the
script's arguments, and puts all arguments into one environment variable, whose size Linux limits.
"""

from __future__ import annotations

import base64
import os
import re
import zlib
from collections.abc import Sequence

from hpcps.errors import ConfigError

__all__ = ["decode", "protect"]

_ENCODED = "--encoded"
"""The flag that precedes encoded arguments."""
_MAX_BYTES = 120_000
"""Linux allows 128 KiB per argument and per environment variable."""

_OPTIONS = re.compile(r"--?(\w*mca|(map|rank)-?by|bind-?to|runtime-options|rtos|tune|personality)(=.*)?", re.DOTALL)
"""The options that Open MPI reads before it has found the program."""


def protect(words: Sequence[str], *, launcher_kind: str) -> tuple[list[str], list[str]]:
    """The words to give to a launcher in place of these, and the reasons for any change.

    Raises:
        ConfigError: they are too long for Open MPI even when compressed.
    """
    reason = _why_encode(words)
    if not reason:
        return list(words), []
    encoded = _encode(words)
    if launcher_kind.startswith("openmpi") and _num_bytes(encoded) > _MAX_BYTES:
        raise ConfigError(
            f"cannot pass {_num_bytes(words)} bytes of arguments through Open MPI's mpirun: compressed they are"
            f" {_num_bytes(encoded)} bytes, need at most {_MAX_BYTES}; let the script read them from a file"
        )
    return encoded, [f"{_ENCODED}: {reason}"]


def _why_encode(words: Sequence[str]) -> str:
    """The reason why a launcher may not pass these words on as they are; empty if it does."""
    for word in words:
        if word in (":", "") or word[0] in "\"'" or _OPTIONS.fullmatch(word):
            return f"the launcher may interpret the argument {word[:40]!r}"
    return "the arguments are too long for some launchers" if _num_bytes(words) > _MAX_BYTES else ""


def _num_bytes(words: Sequence[str]) -> int:
    """The size of a command line."""
    return sum(len(os.fsencode(word)) + 1 for word in words)


def _encode(words: Sequence[str]) -> list[str]:
    """Words that mean nothing to a launcher, from which `decode` restores the given ones."""
    text = base64.b64encode(zlib.compress(b"".join(os.fsencode(word) + b"\0" for word in words))).decode()
    return [_ENCODED, *(text[at : at + _MAX_BYTES] for at in range(0, len(text), _MAX_BYTES))]


def decode(words: Sequence[str]) -> list[str]:
    """The words that were given to `protect`.

    Raises:
        ConfigError: the encoded words are incomplete.
    """
    if not words or words[0] != _ENCODED:
        return list(words)
    try:
        data = zlib.decompress(base64.b64decode("".join(words[1:]), validate=True))
    except (ValueError, zlib.error):
        raise ConfigError(
            f"cannot decode the arguments after {_ENCODED}: they are incomplete; copy all that hpcps launch printed"
        ) from None
    return [os.fsdecode(word) for word in data.split(b"\0")[:-1]]
