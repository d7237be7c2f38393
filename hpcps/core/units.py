"""Size constants, and the parsing and formatting of sizes, rates and durations. No I/O."""

from __future__ import annotations

import re
from decimal import Decimal

from hpcps.errors import ConfigError

__all__ = [
    "GiB",
    "KiB",
    "MiB",
    "counted",
    "format_bit_rate",
    "format_bytes",
    "format_number",
    "format_seconds",
    "parse_bytes",
    "parse_rate",
    "parse_seconds",
]

KiB = 1024
MiB = 1024 * KiB
GiB = 1024 * MiB

_FACTORS: dict[str, int] = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))
}
_NUMBER = r"(\d{1,20}(?:\.\d*)?(?:e[+-]?\d{1,2})?|\.\d+)"
_SIZE = re.compile(rf"{_NUMBER}\s*([a-z]*)", re.ASCII)
_BITS = re.compile(r"[MGTP]i?b")
"""In a size or a rate, this ending means bits."""
_RATE = re.compile(
    rf"(?i:{_NUMBER}\s*([kmgtp]i?|))(?:(B|B/s|Bps)|(?i:bit|bit/s|be)|bps|(?<![mgtpi])b/s|(?<=[MGTP])b)", re.ASCII
)
"""Number, prefix, and the unit if it is bytes. ``mb/s`` is left out, because people write it for both."""

_UNITS_S = {
    name: seconds
    for seconds, names in (
        (1e-6, "us"),
        (1e-3, "ms"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86400.0, "d day days"),
    )
    for name in names.split()
}
_TERM = re.compile(rf"{_NUMBER}\s*([a-z]+)\s*", re.ASCII)
_SLURM_TIME = re.compile(r"(?:(\d{1,9})-)?(\d{1,9}(?::\d{1,9}){0,2})", re.ASCII)


def parse_bytes(text: str) -> int:
    """Parse a size such as ``4MiB``, ``1.5 GB`` or ``4096``. As in Slurm, ``64G`` is 64 GiB.

    Any letter case is accepted, except that ``Mb`` and ``Gb`` are bits, as in a rate.

    Raises:
        ConfigError: the text is not a size, or its unit is unknown.
    """
    match = _SIZE.fullmatch(text.strip().lower())
    if match is None or match[2] not in _FACTORS or _BITS.search(text):
        raise ConfigError(
            f"cannot read size {text!r}: need a number and a unit such as M, MB or MiB; write for example 4MiB"
        )
    return int(Decimal(match[1]) * _FACTORS[match[2]])


def parse_rate(text: str) -> float:
    """Parse a bandwidth into bytes per second: ``25Gb/s``, ``25Gbit`` and ``25GbE`` are bits, ``125MB/s`` is bytes.

    Raises:
        ConfigError: the text is not a rate, or leaves open whether it means bits, as ``1G`` and ``250mb/s`` do.
    """
    match = _RATE.fullmatch(text.strip())
    if match is None:
        raise ConfigError(f"cannot read rate {text!r}: need a number and Mb/s, MB/s or so; write for example 25Gb/s")
    return float(match[1]) * _FACTORS[f"{match[2].lower()}b"] / (1 if match[3] else 8)


def parse_seconds(text: str) -> float:
    """Parse a duration with units, such as ``90s`` or ``1h30m``, or in a format of ``sbatch --time``.

    Those are ``M``, ``M:S``, ``H:M:S``, ``D-H``, ``D-H:M`` and ``D-H:M:S``, so a bare number means minutes.

    Raises:
        ConfigError: the text is not a duration.
    """
    rest = text.strip().lower()
    if slurm := _SLURM_TIME.fullmatch(rest):
        numbers = list(map(int, slurm[2].split(":")))
        units_s = (3600, 60, 1) if slurm[1] or len(numbers) == 3 else (60, 1)
        return 86400.0 * int(slurm[1] or 0) + sum(count * unit for count, unit in zip(numbers, units_s, strict=False))
    total_s = 0.0
    at = 0
    while (term := _TERM.match(rest, at)) and term[2] in _UNITS_S:
        total_s = total_s + float(term[1]) * _UNITS_S[term[2]]
        at = term.end()
    if not rest or at < len(rest):
        raise ConfigError(
            f"cannot read time {text!r}: need numbers with units, or [DAYS-]HOURS:MINUTES:SECONDS; write for example"
            " 1h30m"
        )
    return total_s


def counted(number: int, noun: str) -> str:
    """Format a count with a regular noun: ``1 batch`` or ``2 batches``."""
    return f"{number} {noun}" + ("" if number == 1 else "es" if noun.endswith("ch") else "s")


def format_number(value: float, digits: int = 3) -> str:
    """Format a number with a few significant digits and no exponent: ``0.0123`` or ``1,020``."""
    return format(Decimal(f"{value:.{digits}g}"), ",f")


def format_bytes(num_bytes: int) -> str:
    """Format a size in the largest binary unit that gives a number of at least 1."""
    for unit, factor in (("GiB", GiB), ("MiB", MiB), ("KiB", KiB)):
        if abs(num_bytes) >= factor:
            return f"{num_bytes / factor:.1f} {unit}"
    return f"{num_bytes} B"


def format_bit_rate(bytes_per_s: float) -> str:
    """Format a bandwidth in network units: ``94 Mb/s`` or ``25 Gb/s``."""
    megabits = 8e-6 * bytes_per_s
    return f"{format_number(megabits / 1000)} Gb/s" if megabits >= 999.5 else f"{format_number(megabits)} Mb/s"


def format_seconds(duration_s: float) -> str:
    """Format a duration: ``1.2 ms``, ``3.4 s``, ``5m 06s`` or ``2h 05m``."""
    if duration_s < 1:
        return f"{duration_s * 1e3:.1f} ms"
    if duration_s < 60:
        return f"{duration_s:.1f} s"
    if duration_s < 3600:
        return f"{int(duration_s // 60)}m {int(duration_s % 60):02d}s"
    return f"{int(duration_s // 3600)}h {int(duration_s % 3600 // 60):02d}m"
