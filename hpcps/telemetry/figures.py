"""Draws the report's figures as SVG. Only this module imports matplotlib, and only when it draws.

Each figure has one panel per run, with shared scales. Colors differ in lightness and lines in dash pattern, so figures
are readable in grayscale. More than eight ranks are drawn as percentile bands.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from hpcps.errors import NotBuiltError
from hpcps.telemetry.diagnosis import Diagnosis
from hpcps.telemetry.reader import RunEvents

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["FIGURES", "Drawing", "DiagnosedRun", "draw", "logged_figures"]

Numbers = npt.NDArray[Any]
Line = tuple[Numbers, Numbers]

MAX_LINES = 8
NUM_BINS = 120
"""Number of points in a time series."""
DARK, MIDDLE, LIGHT = "#0b3c5d", "#5b8db3", "#b9cbda"
COLOURS = ("#000000", "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#56b4e9", "#e69f00", "#8c8c8c")
"""The Okabe-Ito colorblind-safe palette."""
DASHES = ("-", "--", ":", "-.", (0, (9, 2)), (0, (5, 1.5, 1, 1.5, 1, 1.5)), (0, (2, 3)), (0, (9, 2, 3, 2)))


@dataclass(frozen=True, slots=True, kw_only=True)
class DiagnosedRun:
    """A run with its name in the report and its diagnosis."""

    name: str
    run: RunEvents
    diagnosis: Diagnosis

    @property
    def began_s(self) -> float:
        """Wall-clock time at the start of the run."""
        return self.run.runs[0].began_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Drawing:
    """A figure of the report. ``panel`` draws one run and returns False if the run has no data."""

    title: str
    caption: str
    panel: Callable[[Any, DiagnosedRun], bool]
    min_top: float = 0.0
    """Lower bound on the top of the y axis."""


def draw(drawing: Drawing, runs: Sequence[DiagnosedRun]) -> str:
    """Return an SVG element, or an empty string if no run has data.

    Raises:
        NotBuiltError: matplotlib is not installed.
    """
    try:
        import matplotlib
        from matplotlib.figure import Figure
        from matplotlib.ticker import MaxNLocator
    except ImportError as error:
        raise NotBuiltError(
            f"cannot draw the report: {error}, need matplotlib; run pip install 'hpcps[report]', or use --json"
        ) from error
    settings: Any = {"svg.fonttype": "none", "svg.hashsalt": drawing.title, "font.size": 9}
    settings |= {"axes.grid": True, "grid.color": "#e4e8ec", "axes.axisbelow": True}
    with matplotlib.rc_context(settings):
        figure = Figure(figsize=(10.5, 3.0), layout="constrained")
        panels = figure.subplots(1, len(runs), sharey=True, squeeze=False)[0]
        drawn = [drawing.panel(axes, judged) for axes, judged in zip(panels, runs, strict=True)]
        if not any(drawn):
            return ""
        low = min(axes.dataLim.y0 for axes in panels)
        high = max(axes.dataLim.y1 for axes in panels)
        legends = [axes.get_legend_handles_labels()[1] for axes in panels]
        for axes, judged, has_data, labels in zip(panels, runs, drawn, legends, strict=True):
            axes.spines[["top", "right"]].set_visible(False)
            has_bars = bool(axes.containers)
            axes.xaxis.set_major_locator(MaxNLocator(8, steps=[1, 2, 5, 10], integer=has_bars, min_n_ticks=1))
            axes.set_ylim(1.05 * min(0, low), 1.05 * max(high, drawing.min_top) if low or high else 1)
            axes.label_outer()
            if len(runs) > 1:
                axes.set_title(judged.name, parse_math=False, fontsize=9)
            if not has_data:
                axes.text(0.5, 0.5, "no data", transform=axes.transAxes, ha="center")
                axes.set_axis_off()
            elif len(labels) > 1 and (axes is panels[-1] or labels != legends[-1]):
                axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5), frameon=False, fontsize=8)
        text = io.StringIO()
        figure.savefig(text, format="svg", metadata={"Date": None, "Creator": None})
    return text.getvalue().partition("<svg")[1] + text.getvalue().partition("<svg")[2]


def _lines(axes: Axes, judged: DiagnosedRun, lines: Mapping[str, Line], *, label: str) -> bool:
    """Draw time series: up to eight as lines, more as percentile bands."""
    lines = {name: _binned(*line) for name, line in lines.items() if len(line[0])}
    if not lines:
        return False
    seconds = judged.run.last_s - judged.began_s
    first_s = min(line[0][0] for line in lines.values())
    last_s = max(line[0][-1] for line in lines.values())
    units = ((3600.0, "hours"), (60.0, "minutes"), (1.0, "seconds"))
    unit_s, unit = next((each for each in units if seconds > 3 * each[0]), units[-1])
    if len(lines) <= MAX_LINES:
        for index, (name, (times, values)) in enumerate(lines.items()):
            (line,) = axes.plot((times - judged.began_s) / unit_s, values, label=name)
            line.set(color=COLOURS[index], linestyle=DASHES[index], marker="o" if len(times) == 1 else "")
    else:
        grid = np.linspace(float(first_s), float(last_s), NUM_BINS)
        table = np.stack([np.interp(grid, *line) for line in lines.values()])
        low, quarter, middle, upper, high = np.percentile(table, (0, 25, 50, 75, 100), axis=0)
        times = (grid - judged.began_s) / unit_s
        axes.fill_between(times, low, high, color=LIGHT, label=f"all {len(lines)}")
        axes.fill_between(times, quarter, upper, color=MIDDLE, label="interquartile range")
        axes.plot(times, middle, color="black", label="median")
    axes.set_xlim(0, 1.02 * seconds / unit_s)
    axes.set_xlabel(f"{unit} since the start")
    axes.set_ylabel(label, parse_math=False)
    return True


def _binned(times: Numbers, values: Numbers, weights: Numbers | None = None) -> Line:
    """Reduce a series to bins of equal count: summed values over summed weights, or means without weights."""
    bounds = np.linspace(0, len(times), min(NUM_BINS, len(times)) + 1).round().astype(int)
    totals = np.diff(bounds) if weights is None else np.add.reduceat(weights, bounds[:-1])
    counts = totals > 0
    return times[bounds[1:] - 1][counts], np.add.reduceat(values, bounds[:-1])[counts] / totals[counts]


def _step_times(axes: Axes, judged: DiagnosedRun) -> bool:
    workers = judged.diagnosis.workers
    ranks = [worker.rank for worker in workers]
    compute_ms = np.array([1e3 * worker.compute_s for worker in workers])
    rest_ms = np.array([1e3 * worker.idle_s for worker in workers])
    width = 0.7 if len(ranks) <= 40 else 1.0
    axes.bar(ranks, compute_ms, width=width, color=DARK, label="compute")
    axes.bar(ranks, rest_ms, width=width, bottom=compute_ms, color=LIGHT, label="wait")
    axes.set_xlim(ranks[0] - 0.9, ranks[-1] + 0.9)
    axes.set_xlabel("rank")
    axes.set_ylabel("milliseconds per step")
    return True


def _queues(axes: Axes, judged: DiagnosedRun) -> bool:
    loads = judged.run.loads
    lines = {
        f"server {server}": _binned(*np.transpose([(load.t_s, load.queue) for load in loads if load.server == server]))
        for server in sorted({load.server for load in loads})
    }
    axes.locator_params(axis="y", integer=True)
    return _lines(axes, judged, lines, label="queued messages")


def _rates(axes: Axes, judged: DiagnosedRun) -> bool:
    """Draw the measured throughput, and the ideal throughput with balanced and with equal batch sizes."""
    diagnosed = [each for each in judged.run.progress if each.ideal_samples_per_s > 0]
    times = np.array([each.t_s for each in judged.run.progress])
    lines = {"measured": (times, np.array([each.samples_per_s for each in judged.run.progress]))}
    if diagnosed:
        ideal = np.array([each.ideal_samples_per_s for each in diagnosed])
        when = np.array([each.t_s for each in diagnosed])
        lines["ideal, balanced"] = when, ideal
        lines["ideal, equal batch sizes"] = when, ideal / np.array([each.s_star for each in diagnosed])
    return _lines(axes, judged, lines, label="samples/s")


def _batch_sizes(axes: Axes, judged: DiagnosedRun) -> bool:
    lines = {}
    for rank, steps in judged.run.by_rank().items():
        times, counts = _binned(steps.t_s, steps.num_samples)
        # Smooth out the short last batch of an epoch and the alternating warm-up sizes.
        around = np.lib.stride_tricks.sliding_window_view(np.pad(counts, (2, 1), mode="reflect"), 4)
        lines[f"rank {rank}"] = times, np.median(around, axis=1)
    return _lines(axes, judged, lines, label="samples per step")


def _speeds(axes: Axes, judged: DiagnosedRun) -> bool:
    by_rank = judged.run.by_rank().items()
    lines = {f"rank {rank}": _binned(own.t_s, own.num_samples, own.compute_s) for rank, own in by_rank}
    return _lines(axes, judged, lines, label="samples/s while computing")


def _staleness(axes: Axes, judged: DiagnosedRun) -> bool:
    late = judged.run.steps.staleness
    if not late.any():
        return False
    most = max(20, int(np.percentile(late, 99)))
    width = -(-most // 40)
    counts = np.bincount(np.minimum(late, most).astype(int) // width)
    axes.bar(width * np.arange(len(counts)), 100 * counts / len(late), width=0.8 * width, color=DARK)
    axes.set_xlabel("staleness in versions" + (" (the last bar includes larger values)" if late.max() > most else ""))
    axes.set_ylabel("percent of steps")
    return True


def _logged(name: str, axes: Axes, judged: DiagnosedRun) -> bool:
    rows = [(each.t_s, value) for each in judged.run.progress if (value := each.logged.get(name)) is not None]
    return bool(rows) and _lines(axes, judged, {name: _binned(*np.transpose(rows))}, label=name)


def logged_figures(runs: Sequence[DiagnosedRun]) -> list[Drawing]:
    """One figure for each name that a script passed to ``job.log``."""
    names = dict.fromkeys(name for judged in runs for each in judged.run.progress for name in each.logged)
    caption = "Mean over the samples between two progress lines."
    return [Drawing(title=f"Logged: {name}", caption=caption, panel=partial(_logged, name)) for name in names]


def _loss_by_samples(axes: Axes, judged: DiagnosedRun) -> bool:
    rows = [(each.num_samples, loss) for each in judged.run.progress if (loss := each.logged.get("loss")) is not None]
    if not rows:
        return False
    samples, values = _binned(*np.transpose(rows))
    unit, word = (1e6, "millions") if samples[-1] > 3e6 else (1e3, "thousands")
    axes.plot(samples / unit, values, color="black", marker="o" if len(rows) == 1 else "")
    axes.set(xlabel=f"{word} of samples", ylabel="loss")
    return True


FIGURES = (
    Drawing(
        title="Step time of each worker",
        caption="With balanced batch sizes the dark bars are equally tall. The light bars are idle time.",
        panel=_step_times,
    ),
    Drawing(
        title="Server queue",
        caption="Peak number of messages queued at each server. A persistently long queue means too few servers.",
        panel=_queues,
        min_top=2,
    ),
    Drawing(
        title="Throughput with and without balancing",
        caption="Ideal throughput follows from the workers' measured speeds and assumes free communication.",
        panel=_rates,
    ),
    Drawing(title="Local batch sizes", caption="Each worker's part of the global batch.", panel=_batch_sizes),
    Drawing(title="Worker speeds", caption="Throughput of each worker, excluding waits.", panel=_speeds),
    Drawing(title="Staleness", caption="Age of the parameters that each step used.", panel=_staleness),
    Drawing(title="Loss by samples", caption="Convergence independent of throughput.", panel=_loss_by_samples),
)
"""The figures in page order."""
