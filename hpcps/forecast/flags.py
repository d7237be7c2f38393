"""The values that can be typed for ``hpcps plan``: their flags, parsers and examples."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

from hpcps.core.codecs import CodecSpec
from hpcps.core.setting_values import abbreviate, split_numbers
from hpcps.core.units import parse_bytes, parse_rate, parse_seconds
from hpcps.errors import ConfigError

__all__ = ["FLAGS", "Typed", "refusal"]

_T = TypeVar("_T")
_MAX_RANKS = 100_000


class _Ambiguous(ValueError):
    """A value that a reader would probably misunderstand; the text says how, and ``meant`` is the likely value."""

    def __init__(self, text: str, *, meant: str = "") -> None:
        super().__init__(text)
        self.meant = meant


def _positive(number: float) -> float:
    if not 1e-12 <= number <= 1e15:
        raise ValueError
    return number


def _count(text: str) -> int:
    return int(_positive(int(text)))


def _num_ranks(text: str) -> int:
    if not 0 < int(text) <= _MAX_RANKS:
        raise ValueError
    return int(text)


def _size(text: str) -> int:
    if not text.strip().lower().endswith("b"):  # 350M could mean parameters
        raise ValueError
    return int(_positive(parse_bytes(text)))


def _model_size(text: str) -> int:
    billions = re.fullmatch(r"(\d{1,3}(?:\.\d*)?|\.\d+)\s*b", text.strip().lower())
    if billions is not None:
        meant = f"{4 * float(billions[1]):g}GB"
        raise _Ambiguous(f"{text.strip()} may mean billions of parameters, which take {meant}", meant=meant)
    return _size(text)


def _codec(text: str) -> str:
    CodecSpec.parse(text := text.removeprefix("*="))
    return text


def _duration_s(text: str) -> float:
    if not text.strip()[-1:].isalpha():  # a bare number would mean minutes
        raise ValueError
    return parse_seconds(text)


def _link(text: str) -> float:
    return _positive(parse_rate(text))


def _listed(read: Callable[[str], _T]) -> Callable[[str], list[_T]]:
    """Read values between colons or commas, where ``8xVALUE`` repeats one."""

    def read_all(text: str) -> list[_T]:
        values: list[_T] = []
        for item in split_numbers(text):
            times, _, value = item.replace("X", "x").rpartition("x")
            values += [read(value)] * _num_ranks(times or "1")
            if len(values) > _MAX_RANKS:
                raise ValueError
        return values

    return read_all


@dataclass(frozen=True, slots=True)
class Flag:
    """A typed value: its parser, what it must be, an example, and its help."""

    read: Callable[[str], object]
    need: str
    example: str
    help: str


_RATES = "rates in bits (Mb/s) or bytes (MB/s), one for all hosts or one for each"
FLAGS: Mapping[str, Flag] = {
    "--speeds": Flag(
        _listed(lambda text: _positive(float(text))),
        "a speed above 0 for each worker, with a decimal point as in 1.5",
        "3:2:1:1",
        "relative speed of each worker; 8x3:16x1 means 8 workers of speed 3 and 16 of speed 1",
    ),
    "--sample-time": Flag(
        lambda text: _positive(_duration_s(text)),
        "a time above 0 with a unit",
        "15ms",
        "forward and backward time of one sample at speed 1",
    ),
    "--fixed-time": Flag(
        _duration_s,
        "a time with a unit",
        "20ms",
        "time per step that does not depend on the batch size, such as the optimizer's; default: 0",
    ),
    "--model-size": Flag(
        _model_size, "a size in bytes with a unit", "500MB", "size of the gradient: 4 bytes per parameter in float32"
    ),
    "--last-tensor": Flag(
        _size,
        "a size in bytes with a unit",
        "150MB",
        "size of a large input embedding, whose gradient cannot overlap with backward",
    ),
    "--global-batch": Flag(_count, "a whole number above 0", "256", "samples of a step over all workers"),
    "--micro-batch": Flag(_count, "a whole number above 0", "2", "samples per forward pass; default: the local batch"),
    "--workers-per-host": Flag(
        _listed(_num_ranks),
        "whole numbers, one for all hosts or one for each",
        "4",
        "workers of each host; default: as measured, or 1",
    ),
    "--links": Flag(_listed(_link), _RATES, "25Gb/s", "bandwidth of each worker host, each way"),
    "--server-num": Flag(
        _num_ranks,
        "a whole number above 0",
        "2",
        "number of servers, each on its own host if the job has network links; default: as measured, or 1",
    ),
    "--server-links": Flag(_listed(_link), _RATES, "25Gb/s", "server bandwidth; default: the fastest of --links"),
    "--compression": Flag(
        _codec, "one codec, such as fp16, int8 or topk:0.01, and not auto", "int8", "gradient codec; default: none"
    ),
    "--ddp-bucket": Flag(_size, "a size in bytes with a unit", "25MiB", "DDP's bucket_cap_mb; default: 25MiB"),
}


@dataclass(slots=True)
class Typed:
    """The typed values by flag."""

    texts: Mapping[str, str | None]
    values: dict[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name, flag in FLAGS.items():
            if (text := self.texts[name[2:].replace("-", "_")]) is not None:
                try:
                    self.values[name] = flag.read(text)
                except _Ambiguous as error:
                    raise refusal(name, str(error), example=error.meant) from error
                except (ValueError, OverflowError, ConfigError) as error:
                    raise refusal(name, f"got {abbreviate(text)}") from error

    def require(self, *names: str) -> None:
        """Refuse all missing flags at once."""
        if missing := [name for name in names if name not in self.values]:
            example = " ".join(f"{name} {FLAGS[name].example}" for name in missing)
            raise ConfigError(f"cannot forecast: need a profile, a run, or {', '.join(missing)}; write {example}")

    def get(self, name: str, known: _T | None) -> _T:
        """Return a typed value, or else the known one."""
        value: _T | None = self.values.get(name, known)  # type: ignore[assignment]
        if value is None:
            raise refusal(name, "it is missing")
        return value


def refusal(name: str, problem: str, need: str = "", *, example: str = "") -> ConfigError:
    """The error for a flag, which names an example."""
    flag = FLAGS[name]
    return ConfigError(
        f"cannot accept {name}: {problem}, need {need or flag.need}; write {name} {example or flag.example}"
    )
