"""Unchanged DDP scripts with real computation on two really unequal devices (real_device.py). All steps are timed.

A pair is one run under hpcps --ddp and one of the baseline; the order alternates. A figure is the median over the pairs
of hpcps' time over the baseline's. The baseline is torchrun, on unequal devices with local batch sizes that were tuned
before the clock started. It needs two idle x86 cores, and MNIST's test set in HPCPS_DATA/images.

    figure                  what it is
    real_CASE_all           all steps, the first ones and the warm-up included
    real_CASE_last_third    the last third of the steps

    python tests/bench/real.py [--cases convnet short] [--pairs 5]
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from runs import DATA, DDP_LAUNCHERS, ROOT, Figure, run_program

CONTESTANTS = {"hpcps": ("hpcps", ""), "torchrun": ("torchrun", ""), "tuned": ("torchrun", "TUNED=1")}
"""The launcher of each, and its environment variables."""
WINDOWS = {"all": 1, "last_third": 3}
"""A window is the last of so many equal parts of the steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A script with its environment variables, a data file that it needs, a baseline, and the bars by window."""

    variables: str
    baseline: str
    bars: Mapping[str, float]
    script: str = "real_convnet.py"
    data: str = "images/t10k-images-idx3-ubyte.gz"


CASES = {
    "convnet": Case(variables="WIDTH=64 BATCH=32 STEPS=100", baseline="tuned", bars={"last_third": 1.05, "all": 1.15}),
    "short": Case(variables="WIDTH=32 BATCH=16 STEPS=400", baseline="tuned", bars={"last_third": 1.10, "all": 1.15}),
    "convnet-equal": Case(
        variables="WIDTH=64 BATCH=32 STEPS=200 DEVICES=equal", baseline="torchrun", bars={"all": 1.03}
    ),
    "short-equal": Case(variables="WIDTH=32 BATCH=16 STEPS=600 DEVICES=equal", baseline="torchrun", bars={"all": 1.03}),
}


def mean_step_s(steps_s: Sequence[float], window: str) -> float:
    return statistics.fmean(steps_s[-(len(steps_s) // WINDOWS[window]) :])


def run(name: str, contestant: str, *, pair: int) -> list[float]:
    """Returns the time of every step."""
    case = CASES[name]
    launcher, own_variables = CONTESTANTS[contestant]
    out = ROOT / "out" / "bench-real" / f"{name}-{contestant}-{pair}"
    shutil.rmtree(out, ignore_errors=True)
    variables = f"OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo {case.variables} {own_variables}".split()
    words = ["env", *variables, f"HPCPS_DATA={DATA.resolve()}", f"RESULT={out / 'result.json'}", sys.executable, "-m"]
    words += [word.format(out=out) for word in DDP_LAUNCHERS[launcher].split()]
    run_program([*words, str(Path(__file__).with_name(case.script))], name=out.name, limit_s=400, log=out / "run.log")
    result = json.loads((out / "result.json").read_text())
    times = ", ".join(f"{window} {1000 * mean_step_s(result['steps_s'], window):6.1f}" for window in WINDOWS)
    print(f"{name:<14}{contestant:<9} ms per step: {times}; last local batch {result['sizes'][-1]}", flush=True)
    return result["steps_s"]


def measure(name: str, num_pairs: int) -> list[Figure]:
    case = CASES[name]
    ratios: dict[str, list[float]] = {window: [] for window in case.bars}
    for pair in range(num_pairs):
        order = ("hpcps", case.baseline) if pair % 2 else (case.baseline, "hpcps")
        steps_s = {contestant: run(name, contestant, pair=pair) for contestant in order}
        for window, own in ratios.items():
            own.append(mean_step_s(steps_s["hpcps"], window) / mean_step_s(steps_s[case.baseline], window))
    prefix = f"real_{name.replace('-', '_')}"
    return [
        Figure(name=f"{prefix}_{window}", value=statistics.median(ratios[window]), bar=bar, at_most=True)
        for window, bar in case.bars.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Time unchanged DDP scripts under hpcps --ddp and under torchrun.")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--pairs", type=int, default=5, help="pairs of runs per case")
    args = parser.parse_args()
    if args.pairs < 1:
        parser.error(f"got --pairs {args.pairs}, need at least 1")
    if len(os.sched_getaffinity(0)) < 2:
        sys.exit("bench: cannot give each worker a core: got 1, need 2")
    for path in (DATA / CASES[name].data for name in args.cases):
        if not path.exists():
            sys.exit(f"bench: cannot train: there is no {path}; set HPCPS_DATA")
    figures = [figure for name in args.cases for figure in measure(name, args.pairs)]
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
