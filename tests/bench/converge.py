"""What is learned over a network, and how soon: hpcps beside one process, torch DDP and its hooks. As root.

The tasks of converge_tasks.py are trained by four workers of emulated speeds 3:2:1:1, each on a node of the lab of
tests/net/netns.sh; hpcps has a server too. For a seed, all contestants have the same first weights and global batches.

    figure                      what it is
    converge_lossless_TASK_ppm  distance of the final weights from those of one process, over the distance that these
                                moved in training; parts per million
    converge_int8_TASK          final validation loss with int8 over that of one process; the worst of the seeds
    converge_speed_TASK         DDP's time to the loss over that of lossless sync mode

The table has the time until the validation loss is within 1 % of the final one of one process, for the first seed. It
counts from the first step, so it includes the steps in which hpcps measures speeds. The text is not part of the project
(HPCPS_DATA); without it that task is skipped.

    python tests/bench/converge.py [--tasks flights] [--seeds N] [--steps N] [--tuned] [--runs N] [--store]
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from converge_tasks import SPEEDS, TASKS, TEXT
from net import HERE, open_lab, run_hpcps, run_ranks, shape_links
from race import HPCPS_FLAGS, LIMIT_S, some_of
from runs import ROOT, Figure, run_program
from storing import Round, Store, add_store_option

DDP = ("ddp", "ddp-fp16", "ddp-powersgd")
CONTESTANTS = (*DDP, "lossless", "int8")
LOSS_BAR = 1.01
SPEED_BAR = 1.2
ROUNDING_BAR_PPM = 100.0
"""On the flights, rounding alone can exceed this: plain torch gives 0.3 to 200, depending on how it splits the batches.
The fp16 hook gives 85,000."""


def run_task(name: str, out: Path, args: argparse.Namespace) -> None:
    """Train it by all contestants; they leave their results in a folder."""
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    task = TASKS[name]

    def script(*contestants: str, seeds: int = 1) -> list[str]:
        print(f"bench: {name}, {', '.join(contestants)}", file=sys.stderr, flush=True)
        options = [f"--seeds={seeds}", f"--steps={args.steps or task.num_steps}", *["--tuned"] * args.tuned]
        return [str(HERE / "converge_rank.py"), name, str(out), *contestants, *options]

    alone = [sys.executable, *script("alone", seeds=args.seeds)]
    run_program(alone, name="alone", limit_s=LIMIT_S, log=out / "alone.log")
    with open_lab():
        shape_links([task.link_mbit] * (1 + len(SPEEDS)))
        for contestant, seeds in (("lossless", 1), ("int8", args.seeds)):
            if contestant not in args.contestants:
                continue
            flags, log = HPCPS_FLAGS[contestant].split(), out / f"{contestant}.log"
            run_hpcps(flags, script(contestant, seeds=seeds), log, num_workers=len(SPEEDS), limit_s=LIMIT_S)
        hosts = [(f"hpcps-{node + 1}", 1) for node in range(len(SPEEDS))]
        if baselines := [each for each in DDP if each in args.contestants]:
            run_ranks(hosts, ["python", *script(*baselines)], out / "ddp.log", limit_s=LIMIT_S)


def seconds_to(curve: Sequence[tuple[float, float]], target: float) -> float | None:
    """When a curve of (seconds, loss) first falls to a loss, interpolated; None: never."""
    for (before_s, before), (after_s, after) in itertools.pairwise(curve):
        if before <= target:
            return before_s
        if after <= target:
            return before_s + (after_s - before_s) * (before - target) / (before - after)
    return None


def stored_values(out: Path) -> Round:
    """Of the first seed. A run that never reaches the loss counts with its whole time."""
    curves = {path.stem[:-2]: torch.load(path, weights_only=True)["curve"] for path in sorted(out.glob("*-0.pt"))}
    target = LOSS_BAR * curves.pop("alone")[-1][1]
    found = {}
    for name, curve in curves.items():
        run_s, loss = curve[-1]
        reached_s = seconds_to(curve, target)
        seconds = run_s if reached_s is None else reached_s
        found[name] = {"seconds": seconds, "is_reached": reached_s is not None, "run_s": run_s, "loss": loss}
    return found


def judge(name: str, out: Path, num_seeds: int) -> tuple[list[str], list[Figure]]:
    """The rows of the table, and the figures."""
    runs = {path.stem: torch.load(path, weights_only=True) for path in out.glob("*.pt")}
    losses = {run: each["curve"][-1][1] for run, each in runs.items()}
    rows = [f"{name:<13}{'one process':<14}{losses['alone-0']:>11.5f}"]
    for contestant in (each for each in CONTESTANTS if f"{each}-0" in runs):
        curve = runs[f"{contestant}-0"]["curve"]
        reached_s = seconds_to(curve, LOSS_BAR * losses["alone-0"])
        reached = "never" if reached_s is None else f"{reached_s:.1f}"
        rows.append(f"{name:<13}{contestant:<14}{curve[-1][1]:>11.5f}{reached:>15}{curve[-1][0]:>14.1f}")
    figures = []
    if "lossless-0" in runs:
        alone = runs["alone-0"]
        apart = torch.dist(runs["lossless-0"]["final"], alone["final"]) / torch.dist(alone["final"], alone["first"])
        figure = f"converge_lossless_{name}_ppm"
        figures.append(Figure(name=figure, value=1e6 * float(apart), bar=ROUNDING_BAR_PPM, at_most=True))
    if "int8-0" in runs:
        worst = torch.tensor([losses[f"int8-{seed}"] / losses[f"alone-{seed}"] for seed in range(num_seeds)]).max()
        figures.append(Figure(name=f"converge_int8_{name}", value=float(worst), bar=LOSS_BAR, at_most=True))
    if (found := stored_values(out)).keys() >= {"ddp", "lossless"}:
        speed = found["ddp"]["seconds"] / found["lossless"]["seconds"] * found["lossless"]["is_reached"]
        figures.append(Figure(name=f"converge_speed_{name}", value=speed, bar=SPEED_BAR))
    return rows, figures


def main() -> None:
    parser = argparse.ArgumentParser(description="Train on real data over a network of namespaces, beside torch DDP.")
    parser.add_argument("--tasks", type=some_of(TASKS), default="all", help=f"all, or of {','.join(TASKS)}")
    parser.add_argument("--contestants", type=some_of(CONTESTANTS), default="all", help=f"of {','.join(CONTESTANTS)}")
    parser.add_argument("--seeds", type=int, default=3, help="runs with int8, and of one process")
    parser.add_argument("--steps", type=int, default=0, help="of a run; 0: the task's own")
    parser.add_argument("--tuned", action="store_true", help="give DDP local batch sizes in proportion to the speeds")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-converge", help="folder of logs and results")
    parser.add_argument("--runs", type=int, default=1, help="repetitions of each task")
    add_store_option(parser)
    args = parser.parse_args()
    if args.store and (args.steps or args.tuned):
        parser.error("cannot store runs with --steps or --tuned: the performance page describes the defaults")
    store = Store("converge", is_on=args.store)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    table = [f"{'task':<13}{'contestant':<14}{'final loss':>11}{'s to the loss':>15}{'s of the run':>14}"]
    figures: list[Figure] = []
    for name, number in itertools.product(args.tasks, range(args.runs)):
        if name == "shakespeare" and not TEXT.exists():
            print(f"bench: {name} is skipped: there is no {TEXT}; set HPCPS_DATA", file=sys.stderr)
            continue
        run_task(name, args.out.resolve() / name, args)
        store.add(name, [(number, stored_values(args.out.resolve() / name))])
        rows, found = judge(name, args.out.resolve() / name, args.seeds)
        table += rows
        figures += found
    print("\n".join([*table, "", *(figure.line() for figure in figures)]))


if __name__ == "__main__":
    main()
