"""The stored runs of race.py, from which ``make docs`` draws the performance page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

RACE_FILE = Path(__file__).resolve().parents[1] / "tests" / "bench" / "results" / "race.json"


class Series(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The contestants that took turns on a course in one invocation. Only they may be compared with each other.

    Args:
        date: of the runs.
        num_runs: of each contestant; None: not recorded.
        step_ms: by contestant, the time of a global batch in each run.
        peak_mb: by contestant, the largest peak memory of a worker in each run.
        transcribed: copied from the race's output. Only such a series has the remaining fields.
        median_step_ms: by contestant, where the single runs are not known.
        step_ratios: by ``first/second``, where the times are not known.
        peak_ratios: the same for the peak memory.
    """

    date: str
    num_runs: int | None
    step_ms: dict[str, list[float]] = msgspec.field(default_factory=dict)
    peak_mb: dict[str, list[float]] = msgspec.field(default_factory=dict)
    transcribed: bool = False
    median_step_ms: dict[str, float] = msgspec.field(default_factory=dict)
    step_ratios: dict[str, float] = msgspec.field(default_factory=dict)
    peak_ratios: dict[str, float] = msgspec.field(default_factory=dict)


def read_race(path: Path = RACE_FILE) -> dict[str, list[Series]]:
    """The series of each course, oldest first."""
    return msgspec.json.decode(path.read_bytes(), type=dict[str, list[Series]])


def write_race(race: Mapping[str, Sequence[Series]], path: Path = RACE_FILE) -> None:
    """Replace the stored series."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(race), indent=2) + b"\n")


def add_series(course: str, series: Series, path: Path = RACE_FILE) -> None:
    """Store a further series of a course."""
    race = read_race(path)
    race.setdefault(course, []).append(series)
    write_race(race, path)
