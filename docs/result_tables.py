"""The tables of the performance page, from tests/bench/results: the transcribed ones, and those of the races."""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import Any

from race_results import Series, read_race

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

DASH = "–"
_PEAK = "peak:"
_CODEC_COURSES = ("even", "mixed", "article", "slow-link", "fast-net")
_WIDTHS = ("width-16", "width-64")
_RECOMMENDER_ROWS = (
    ("step", "one host: step / TorchRec's", _WIDTHS, "step_s", "hpcps", "torchrec"),
    ("run", "whole run / TorchRec's", _WIDTHS, "run_s", "hpcps", "torchrec"),
    ("malloc", "step / TorchRec's with hpcps's allocator settings", _WIDTHS, "step_s", "hpcps", "torchrec-malloc"),
    ("stored", "every row stored: step / TorchRec's", _WIDTHS, "step_s", "hpcps-stored", "torchrec"),
    ("memory", "every row stored: memory / TorchRec's", _WIDTHS, "job_bytes", "hpcps-stored", "torchrec"),
    ("rows_step", "ten times the rows: growth of the step", _WIDTHS, "step_s", "hpcps-10x", "hpcps"),
    ("rows_memory", "ten times the rows: growth of a worker's memory", _WIDTHS, "worker_bytes", "hpcps-10x", "hpcps"),
    ("gain", "speeds 3:2:1:1, 250 Mb/s: throughput / TorchRec's", ("mixed",), "run_s", "torchrec", "hpcps"),
    ("ddp", "the same / DDP's", ("mixed",), "run_s", "ddp", "hpcps"),
)
"""A row's name and label, its parts, what is measured, and of whom over whom."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """One value as it is printed, with its range, its footnote mark, and the name by which templates quote it.

    Only the race's cells have their own ``runs``.
    """

    value: str = ""
    range: str = ""
    mark: str = ""
    runs: str = ""
    name: str = ""

    def __str__(self) -> str:
        text = f"{self.value} ({self.range})" if self.value and self.range else self.value or self.range
        return (text + self.mark).replace("*", "\\*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """Figures with their command and number of runs. ``notes`` are those that only the prose quotes."""

    command: str
    runs: str
    columns: Sequence[str] = ()
    rows: Sequence[Sequence[Cell]] = ()
    notes: Mapping[str, Cell] = field(default_factory=dict)


def read_tables(folder: Path) -> dict[str, Table]:
    """All tables, by ``file.table``."""
    tables = {f"race.{name}": table for name, table in _race_tables(read_race(folder / "race.json")).items()}
    tables["recommender.race"] = _recommender_table(json.loads((folder / "recommender.json").read_text("utf-8")))
    tables["article.ratios"] = _article_table(json.loads((folder / "article.json").read_text("utf-8")))
    tables["mechanisms.gains"] = mechanisms_table(json.loads((folder / "mechanisms.json").read_text("utf-8")))
    for path in sorted(folder.glob("*.toml")):
        for name, stored in tomllib.loads(path.read_text(encoding="utf-8"), parse_float=Decimal).items():
            rows = [[_stored_cell(cell) for cell in row] for row in stored.pop("rows", ())]
            notes = {key: _stored_cell(cell) for key, cell in stored.pop("notes", {}).items()}
            table = Table(rows=rows, notes=notes, **stored)
            for row in rows:
                if len(row) != len(table.columns):
                    raise ValueError(f"{path.name}: a row of {name} has {len(row)} cells, need {len(table.columns)}")
            tables[f"{path.stem}.{name}"] = table
    return tables


def _stored_cell(stored: Any) -> Cell:
    keys = dict(stored) if isinstance(stored, dict) else {"value": stored}
    value = _text(keys.pop("value", ""))
    ends = " to ".join(_text(end) for end in keys.pop("range", ()))
    return Cell(value=value, range=ends, **keys)


def _text(value: str | int | Decimal) -> str:
    return value if isinstance(value, str) else f"{value:,}".lower().replace("+", "")


def _recommender_table(parts: Mapping[str, Mapping[str, Sequence[Mapping[str, float]]]]) -> Table:
    """Ratios within each turn of tests/bench/recommender.py, from its runs by part and contestant."""
    rows = []
    for name, label, names, key, first, second in _RECOMMENDER_ROWS:
        cells = [Cell(value=label)]
        num_pairs = []
        for part in names:
            runs = parts.get(part, {})
            pairs = zip(runs.get(first, ()), runs.get(second, ()), strict=False)
            ratios = [one[key] / other[key] for one, other in pairs]
            num_pairs += [str(len(ratios))] if ratios else []
            value = f"{statistics.median(ratios):.2f}" if ratios else DASH
            ends = f"{min(ratios):.2f} to {max(ratios):.2f}" if len(ratios) > 1 else ""
            cells.append(Cell(value=value, range=ends, name=f"{part}.{name}"))
        cells += [Cell(value=DASH)] * (len(_WIDTHS) - len(names))
        rows.append([*cells, Cell(value=", ".join(dict.fromkeys(num_pairs)) or DASH)])
    return Table(
        command="make bench ONLY=recommender ARGS=--store",
        runs="medians of alternating pairs",
        columns=("hpcps", "Width 16", "Width 64", "Pairs"),
        rows=rows,
    )


def _article_table(stored: Mapping[str, Mapping[str, Any]]) -> Table:
    """Ratios within each turn of tests/bench/article.py and stale_rows.py, from their pairs of seconds by figure."""
    rows = []
    for name, row in stored.items():
        ratios = [first / second for first, second in row["seconds"]]
        limit = Cell(value=f"{row['limit']:.2f}")
        rows.append([Cell(value=row["label"]), _spread(ratios, 2, name), limit, Cell(value=str(len(ratios)))])
    return Table(
        command="make bench ONLY=article,target ARGS=--store",
        runs="medians of alternating pairs",
        columns=("hpcps", "Ratio", "Limit", "Pairs"),
        rows=rows,
    )


def _spread(ratios: Sequence[float], digits: int, name: str) -> Cell:
    """The median with the range."""
    if not ratios:
        return Cell()
    median, low, high = (f"{pick(ratios):.{digits}f}" for pick in (statistics.median, min, max))
    return Cell(value=median, range=f"{low} to {high}" if low != high else "", name=name)


def mechanism_gains(row: Mapping[str, Any], key: str) -> list[float]:
    """For each seed of a row of tests/bench/mechanisms.py: ``seconds`` or ``loss`` without the mechanism over with."""
    return [pair["off"][key] / pair["on"][key] for pair in row["seeds"].values() if key in pair["on"]]


def mechanisms_table(stored: Mapping[str, Mapping[str, Any]]) -> Table:
    """The table of such rows, by name."""
    rows = []
    for name, row in stored.items():
        limits = [pair["limit"] for pair in row["seeds"].values() if "limit" in pair]
        rows.append(
            [
                *(Cell(value=str(label)) for label in (*row["labels"], row["num_steps"])),
                _spread(mechanism_gains(row, "seconds"), 2, f"{name}.speed"),
                Cell(value=f"{statistics.median(limits):.2f}" if limits else ""),
                _spread([1 / gain for gain in mechanism_gains(row, "loss")], 3, f"{name}.loss"),
            ]
        )
    counts = " or ".join(sorted({str(len(row["seeds"])) for row in stored.values()}))
    return Table(
        command="make bench ONLY=mechanisms ARGS=--store",
        runs=f"medians of {counts} alternating pairs of whole runs, each with its own seed",
        columns=("Mechanism", "Case", "Off", "Steps", "Speed, on / off", "Limit", "Loss, on / off"),
        rows=rows,
    )


# --- the race ------------------------------------------------------------------------------------------


def _race_tables(race: Mapping[str, Sequence[Series]]) -> dict[str, Table]:
    def row(course: str, figures: Sequence[str], *labels: str) -> list[Cell]:
        return [*(Cell(value=label) for label in (course, *labels)), *_race_row(course, race.get(course, ()), figures)]

    def table(columns: Sequence[str], rows: Sequence[Sequence[Cell]]) -> Table:
        runs = "medians"
        return Table(command="make bench ONLY=race", runs=runs, columns=("Cluster", *columns, "Runs"), rows=rows)

    exact = ("ddp", "ddp-tuned", "lossless", "ddp/lossless", "ddp-tuned/lossless")
    compressed = ("ddp-fp16", "int8", "ddp-fp16/int8", "ddp/int8")
    paths = ("rma/lossless", "p2p/lossless", "mpi/lossless")
    *async_paths, async_runs = row("fast-net", ("async-rma/async", "async-p2p/async"), "async")
    return {
        "exact": table(
            ("DDP", "Tuned DDP", "hpcps", "Throughput / DDP's", "Throughput / tuned DDP's"),
            [row(course, exact) for course in (*_CODEC_COURSES, "two-hosts", "large")],
        ),
        "compressed": table(
            ("Tuned DDP, fp16 hook", "hpcps, int8", "Throughput / the hook's", "Throughput / uncompressed DDP's"),
            [row(course, compressed) for course in _CODEC_COURSES],
        ),
        "auto": table(("Step, `auto` / int8",), [row(course, ["auto/int8"]) for course in _CODEC_COURSES]),
        "memory": table(("A worker's peak memory / tuned DDP's",), [row("large", [f"{_PEAK}lossless/ddp-tuned"])]),
        "full_memory": table(
            ("DDP", "hpcps loader", "Throughput / DDP's", "`Trainer` script", "Throughput / DDP's"),
            [row("full-memory", ("ddp", "lossless", "ddp/lossless", "trainer", "ddp/trainer"))],
        ),
        "scripts": table(
            ("Measured", "Ratio"),
            [
                row("one-host", ["script/torchrun"], "step / torchrun's, two equal workers"),
                row("mixed", ["script/lossless"], "step / the hpcps loop's"),
                row("mixed", ["script-int8/ddp-fp16"], "step with int8 / tuned DDP's with the fp16 hook"),
                row("mixed", ["ddp/script-int8"], "throughput with int8 / uncompressed DDP's"),
            ],
        ),
        "async": table(
            ("Async mode", "ms per global batch", "Step / tuned DDP's"),
            [
                row("mixed", ("async", "async/ddp-tuned"), "a push every step"),
                row("mixed", ("async-local", "async-local/ddp-tuned"), "`--local-steps 2`"),
            ],
        ),
        "paths": table(
            ("Mode", "`rma`", "`p2p`", "`comm.reduce=mpi`"),
            [
                row("mixed", paths, "sync"),
                row("fast-net", paths, "sync"),
                [*async_paths, Cell(), async_runs],
            ],
        ),
    }


def _race_row(course: str, stored: Sequence[Series], figures: Sequence[str]) -> list[Cell]:
    """The figures and the number of runs, all from one series: the newest of those that have most of the figures."""
    found: list[list[float]] = [[] for _ in figures]
    runs = DASH
    for series in stored:
        candidate = [_race_figure(series, figure) for figure in figures]
        if sum(map(bool, candidate)) >= max(1, sum(map(bool, found))):
            found = candidate
            runs = _runs(series)
    cells = []
    for figure, numbers in zip(figures, found, strict=True):
        value, *ends = [format(number, ".2f" if "/" in figure else ",.0f") for number in numbers] or [DASH]
        cells.append(
            Cell(value=value, range=" to ".join(ends), runs=runs if numbers else DASH, name=f"{course}.{figure}")
        )
    return [*cells, Cell(value=runs)]


def _race_figure(series: Series, figure: str) -> list[float]:
    """The value, then the ends of its range if there were several runs; nothing if the series lacks the figure.

    A figure is a contestant's step, ``first/second`` for the ratio of two median steps, or ``peak:first/second`` for
    that of the peak memory. The range of a ratio is that of the turns, in each of which every contestant ran once.
    """
    is_peak = figure.startswith(_PEAK)
    figure = figure.removeprefix(_PEAK)
    ratios = series.peak_ratios if is_peak else series.step_ratios
    if figure in ratios:
        return [ratios[figure]]
    runs = series.peak_mb if is_peak else series.step_ms | {name: [ms] for name, ms in series.median_step_ms.items()}
    first, _, second = figure.partition("/")
    if first not in runs or (second and second not in runs):
        return []
    divisors = runs[second] if second else [1.0] * len(runs[first])
    value = statistics.median(runs[first]) / statistics.median(divisors)
    turns = [each / divisor for each, divisor in zip(runs[first], divisors, strict=True)]
    return [value, min(turns), max(turns)] if len(turns) > 1 else [value]


def _runs(series: Series) -> str:
    if series.num_runs is None:
        return "not recorded"
    if series.num_runs == 1:
        return "one run"
    return f"{series.num_runs} runs" + ("" if series.step_ms else ", no range recorded")
