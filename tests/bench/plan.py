"""How well ``hpcps plan`` forecasts the race: its courses, and five more clusters drawn from a seed. As root.

DDP, sync, hybrid and async mode run on each cluster. The forecast for all four comes from the events of the first sync
run: speeds, stalls, links and the model's size, but not its step times. A second forecast is from typed values: those
that define the course, and as the fixed time of a step the real work that torchrun shows on one host.

    figure              what it is
    plan_median_error   of the throughput, over all clusters and contestants
    plan_worst_error    the largest one
    plan_regret         speed to a loss that the recommended mode loses to the best one, on the worst cluster; each
                        mode's measured step counts with the steps that the forecast expects it to need

The model is fitted to the race's courses, so only the drawn clusters test it independently. The timed window of some
async runs precedes their steady state, which makes the largest errors. Typed values cannot describe the real work on
shared cores. Forecasts of local steps are not checked.

    python tests/bench/plan.py [--courses mixed,drawn-1] [--reuse] [--out FOLDER]
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
from pathlib import Path
from typing import Any

from race import read_result, run_once, some_of
from race_courses import ALL_COURSES, DRAWN, NUM_LAYERS, Course
from runs import ROOT, Figure

from hpcps.cli.plan import make_parser
from hpcps.forecast.advice import make_forecast
from hpcps.forecast.inputs import read_scenario

CONTESTANTS = {"ddp": "ddp", "sync": "lossless", "hybrid": "hybrid", "async": "async"}
"""The race's name of each."""
DRAWN_RUNS = 3


def measure(name: str, contestant: str, out: Path, *, reuse: bool) -> float:
    """The median of a contestant's runs. Only the drawn clusters, whose runs are short, have several."""
    course, found = ALL_COURSES[name], []
    contestant = "torchrun" if contestant == "ddp" and not course.worker_mbit else contestant
    for index in range(DRAWN_RUNS if name in DRAWN else 1):
        folder = out / f"{name}-{contestant}-{index}"
        is_there = reuse and len(list(folder.glob("worker-*.json"))) == len(course.speeds)
        found.append((read_result(course, folder) if is_there else run_once(name, contestant, folder)).step_s)
    return statistics.median(found)


def predict(course: Course, words: list[str]) -> dict[str, Any]:
    words = [*words, "--ddp-bucket=0.5MiB", *([f"--micro-batch={course.micro_batch}"] if course.micro_batch else [])]
    words += [f"--last-tensor={4 * course.width * course.table_rows}B"] if course.table_rows else []
    return make_forecast(read_scenario(make_parser().parse_args(words)))


def typed_words(course: Course, fixed_s: float) -> list[str]:
    model_bytes = 4 * course.width * (NUM_LAYERS * (course.width + 1) + course.table_rows)
    per_host = len(course.speeds) // (len(course.worker_mbit) or 1)
    words = [f"--speeds={':'.join(map(str, course.speeds))}", f"--sample-time={course.sample_s}s"]
    words += [f"--model-size={model_bytes}B", f"--global-batch={course.batch}", f"--workers-per-host={per_host}"]
    words += [] if course.micro_batch else [f"--fixed-time={fixed_s}s"]  # that device's time includes the real work
    for flag, rates in (("--links", course.worker_mbit), ("--server-links", course.server_mbit)):
        words += [f"{flag}={':'.join(f'{rate}Mb/s' for rate in rates)}"] if rates else []
    return [*words, f"--server-num={len(course.server_mbit) or 1}"]


def step_s(prediction: dict[str, Any], mode: str) -> float:
    return (prediction["ddp"] if mode == "ddp" else prediction["modes"][mode])["step_s"]


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare hpcps plan with the race.")
    parser.add_argument("--courses", type=some_of(ALL_COURSES), default="all")
    parser.add_argument("--reuse", action="store_true", help="take the runs that --out already has")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-race", help="folder of logs and events")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    out, errors, typed_errors, regrets = args.out.resolve(), [], [], []
    alone = ALL_COURSES["one-host"]
    fixed_s = measure("one-host", "ddp", out, reuse=args.reuse) - alone.sample_s * alone.batch / len(alone.speeds)
    print(f"{'ms: measured, forecast':<22}" + "".join(f"{mode:>18}" for mode in CONTESTANTS) + "  recommended")
    for name in args.courses:
        course = ALL_COURSES[name]
        found = {mode: measure(name, each, out, reuse=args.reuse) for mode, each in CONTESTANTS.items()}
        prediction = predict(course, [str(out / f"{name}-lossless-0" / "run")])
        typed = predict(course, typed_words(course, fixed_s))
        own = {mode: seconds / step_s(prediction, mode) - 1 for mode, seconds in found.items()}
        errors += map(abs, own.values())
        if not (course.stall_frac or course.num_far_hosts):  # those cannot be typed
            typed_errors += [abs(seconds / step_s(typed, mode) - 1) for mode, seconds in found.items()]
        to_loss = {mode: found[mode] * row["step_factor"] for mode, row in prediction["modes"].items()}
        regrets.append(1 - min(to_loss.values()) / to_loss[prediction["recommended"]])
        cells = "".join(
            f"{1e3 * found[mode]:7.0f}{1e3 * step_s(prediction, mode):5.0f}{own[mode]:+6.0%}" for mode in found
        )
        print(f"{name:<22}{cells}  {prediction['recommended']}, loses {regrets[-1]:.1%}", flush=True)
    if typed_errors:
        print(f"from typed values: median error {statistics.median(typed_errors):.1%}, worst {max(typed_errors):.1%}")
    figures = (
        Figure(name="plan_median_error", value=statistics.median(errors), bar=0.05, at_most=True),
        Figure(name="plan_worst_error", value=max(errors), bar=0.15, at_most=True),
        Figure(name="plan_regret", value=max(regrets), bar=0.05, at_most=True),
    )
    print("", *(figure.line() for figure in figures), sep="\n")


if __name__ == "__main__":
    main()
