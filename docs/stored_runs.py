"""The files of tests/bench/results: their format, how new runs are merged in, and which runs may be compared."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

RESULTS = Path(__file__).resolve().parents[1] / "tests" / "bench" / "results"
MIN_ROUNDS = 3


class Origin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """An invocation of a benchmark.

    If ``is_converted``, the benchmark stored only its values. Commit and date are then those of the commit that added
    them, and the command lacks its other arguments.
    """

    command: str
    commit: str
    machine: str
    date: str
    is_converted: bool = False


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """What one run of one contestant measured. With ``by_seed``, its round is its seed."""

    contestant: str
    round: int
    values: dict[str, float]
    origin: Origin
    by_seed: bool = False

    @property
    def series(self) -> Origin | str:
        """Only runs of one series are compared: those of one invocation, or seeded ones of one machine."""
        return self.origin.machine if self.by_seed else self.origin


class Case(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A workload's description, and its runs, oldest first."""

    setup: dict[str, Any] = msgspec.field(default_factory=dict)
    runs: list[Run] = msgspec.field(default_factory=list)

    def rounds(self, *contestants: str) -> list[list[Run]]:
        """Their runs in each round, from the newest series in which they share enough rounds; else nothing."""
        for series in reversed(_by_series(self.runs).values()):
            numbers = sorted({number for number, _ in series})
            shared = [number for number in numbers if all((number, name) in series for name in contestants)]
            if len(shared) >= MIN_ROUNDS:
                return [[series[number, name] for name in contestants] for number in shared]
        return []


def _by_series(runs: Sequence[Run]) -> dict[Origin | str, dict[tuple[int, str], Run]]:
    """The newest run of each round and contestant. The series with the newest run comes last."""
    found: dict[Origin | str, dict[tuple[int, str], Run]] = {}
    for run in runs:
        found[run.series] = found.pop(run.series, {}) | {(run.round, run.contestant): run}
    return found


def read_cases(path: Path) -> dict[str, Case]:
    """The cases of a benchmark; none if it has no file."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Case]) if path.exists() else {}
    except msgspec.DecodeError as error:
        raise ValueError(f"cannot read {path}: {error}; restore it from git") from error


def merge_case(path: Path, name: str, new: Case) -> None:
    """Add runs to a case. An older series is dropped once all its runs are repeated, or if the setup has changed."""
    if not new.runs:
        return
    cases = read_cases(path)
    before = cases.get(name, Case())
    *older, newest = _by_series([*(before.runs if before.setup == new.setup else ()), *new.runs]).values()
    kept = [series for series in older if not series.keys() <= newest.keys()]
    cases[name] = Case(setup=new.setup, runs=[run for series in (*kept, newest) for run in series.values()])
    partial = path.with_suffix(".partial")
    partial.write_bytes(_encode(cases))
    partial.replace(path)


def _encode(cases: Mapping[str, Case]) -> bytes:
    """JSON with a line per run, so that a diff shows which runs changed."""
    encode = msgspec.json.encode
    parts = [
        b'%b: {"setup": %b, "runs": [\n%b\n]}' % (encode(name), encode(case.setup), b",\n".join(map(encode, case.runs)))
        for name, case in cases.items()
    ]
    return b"{\n%b\n}\n" % b",\n".join(parts)
