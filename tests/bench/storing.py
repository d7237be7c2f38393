"""``--store``: how a benchmark writes its runs to results/NAME.json. results/README.md has the rules."""

from __future__ import annotations

import argparse
import math
import os
import platform
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Mapping
from datetime import datetime, timezone
from importlib.metadata import version
from pathlib import Path

import msgspec
from runs import ROOT

sys.path.append(str(ROOT / "docs"))

from stored_runs import MIN_ROUNDS, RESULTS, Case, Origin, Run, merge_case

Round = Mapping[str, Mapping[str, float]]
"""By contestant, the values of its run."""


def add_store_option(parser: argparse._ActionsContainer) -> None:
    text = f"write the runs to tests/bench/results; the performance page shows cases with {MIN_ROUNDS} or more"
    parser.add_argument("--store", action="store_true", help=text)


def current_commit() -> str:
    """With ``+changes`` if the measured code differs from it."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=ROOT, text=True, stderr=subprocess.DEVNULL).strip()

    try:
        changes = git("status", "--porcelain", "hpcps", "ext", "tests/bench/*.py")
        return git("rev-parse", "--short=8", "HEAD") + ("+changes" if changes else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def current_machine() -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cpu = model[1] if model else platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores of {cpu}, torch {version('torch')}"


class Store:
    """The file of a benchmark, by its name in dispatch.py. Make it before the first run: it notes the commit."""

    def __init__(self, benchmark: str, *, is_on: bool) -> None:
        self._path = RESULTS / f"{benchmark}.json" if is_on else None
        self.origin = {
            "command": f"make bench ONLY={benchmark} ARGS={shlex.quote(shlex.join(sys.argv[1:]))}",
            "commit": current_commit(),
            "machine": current_machine(),
            "date": datetime.now(timezone.utc).isoformat(timespec="milliseconds"),
        }

    def add(
        self,
        case: str,
        rounds: Iterable[tuple[int, Round]],
        *,
        setup: Mapping[str, object] | None = None,
        by_seed: bool = False,
        origin: Mapping[str, str] | None = None,
    ) -> None:
        """Merge runs into a case, if storing is on.

        Args:
            case: its name.
            rounds: each with its number.
            setup: what describes the case; runs that were stored with another are dropped.
            by_seed: the numbers are seeds, so that several invocations complete each other.
            origin: that of an earlier invocation which made the runs.
        """
        if self._path is None:
            return
        source = Origin(**(origin or self.origin))
        runs = [
            Run(contestant=name, round=number, values=_finite(values), origin=source, by_seed=by_seed)
            for number, each in rounds
            for name, values in each.items()
        ]
        as_read = msgspec.json.decode(msgspec.json.encode(setup or {}))  # tuples become lists
        merge_case(self._path, case, Case(setup=as_read, runs=runs))


def _finite(values: Mapping[str, float]) -> dict[str, float]:
    """JSON has no NaN, which is the loss of a diverged run. Such a value is left out, and with it its table cell."""
    return {key: float(value) for key, value in values.items() if math.isfinite(value)}
