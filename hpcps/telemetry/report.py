"""The report on one or two runs, as text or as a self-contained HTML file.

User-supplied text (directories, logged names, reasons) is escaped.
"""

from __future__ import annotations

import html
import textwrap
from collections.abc import Sequence

from hpcps.core.units import format_seconds
from hpcps.telemetry.checks import Check, balances, gain, queue_lengths, step_times
from hpcps.telemetry.figures import FIGURES, DiagnosedRun, draw, logged_figures

__all__ = ["compare", "make_page", "make_text"]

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
        lines += map(str, (*judged.run.optimizers[-1:], *judged.run.groupings[-1:], *paths.values()))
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
