"""``hpcps top``: a live terminal view of a run. Only this module imports textual.

No information is conveyed by color alone, and user-supplied text is never interpreted as markup.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from rich.console import Group
from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import BindingType
from textual.containers import VerticalScroll
from textual.widgets import Static

from hpcps.core.units import counted, format_seconds
from hpcps.errors import DataError
from hpcps.telemetry.findings import Diagnosis, WorkerTimes
from hpcps.telemetry.reader import STRETCH_STEPS, RunEvents, RunReader
from hpcps.telemetry.summary import diagnose

__all__ = ["Top", "View", "as_text", "read_view"]

POLL_S = 2.0
"""Refresh interval."""
MAX_SERVERS = 3
"""Only this many servers, the busiest, are shown."""
_HOST_WIDTH = 12
_LEVELS = "▁▂▃▄▅▆▇█"
_NUM_RATES, _NUM_LOGGED = 30, 10_000
"""Numbers of recent progress events in the throughput sparkline and in the search for logged values."""
_ORDERS: dict[str, Callable[[WorkerTimes], float]] = {
    "longest compute": lambda worker: -worker.compute_s,
    "longest wait": lambda worker: -worker.idle_s,
    "lowest speed": lambda worker: worker.speed,
    "rank": lambda worker: worker.rank,
}
_HEAD = f"{'rank':>4} {'host':<{_HOST_WIDTH}} {'samples':>7} {'samples/s':>10} {'█ compute':>10} {'░ wait':>9}  step"


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """The content of the screen.

    Args:
        title: the run and its state.
        diagnosis: the bottleneck diagnosis, or why there is none.
        lines: further status lines.
        workers: the workers' recent step times.
        hosts: host names by rank.
    """

    title: str
    diagnosis: str
    lines: Sequence[str] = ()
    workers: Sequence[WorkerTimes] = ()
    hosts: dict[int, str] = dataclasses.field(default_factory=dict)

    def rows(self, width: int, order: str = "rank") -> list[str]:
        """Return one row per worker, with its step drawn as a bar in the rest of ``width`` columns."""
        longest_s = max((max(worker.step_s, worker.compute_s) for worker in self.workers), default=1.0)
        per_s = max(4, width - _HEAD.index("step")) / longest_s
        rows = []
        for each in sorted(self.workers, key=_ORDERS[order]):
            host = self.hosts[each.rank].partition(".")[0]
            host = host if len(host) <= _HOST_WIDTH else f"…{host[1 - _HOST_WIDTH :]}"
            bar = ("█" * round(per_s * each.compute_s)).ljust(round(per_s * each.step_s), "░")
            speed = f"{each.speed:>10,.{0 if each.speed >= 10 else 2}f}"
            times = f"{format_seconds(each.compute_s):>10} {format_seconds(each.idle_s):>9}"
            rows.append(f"{each.rank:>4} {host:<{_HOST_WIDTH}} {each.num_samples:>7,.0f} {speed} {times}  {bar}")
        return rows


def read_view(reader: RunReader) -> View:
    """Read the new events of a run and build its view.

    Raises:
        DataError: the run cannot be read.
    """
    run = reader.read(most_steps=STRETCH_STEPS)
    now_s = time.time()
    first = run.runs[0]
    state = f"running for {format_seconds(max(0.0, now_s - first.began_s))}"
    if run.is_finished:
        state = f"ended after {format_seconds(run.last_s - first.began_s)}"
    elif not run.is_alive(now_s):
        state = f"silent for {format_seconds(now_s - run.last_s)}"
    seen = "" if len(run.runs) == first.world_size else f"files of {len(run.runs)} of "
    ranks = seen + counted(first.world_size, "rank")
    title = f"{run.folder.resolve().name}: {state}, {ranks}, {first.config.sync_mode} mode"
    try:
        diagnosis = diagnose(run)
    except DataError as error:
        return View(title=title, diagnosis=str(error) if len(run.steps) else "no step yet")
    hosts = {each.rank: each.host for each in run.runs}
    return View(
        title=title, diagnosis=str(diagnosis), lines=_lines(run, diagnosis), workers=diagnosis.workers, hosts=hosts
    )


def _lines(run: RunEvents, diagnosis: Diagnosis) -> list[str]:
    lines = [f"also: {finding.text}" for finding in diagnosis.findings[1:3]]
    speed = f"{diagnosis.reached_frac:.0%} of ideal throughput, ideal speedup (S*) {diagnosis.s_star:.2f}"
    if run.progress:
        last = functools.reduce(lambda earlier, each: each.after(earlier), run.progress[-_NUM_LOGGED:])
        lines.append(last.line().status)
        rates = [each.samples_per_s for each in run.progress[-_NUM_RATES:]]
        speed += ", samples/s " + "".join(_LEVELS[round(7 * rate / (max(rates) or 1))] for rate in rates)
    lines.append(speed)
    queues = {load.server: load.queue for load in run.loads}
    for server in sorted(diagnosis.busy_frac, key=lambda each: -diagnosis.busy_frac[each])[:MAX_SERVERS]:
        lines.append(f"server {server} is {diagnosis.busy_frac[server]:.0%} busy, queue up to {queues[server]}")
    for event in run.decisions[-1:]:
        lines.append(f"at {format_seconds(max(0.0, event.t_s - run.runs[0].began_s))}: {event}")
    return lines


def as_text(view: View) -> str:
    """Render the whole view as plain text."""
    rows = view.rows(shutil.get_terminal_size().columns)
    return "\n".join([view.title, view.diagnosis, *view.lines, *(["", _HEAD, *rows] if rows else [])])


class Top(App[None]):
    """Shows a view in the terminal's own colors and refreshes it periodically."""

    CSS = """
    #run { max-height: 60%; margin-bottom: 1 }
    #head, #keys { text-style: reverse; height: 1 }
    #head, #keys, #rows { text-wrap: nowrap; text-overflow: clip }
    VerticalScroll { scrollbar-size-vertical: 1 }
    """
    BINDINGS: ClassVar[list[BindingType]] = [("q,escape,ctrl+c", "quit"), ("s", "sort")]
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, reader: RunReader, view: View) -> None:
        super().__init__(ansi_color=True)
        self.animation_level = "none"  # animation frames are slow over ssh
        self._reader = reader
        self._view = view
        self._orders = list(_ORDERS)

    def compose(self) -> ComposeResult:
        yield Static(id="run")
        yield Static(_HEAD, id="head", markup=False)
        yield VerticalScroll(Static(id="rows", markup=False))
        yield Static(id="keys", markup=False)

    def on_mount(self) -> None:
        self._draw()
        self.run_worker(self._follow())

    def on_resize(self) -> None:
        self.call_after_refresh(self._draw)

    def action_sort(self) -> None:
        self._orders.append(self._orders.pop(0))
        self._draw()

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            try:
                self._view = await asyncio.to_thread(read_view, self._reader)
            except DataError as error:  # for example, between two attempts of a job
                self._view = dataclasses.replace(self._view, title=str(error))
            self._draw()

    def _draw(self) -> None:
        view = self._view
        order = self._orders[0]
        is_full = len(view.workers) + 2 * len(view.lines) > self.size.height - 6
        lines = (Text(line, no_wrap=is_full, overflow="ellipsis") for line in view.lines)
        self.query_one("#run", Static).update(Group(Text(view.title), Text(view.diagnosis, "bold"), *lines))
        self.query_one("#rows", Static).update("\n".join(view.rows(self.size.width - 2, order)))
        keys = f"workers: {len(view.workers)}, by {order}    s sort    ↑ ↓ PgUp PgDn scroll    q quit"
        self.query_one("#keys", Static).update(keys)
