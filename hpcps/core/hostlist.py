"""Expands host lists in Slurm's notation, such as ``gpu[01-04,07].example``."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Sequence

from hpcps.errors import ConfigError

__all__ = ["expand_hosts"]

_MAX_HOSTS = 65536
"""Slurm's own limit for a range; it keeps a typo from exhausting the memory."""
_BRACKETS = re.compile(r"\[([\d,-]+)\]", re.ASCII)
_RANGE = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?")


def expand_hosts(entries: Sequence[str]) -> tuple[str, ...]:
    """One entry per host, in order. Entries that were split at a comma inside brackets are joined again.

    Raises:
        ConfigError: a range is malformed or descending, or there are too many hosts.
    """
    hosts: list[str] = []
    for entry in re.findall(r"(?:\[[^\[\]]*\]|[^,])+", ",".join(entries)):
        pieces = _BRACKETS.split(entry)
        ranges = [[_range(text, entry) for text in piece.split(",")] for piece in pieces[1::2]]
        count = len(hosts) + math.prod(sum(len(numbers) for numbers, _ in group) for group in ranges)
        if count > _MAX_HOSTS:
            raise ConfigError(f"cannot read host list {entry!r}: got {count} hosts, need at most {_MAX_HOSTS}")
        texts = ([f"{number:0{width}d}" for numbers, width in group for number in numbers] for group in ranges)
        for chosen in itertools.product(*texts):
            pieces[1::2] = chosen
            hosts.append("".join(pieces))
    return tuple(hosts)


def _range(text: str, entry: str) -> tuple[range, int]:
    """The numbers of ``01-04`` or ``7``, and the width that they are padded to."""
    match = _RANGE.fullmatch(text)
    if match is None or int(match[2] or match[1]) < int(match[1]):
        raise ConfigError(
            f"cannot read host list {entry!r}: got {text!r}, need a number or an ascending range; write for example"
            " gpu[01-04,07]"
        )
    return range(int(match[1]), int(match[2] or match[1]) + 1), len(match[1])
