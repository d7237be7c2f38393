"""What a native script costs a worker beside plain torch and DDP, where the model computes next to nothing.

Each run is a fresh job with default settings and one thread per process. Both sides draw shuffled batches from a
loader. CPU time is that of all threads of a worker, and leaves out the first quarter of the steps; the server's is not
counted. The case ``job`` counts all processes from their start. A figure is the median over alternating pairs.
"""

from __future__ import annotations

import argparse
import operator
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from runs import DDP_LAUNCHERS, Figure, read_results, run_program
from storing import Store, add_store_option

SCRIPT = Path(__file__).with_name("overhead_rank.py")


class Case(NamedTuple):
    """Two runs, each as a launcher and the script's arguments, and how their values of ``key`` make the figure."""

    ours: tuple[str, str]
    baseline: tuple[str, str]
    key: str
    bar: float
    compare: Callable[[float, float], float] = operator.truediv


ALONE = ""
ONE_WORKER = "-m hpcps launch --worker-num=1 --server-num=1 --log-dir={out}"
TWO_WORKERS = "-m hpcps launch --worker-num=2 --server-num=1 --log-dir={out}"
TORCHRUN = f"-m {DDP_LAUNCHERS['torchrun']}"
CASES = {
    "tiny-alone": Case((ALONE, "hpcps tiny 2000"), (ALONE, "plain tiny 2000"), "cpu_s", 1.5),
    "tiny": Case((TWO_WORKERS, "hpcps tiny 1000"), (TORCHRUN, "ddp tiny 1000"), "cpu_s", 1.3),
    "job": Case((TWO_WORKERS, "hpcps tiny 300"), (TORCHRUN, "ddp tiny 300"), "job_cpu_s", 1.3),
    "tensors": Case((TWO_WORKERS, "hpcps tensors 12"), (TORCHRUN, "ddp tensors 12"), "cpu_s", 1.1),
    "memory": Case((TWO_WORKERS, "hpcps large 4"), (TORCHRUN, "ddp large 4"), "peak_bytes", 1.0),
    "megabytes-per-table": Case(
        (ONE_WORKER, "hpcps 201-tables 8"),
        (ONE_WORKER, "hpcps 1-table 8"),
        "server_bytes",
        0.2,
        lambda many, one: (many - one) / 200e6,
    ),
}


def children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def measure(launcher: str, arguments: str, key: str) -> float:
    """The mean over the workers."""
    before_s = children_cpu_s()
    with tempfile.TemporaryDirectory() as out:
        words = [sys.executable, *launcher.format(out=f"{out}/run").split(), str(SCRIPT), *arguments.split()]
        text = run_program(words, name=arguments, limit_s=600, log=Path(out, "output"))
    job = {"job_cpu_s": children_cpu_s() - before_s}
    return statistics.fmean((each | job)[key] for each in read_results(text))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--pairs", type=int, default=3)
    add_store_option(parser)
    args = parser.parse_args()
    store = Store("overhead", is_on=args.store)
    figures = []
    for name in args.cases:
        case = CASES[name]
        pairs = []
        for number in range(args.pairs):
            sides = ["ours", "baseline"][:: -1 if number % 2 else 1]
            pairs.append({side: measure(*getattr(case, side), case.key) for side in sides})
            print(name, case.key, *(f"{side} {value:.4g}" for side, value in sorted(pairs[-1].items())), flush=True)
        values = [case.compare(each["ours"], each["baseline"]) for each in pairs]
        runs = [{"hpcps": {"figure": value, **each}} for value, each in zip(values, pairs, strict=True)]
        store.add(name, enumerate(runs))
        figures.append(Figure(name=name, value=statistics.median(values), bar=case.bar, at_most=True))
    print(*(each.line() for each in figures), sep="\n")


if __name__ == "__main__":
    main()
