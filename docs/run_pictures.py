"""Draws an excerpt of the report and the screen of ``hpcps top`` as SVG, from the runs that record_runs.py stored."""

from __future__ import annotations

import asyncio
import html
import re
import tarfile
import tempfile
import textwrap
from pathlib import Path

from record_runs import RECORDING, RUNS

from hpcps.telemetry.reader import RunReader, read_run
from hpcps.telemetry.report import FIGURES, DiagnosedRun, compare, draw
from hpcps.telemetry.summary import diagnose
from hpcps.telemetry.top import Top, read_view

_SHOWN = ("Step time of each worker", "Local batch sizes")
_TERMINAL = (100, 18)
"""Columns and rows."""
_FIGURE_WIDTH_PX = 1008
_FIGURE_HEIGHT_PX = 288
_MARGIN_PX = 20


def picture_files() -> dict[Path, str]:
    """The text of each picture."""
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(RECORDING) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(scratch)
        return {
            RECORDING.with_name("report.svg"): _report(Path(scratch)),
            RECORDING.with_name("top.svg"): asyncio.run(_top(Path(scratch) / "equal")),
        }


def _report(folder: Path) -> str:
    """The report's headline and two of its figures. The page itself is HTML, which only a browser can draw."""
    events = {name: read_run(folder / name) for name in RUNS}
    runs = [DiagnosedRun(name=name, run=run, diagnosis=diagnose(run)) for name, run in events.items()]
    drawings = {drawing.title: drawing for drawing in FIGURES}
    blocks = _text(f"hpcps report: {' and '.join(RUNS)}", 16) + _text(compare(runs), 22, weight="bold")
    for title in _SHOWN:
        blocks.append(("", _MARGIN_PX))
        blocks += _text(title, 18, weight="bold") + _text(drawings[title].caption, 16)
        blocks.append((draw(drawings[title], runs), _FIGURE_HEIGHT_PX))
    parts = ['<rect width="100%" height="100%" fill="#fff" stroke="#b9cbda"/>']
    top_px = _MARGIN_PX
    for element, height_px in blocks:
        parts.append(f'<g transform="translate({_MARGIN_PX} {top_px})">{element}</g>')
        top_px += height_px
    box = f"0 0 {_FIGURE_WIDTH_PX + 2 * _MARGIN_PX} {top_px + _MARGIN_PX}"
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{box}">', *parts, "</svg>\n"])


def _text(text: str, size_px: int, *, weight: str = "normal") -> list[tuple[str, int]]:
    """An element and a height for each line."""
    style = f"font: {weight} {size_px}px sans-serif; fill: #16202a"
    lines = textwrap.wrap(text, int(_FIGURE_WIDTH_PX / (0.6 * size_px)))
    return [(f'<text y="{size_px}" style="{style}">{html.escape(line)}</text>', size_px * 3 // 2) for line in lines]


async def _top(folder: Path) -> str:
    reader = RunReader(folder)
    top = Top(reader, read_view(reader))
    async with top.run_test(size=_TERMINAL) as pilot:
        await pilot.pause()
        svg = top.export_screenshot(title=f"hpcps top {folder.name}", simplify=True)
    svg = re.sub(r"\s*@font-face \{.*?\}", "", svg, flags=re.DOTALL)  # these fonts would be fetched from a CDN
    return re.sub(r"terminal-\d+", "terminal", svg)
