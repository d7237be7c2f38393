"""A DLRM with 26 tables (recommender_rank.py): hpcps beside TorchRec and DDP. The lab's part needs root.

    part       cluster                                            figures
    width-16   one host, two workers, real computation;           step and whole run over TorchRec's; the same, and the
    width-64   20 M rows of width 16, or 5 M of width 64          memory, with every row stored; ten times the rows
    mixed      race_courses.py's cluster of this name, with       throughput of a whole run over TorchRec's and DDP's
               emulated speeds 3:2:1:1 of the dense layers

A whole run is 75 steps from the first batch, without the start of the processes. "Step" is the mean of the last 50.
hpcps has one server besides its workers, on the same cores. Contestants take turns, and a figure is the median of the
ratios within a turn.

Memory is that of all processes at the end. On mixed, an equal batch takes the slowest worker's dense layers 420 ms, and
the work on tables is added. DDP has all tables on every rank, with sparse gradients; a hook runs its all-reduces one at
a time, because concurrent ones crash gloo.

    python tests/bench/recommender.py [--parts width-16,mixed] [--contestants hpcps,torchrec] [--runs N] [--store]
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path

from net import HERE, open_lab, run_hpcps, run_ranks, shape_links
from race_courses import COURSES
from runs import DDP_LAUNCHERS, ROOT, Figure, run_program
from storing import Store, add_store_option

LIMIT_S = 600.0
WARMUP_STEPS = 25
MALLOC_SETTINGS = (f"MALLOC_MMAP_THRESHOLD_={32 << 20}", f"MALLOC_TRIM_THRESHOLD_={256 << 20}")
"""What hpcps sets for a worker with tables; the contestant torchrec-malloc gets the same."""
SIZES = {"width-16": (20_000_000, 16), "width-64": (5_000_000, 64)}
PARTS = {
    "width-16": ("hpcps-stored", "torchrec", "hpcps", "hpcps-10x", "torchrec-malloc"),
    "width-64": ("hpcps-stored", "torchrec", "hpcps", "torchrec-malloc"),
    "mixed": ("torchrec", "hpcps", "ddp"),
}
MAX_RUNS = {"ddp": 3, "torchrec-malloc": 3}
"""Of the contestants that only stand beside the main comparison: the fewest that the performance page shows."""
HOST_FIGURES = {
    "step": ("step_s", "hpcps", "torchrec", 1.0),
    "run": ("run_s", "hpcps", "torchrec", 1.0),
    "no_prefetch_step": ("step_s", "hpcps-no-prefetch", "torchrec", 1.0),
    "same_malloc_step": ("step_s", "hpcps", "torchrec-malloc", 1.0),
    "stored_step": ("step_s", "hpcps-stored", "torchrec", 1.15),
    "stored_memory": ("job_bytes", "hpcps-stored", "torchrec", 1.0),
    "10x_rows_step": ("step_s", "hpcps-10x", "hpcps", 1.2),
    "10x_rows_worker_memory": ("worker_bytes", "hpcps-10x", "hpcps", 1.05),
}
"""By name: what is measured, of whom over whom, and the bar."""
LAB_FIGURES = {"throughput": ("run_s", "torchrec", "hpcps", 1.5), "throughput_ddp": ("run_s", "ddp", "hpcps", 1.65)}

Runs = dict[str, list[dict[str, float]]]


def run_on_this_host(part: str, contestant: str, out: Path, flags: list[str]) -> None:
    side, _, variant = contestant.partition("-")
    num_rows, dim = SIZES[part]
    arguments = [
        f"--table-rows={num_rows * (10 if variant == '10x' else 1)}",
        f"--dim={dim}",
        f"--parent={os.getpid()}",
    ]
    arguments += [f"--{variant}"] if variant in ("stored", "no-prefetch") else []
    ours = ["hpcps", "launch", "--server-num=1", "--worker-num=2", f"--log-dir={out / 'run'}", *flags]
    launcher = ours if side == "hpcps" else DDP_LAUNCHERS["torchrun"].split()
    command = [sys.executable, "-m", *launcher, str(HERE / "recommender_rank.py"), side, str(out), *arguments]
    run_program(
        ["env", *MALLOC_SETTINGS * (variant == "malloc"), *command],
        name=contestant,
        limit_s=LIMIT_S,
        log=out / "run.log",
    )


def run_in_lab(part: str, contestant: str, out: Path, flags: list[str]) -> None:
    course = COURSES[part]
    script = [str(HERE / "recommender_rank.py"), contestant, str(out), "--lab"]
    with open_lab():
        if contestant == "hpcps":
            shape_links(course.server_mbit + course.worker_mbit)
            layout = {"num_workers": len(course.speeds), "per_node": 1, "num_servers": len(course.server_mbit)}
            run_hpcps(["--heterogeneous", "on", *flags], script, out / "run.log", limit_s=LIMIT_S, **layout)
        else:
            shape_links(course.worker_mbit)
            hosts = [(f"hpcps-{node + 1}", 1) for node in range(len(course.speeds))]
            run_ranks(hosts, ["python", *script], out / "run.log", limit_s=LIMIT_S)


def measure(part: str, contestant: str, out: Path, flags: list[str]) -> dict[str, float]:
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    (run_on_this_host if part in SIZES else run_in_lab)(part, contestant, out, flags)
    workers = [json.loads(path.read_text()) for path in sorted(out.glob("worker-*.json"))]
    ends_s = [max(each) for each in zip(*(worker["ends_s"] for worker in workers), strict=True)]
    losses, sizes = ([each for worker in workers for each in worker[key][-20:]] for key in ("losses", "sizes"))
    return {
        "step_s": round((ends_s[-1] - ends_s[WARMUP_STEPS - 1]) / (len(ends_s) - WARMUP_STEPS), 5),
        "run_s": round(ends_s[-1] - min(worker["began_s"] for worker in workers), 3),
        "job_bytes": workers[0]["job_bytes"],
        "worker_bytes": max(worker["worker_bytes"] for worker in workers),
        "loss": round(sum(loss * size for loss, size in zip(losses, sizes, strict=True)) / sum(sizes), 4),
    }


def figures_of(part: str, runs: Runs) -> Iterator[Figure]:
    for name, (key, first, second, bar) in (HOST_FIGURES if part in SIZES else LAB_FIGURES).items():
        pairs = zip(runs.get(first, ()), runs.get(second, ()), strict=False)
        if ratios := [one[key] / other[key] for one, other in pairs]:
            print(f"{part} {name}: {min(ratios):.2f} to {max(ratios):.2f} in {len(ratios)} pairs")
            value = statistics.median(ratios)
            yield Figure(name=f"recommender_{name}_{part}", value=value, bar=bar, at_most=part in SIZES)


def run_part(part: str, contestants: list[str], args: argparse.Namespace) -> Runs:
    runs: Runs = {name: [] for name in contestants}
    for turn in range(args.runs):
        for name in contestants[:: -1 if turn % 2 else 1]:
            if turn >= MAX_RUNS.get(name, args.runs):
                continue
            found = measure(part, name, args.out.resolve() / part / name, args.flags.split())
            runs[name].append(found)
            print(
                f"{part:9} {name:18} step {1e3 * found['step_s']:6.1f} ms, run {found['run_s']:5.1f} s,"
                f" worker {found['worker_bytes'] / 1e9:.2f} GB, loss {found['loss']:.3f}"
                + (f", job {found['job_bytes'] / 1e9:.2f} GB" if found["job_bytes"] else ""),
                flush=True,
            )
    return runs


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a DLRM with hpcps, TorchRec and DDP.")
    parser.add_argument("--parts", default=",".join(PARTS), help="default: %(default)s")
    parser.add_argument("--contestants", help="default: those of each part's figures")
    parser.add_argument("--runs", type=int, default=5, help="of each contestant")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--flags", default="", help="further flags of hpcps, for experiments")
    add_store_option(choice)
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-recommender", help="folder of the logs")
    args = parser.parse_args()
    if unknown := set(args.parts.split(",")) - PARTS.keys():
        parser.error(f"unknown parts {sorted(unknown)}; choose from {', '.join(PARTS)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the lab is taken down
    store = Store("recommender", is_on=args.store)
    figures = []
    for part in args.parts.split(","):
        if part not in SIZES and os.geteuid():
            print(f"left out: {part}: the network lab needs root")
            continue
        runs = run_part(part, args.contestants.split(",") if args.contestants else list(PARTS[part]), args)
        figures += figures_of(part, runs)
        store.add(part, [(turn, {name: run}) for name in runs for turn, run in enumerate(runs[name])])
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
