"""The report on one or two runs, as text or as a self-contained HTML file.

User-supplied text (directories, logged names, reasons) is escaped.
"""

from __future__ import annotations

import html
import io
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from hpcps.core.units import format_seconds
from hpcps.errors import NotBuiltError
from hpcps.telemetry.findings import Diagnosis
from hpcps.telemetry.reader import RunEvents
from hpcps.telemetry.summary import Check, balances, gain, queue_lengths, step_times

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["DiagnosedRun", "FIGURES", "compare", "draw", "make_page", "make_text"]

MAX_DECISIONS = 25
"""The HTML report lists this many of the latest decisions of each type."""
MAX_ROWS = 16
"""Maximum number of workers in the text report."""

_STYLE = """
body{font:16px/1.5 system-ui,sans-serif;color:#16202a;background:#fff;max-width:1080px;margin:2.5rem auto;
padding:0 1.5rem}
h1{font-size:1rem;font-weight:600;color:#52606d;margin:0}h2{font-size:1.15rem;margin:2.6rem 0 0}
.verdicts{display:flex;gap:2rem;flex-wrap:wrap}.verdicts section{flex:1 1 20rem;margin-top:1rem}
.verdict{font-size:1.55rem;line-height:1.3;font-weight:600;margin:.3rem 0 .6rem}
section .verdict::first-letter{text-transform:uppercase}
table.checks{font-size:1rem;margin:.4rem 0 1.2rem}.checks td:first-child{font-weight:700;color:#a33b00;width:4.5rem}
.checks td.met{color:#00694d}.checks td::first-letter{text-transform:uppercase}
p.note{color:#52606d;margin:.1rem 0 .6rem}ul{padding-left:1.2rem}
dl{display:flex;gap:.8rem 1.2rem;flex-wrap:wrap;margin:.2rem 0 1rem}
dt{color:#52606d;font-size:.85rem}dd{margin:0;font-size:1.25rem}
svg{display:block;width:100%;height:auto}
table{border-collapse:collapse;font-size:.87rem;width:100%}td{border-top:1px solid #e4e8ec;padding:.3rem 1rem .3rem 0;
vertical-align:top;overflow-wrap:anywhere}td:first-child{white-space:nowrap;font-variant-numeric:tabular-nums}
"""


def compare(runs: Sequence[DiagnosedRun]) -> str:
    """Describe the speedup of the balanced run, or else of the first, over the other; empty for a single run."""
    if len(runs) < 2:
        return ""
    first, second = runs = sorted(runs, key=lambda judged: not _balances(judged))
    ratio = first.diagnosis.samples_per_s / second.diagnosis.samples_per_s
    text = f"{first.name} is {ratio:.2f} times as fast as {second.name}"
    balanced, equal = map(_balances, runs)
    sizes = [sum(worker.num_samples for worker in judged.diagnosis.workers) for judged in runs]
    if max(sizes) > 1.2 * min(sizes):
        text += f", with {sizes[0]:,.0f} versus {sizes[1]:,.0f} samples per step"
    elif balanced and not equal:
        best = second.diagnosis.s_star
        rest = (
            f"so this is {ratio / best:.0%} of it" if ratio <= 1.05 * best else "so the runs differ in other ways too"
        )
        text += f"; the ideal speedup from balancing is {best:.2f} (S*), {rest}"
    return text


def _balances(judged: DiagnosedRun) -> bool:
    return balances(judged.run, judged.diagnosis)


def _checks(judged: DiagnosedRun, runs: Sequence[DiagnosedRun]) -> list[Check]:
    """The three checks of a run. Its gain is measured if another run has as many workers, with equal batches."""
    own = judged.diagnosis
    measured = None
    for other in runs:
        if not _balances(other) and len(other.diagnosis.workers) == len(own.workers):
            mode = other.run.runs[0].config.sync_mode
            measured = f"measured against {other.name} in {mode} mode", other.diagnosis.samples_per_s
    return [step_times(own), queue_lengths(judged.run, own), gain(judged.run, own, measured)]


def _numbers(judged: DiagnosedRun) -> dict[str, dict[str, str]]:
    """Named values, by the steps that they cover."""
    diagnosis = judged.diagnosis
    run = judged.run
    steps = [own[-max(1, len(own) - 1) :] for own in run.by_rank().values()]  # the first step includes startup

    def per_s(name: str) -> float:
        return float(sum(own[name].sum() / own["step_s"].sum() for own in steps))

    latest = {
        "samples/s": f"{diagnosis.samples_per_s:,.0f}",
        "efficiency": f"{diagnosis.reached_frac:.0%}",
        "ideal speedup (S*)": f"{diagnosis.s_star:.2f}",
        "workers": str(len(diagnosis.workers)),
    }
    whole = {
        "time with start-up": format_seconds(run.steps.t_s.max() - judged.began_s),
        "samples/s with warm-up and pauses": f"{per_s('num_samples'):,.0f}",
    }
    if rows_per_s := per_s("num_rows"):
        whole["rows/s"] = f"{rows_per_s:,.0f}"
        whole["row cache hit rate"] = f"{per_s('num_kept_rows') / rows_per_s:.0%}"
        whole["waiting for rows"] = f"{per_s('rows_wait_s') / len(steps):.0%}"
    return {"since speeds, groups, routes or codecs last changed": latest, "over the whole run": whole}


def make_text(runs: Sequence[DiagnosedRun]) -> str:
    """Return the report as plain text."""
    parts = [compare(runs)]
    for judged in runs:
        workers = judged.diagnosis.workers
        lines = [f"checks of {judged.name}:", *(f"  {each.mark:<7}  {each.text}" for each in _checks(judged, runs))]
        lines.append(f"{judged.name}: " + "\nalso: ".join(map(str, judged.diagnosis.findings)))
        lines += [f"{span}: {', '.join(map(' '.join, each.items()))}" for span, each in _numbers(judged).items()]
        paths = {(each.what, each.optimizer_on): each for each in judged.run.paths}
        groups = sorted((*judged.run.groupings[-1:], *judged.run.groupings_kept[-1:]), key=lambda each: each.t_s)
        lines += map(str, (*judged.run.optimizers[-1:], *groups, *paths.values()))
        lines.append(f"{'rank':>6} {'mean batch':>13} {'compute':>10} {'wait':>10} {'step':>10}")
        longest = sorted(workers, key=lambda worker: -worker.compute_s)[:MAX_ROWS]
        for worker in workers if len(workers) <= MAX_ROWS else longest:
            times = " ".join(
                f"{format_seconds(seconds):>10}" for seconds in (worker.compute_s, worker.idle_s, worker.step_s)
            )
            lines.append(f"{worker.rank:>6} {worker.num_samples:>13.0f} {times}")
        if len(workers) > MAX_ROWS:
            lines.append(f"and {len(workers) - MAX_ROWS} more with shorter compute times")
        parts.append("\n".join(lines))
    return "\n\n".join(filter(None, parts))


def make_page(runs: Sequence[DiagnosedRun]) -> str:
    """Return the report as HTML.

    Raises:
        NotBuiltError: matplotlib is not installed.
    """
    escape = html.escape
    names = escape(" and ".join(judged.name for judged in runs))
    parts = [f"<h1>hpcps report: {names}</h1>"]
    if len(runs) > 1:
        parts.append(f'<p class="verdict">{escape(compare(runs))}</p>')
    parts.append('<div class="verdicts">')
    for judged in runs:
        first, *others = judged.diagnosis.findings
        name = f"<h1>{escape(judged.name)}</h1>" if len(runs) > 1 else ""
        remedy = f"<p>Fix: {escape(first.remedy)}</p>" if first.remedy else ""
        also = "".join(f"<li>{escape(str(each))}</li>" for each in others)
        row = '<tr><td class="{}">{}</td><td>{}</td></tr>'
        checks = "".join(
            row.format("met" if each.is_met else "", each.mark, escape(each.text)) for each in _checks(judged, runs)
        )
        parts.append(f'<section>{name}<table class="checks">{checks}</table>')
        parts.append(f'<p class="verdict">{escape(first.text)}</p>{remedy}<ul>{also}</ul>')
        for span, numbers in _numbers(judged).items():
            cells = "".join(f"<div><dt>{escape(key)}</dt><dd>{value}</dd></div>" for key, value in numbers.items())
            parts.append(f"<b>{span.capitalize()}</b><dl>{cells}</dl>")
        parts.append("</section>")
    parts.append("</div>")
    for drawing in (*FIGURES, *logged_figures(runs)):
        if svg := draw(drawing, runs):
            parts.append(f'<h2>{escape(drawing.title)}</h2><p class="note">{escape(drawing.caption)}</p>{svg}')
    parts += [_decisions(judged, f" of {judged.name}" if len(runs) > 1 else "") for judged in runs]
    head = f'<meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>{names}</title>'
    return (
        f"<!doctype html><html lang=en><head>{head}<style>{_STYLE}</style></head><body>{''.join(parts)}</body></html>\n"
    )


def _decisions(judged: DiagnosedRun, whose: str) -> str:
    """Return the table of decisions with their reasons, newest last."""
    events = judged.run.decisions
    if not events:
        return ""
    kinds = ([each for each in events if type(each) is kind] for kind in dict.fromkeys(map(type, events)))
    shown = sorted((each for kind in kinds for each in kind[-MAX_DECISIONS:]), key=lambda each: each.t_s)
    left = len(events) - len(shown)
    note = f"The latest of each type; the event files have {left} more." if left else "All decisions, with reasons."
    rows = "".join(
        f"<tr><td>{format_seconds(max(0.0, event.t_s - judged.began_s))}</td>"
        f"<td>{html.escape(textwrap.shorten(str(event), 400))}</td></tr>"
        for event in shown
    )
    return f'<h2>Decisions{html.escape(whose)}</h2><p class="note">{note}</p><table>{rows}</table>'


# Draws the report's figures as SVG. Only this module imports matplotlib, and only when it draws.
#
# Each figure has one panel per run, with shared scales. Colors differ in lightness and lines in dash pattern, so
# figures are readable in grayscale. More than eight ranks are drawn as percentile bands.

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
            axes.set_ylim(1.05 * min(0, low), 1.05 * high if low or high else 1)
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
    ),
    Drawing(
        title="Throughput with and without balancing",
        caption="Ideal throughput follows from the workers' measured speeds and assumes free communication.",
        panel=_rates,
    ),
    Drawing(title="Local batch sizes", caption="Each worker's part of the global batch.", panel=_batch_sizes),
    Drawing(title="Worker speeds", caption="Throughput of each worker, excluding waits.", panel=_speeds),
    Drawing(title="Staleness", caption="Age of the parameters that each step used.", panel=_staleness),
)
"""The figures in page order."""
