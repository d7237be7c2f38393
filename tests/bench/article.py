"""Six workers in groups of three with two servers, and the cost of the exchange, beside torch DDP (gloo). As root.

    part        runs                                  figures
    article     race.py's cluster of that name        throughput over plain DDP's: in groups of three; in sync mode with
                                                      int8; with the servers' optimizer, lossless and with int8
    fast-net    race.py's cluster of that name        throughput over tuned DDP's
    eight       net.py's eight workers at 1 Gb/s      step over DDP's
    cpu         exchange_cpu.py's two workers         CPU time of the lossless exchange over gloo's

Every run times 60 steps after its warm-up. A figure is the median of the ratios within a turn, and the order of the
contestants alternates. A *limit* is the ratio if both sides took only their emulated compute and their bytes at the
links' nominal rates. A figure can pass it where DDP stays further from that than hpcps does.

    python tests/bench/article.py [--parts article,cpu] [--runs N] [--store]
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import exchange_cpu
from net import open_lab, step_seconds
from race import run_once, some_of
from race_courses import COURSES, NUM_LAYERS
from runs import ROOT, Figure
from storing import Store, add_store_option

NUM_NET_STEPS = 65
PARTS = {
    "article": ("ddp", "groups", "int8", "servers", "servers-int8"),
    "fast-net": ("ddp-tuned", "lossless"),
    "eight": ("ddp", "whole"),
    "cpu": ("alone", "gloo", "lossless"),
}


def sum_models(num_workers: int, num_servers: int = 0) -> float:
    """The bytes on the busiest link of a sum, in model sizes: of two hops, or without servers also of a ring."""
    return 2 * num_workers * (num_workers - 1) / (num_workers**2 + num_servers * (num_workers - 2))


def ideal_step_s(name: str, summed: float, *, is_balanced: bool = True, pulled: float = 0.0) -> float:
    """A step whose sum overlaps with backward, and whose pull with forward, but for one layer; sizes are in models."""
    course = COURSES[name]
    speed = sum(course.speeds) if is_balanced else len(course.speeds) * min(course.speeds)
    forward_s = course.batch * course.sample_s / speed / 3
    model_s = 32 * NUM_LAYERS * course.width * (course.width + 1) / (1e6 * min(course.worker_mbit))
    phases = (forward_s, pulled * model_s), (2 * forward_s, summed * model_s)
    return sum(max(phase) + min(phase) / NUM_LAYERS for phase in phases)


class Row(NamedTuple):
    """A figure: the time of ``first`` over that of ``second``."""

    part: str
    first: str
    second: str
    bar: float
    limit: float
    at_most: bool = False


DDP_S = ideal_step_s("article", sum_models(6), is_balanced=False)
ROWS = {
    "groups": Row(
        "article",
        "ddp",
        "groups",
        1.65,
        DDP_S / ideal_step_s("article", sum_models(3, 1) / 4),
    ),
    "servers": Row(
        "article",
        "ddp",
        "servers",
        0.84,
        DDP_S / ideal_step_s("article", sum_models(6, 2), pulled=1),
    ),
    "int8": Row("article", "ddp", "int8", 1.65, DDP_S / ideal_step_s("article", sum_models(6, 2) / 4)),
    "servers_int8": Row(
        "article", "ddp", "servers-int8", 1.3, DDP_S / ideal_step_s("article", sum_models(6, 2) / 4, pulled=1 / 4)
    ),
    "fast_net": Row(
        "fast-net",
        "ddp-tuned",
        "lossless",
        0.98,
        ideal_step_s("fast-net", sum_models(4)) / ideal_step_s("fast-net", sum_models(4, 1)),
    ),
    "eight": Row(
        "eight",
        "whole",
        "ddp",
        1.0,
        sum_models(8, 1) / sum_models(8),
        at_most=True,
    ),
    "cpu": Row(
        "cpu",
        "lossless",
        "gloo",
        1.0,
        sum_models(2, 1) / sum_models(2),
        at_most=True,
    ),
}


def measure(part: str, contestant: str, out: Path) -> float:
    """The seconds of a step; in the part ``cpu``, its CPU seconds."""
    if part in COURSES:
        return run_once(f"{part}-long", contestant, out).step_s
    with open_lab():
        if part == "cpu":
            return exchange_cpu.measure(contestant)["cpu_s"]
        return step_seconds(contestant, out.with_suffix(".log"), num_workers=8, num_steps=NUM_NET_STEPS)


def ratio(row: Row, turn: Mapping[str, float]) -> float:
    """The steps without any exchange are subtracted where they have run."""
    alone_s = turn.get("alone", 0.0)
    return (turn[row.first] - alone_s) / (turn[row.second] - alone_s)


def stored_values(turn: Mapping[str, float]) -> dict[str, dict[str, float]]:
    if "alone" in turn:
        return {name: {"cpu_s": cpu_s, "exchange_s": cpu_s - turn["alone"]} for name, cpu_s in turn.items()}
    return {name: {"step_s": step_s} for name, step_s in turn.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure groups, the servers' optimizer and the exchange beside DDP.")
    parser.add_argument("--parts", type=some_of(PARTS), default="all", help=f"all, or of {','.join(PARTS)}")
    parser.add_argument("--runs", type=int, default=3, help="of each contestant")
    add_store_option(parser)
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-article", help="folder of logs and events")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    store = Store("article", is_on=args.store)
    found = {}
    for part in args.parts:
        turns: list[dict[str, float]] = []
        for number in range(args.runs):
            turns.append({})
            for name in PARTS[part][:: -1 if number % 2 else 1]:
                turns[-1][name] = measure(part, name, args.out.resolve() / f"{part}-{name}-{number}")
                print(f"{part:9} {name:12} {1e3 * turns[-1][name]:5.0f} ms", flush=True)
            found |= {name: [ratio(row, turn) for turn in turns] for name, row in ROWS.items() if row.part == part}
            store.add(part, [(number, stored_values(turns[-1]))])
    for name in found:
        print(f"limit article_{name} {ROWS[name].limit:.2f}")
    for name, each in found.items():
        value = statistics.median(each)
        print(Figure(name=f"article_{name}", value=value, bar=ROWS[name].bar, at_most=ROWS[name].at_most).line())


if __name__ == "__main__":
    main()
