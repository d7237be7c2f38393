"""Whether the throughput of stale gradients is learning: time to sync mode's validation loss on two courses. As root.

The Shakespeare transformer of converge_tasks.py, a fifth of the size of the model of race.py, is trained on its courses
``jitter`` and ``two-racks``. Steps, stalls and links are scaled together, so the proportions are those of the race. The
learning rate is constant after a ramp. The target of a seed is the lowest validation loss of sync mode in its steps;
hybrid and async mode get more steps to reach it. DDP has local batch sizes in proportion to the speeds from its first
step, and the times of hpcps include its warm-up.

    figure                  what it is
    stale_MODE_COURSE       DDP's time to the target over that of the mode, mean of the seeds; 0: a seed never got there

    python tests/bench/stale.py [--courses jitter] [--seeds N] [--out FOLDER]
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
from pathlib import Path

import torch
from converge import seconds_to
from converge_tasks import TEXT
from net import HERE, open_lab, run_hpcps, run_ranks
from race import HPCPS_FLAGS, LIMIT_S, shape_links, some_of, split_racks
from race_courses import COURSES
from runs import ROOT, Figure

MODES = ("lossless", "hybrid", "async")
LINK_FRAC = 0.5
"""Of the race's rates: a fifth of the bytes in two fifths of the time."""
ROUNDING = 1.001
"""DDP and sync mode make the same steps but for rounding."""


def run_course(name: str, out: Path, num_seeds: int, contestants: list[str]) -> None:
    out.mkdir(parents=True, exist_ok=True)
    course = COURSES[name]
    for contestant in contestants:
        print(f"bench: {name}, {contestant}", file=sys.stderr, flush=True)
        script, log = (
            [str(HERE / "stale_rank.py"), name, str(out), contestant, str(num_seeds)],
            out / f"{contestant}.log",
        )
        rates = course.worker_mbit if contestant == "ddp" else course.server_mbit + course.worker_mbit
        with open_lab():
            shape_links([round(LINK_FRAC * rate) for rate in rates])
            if course.num_far_hosts:
                split_racks(range(1, len(rates) + 1)[-course.num_far_hosts :], round(LINK_FRAC * course.uplink_mbit))
            if contestant == "ddp":
                run_ranks(
                    [(f"hpcps-{node + 1}", 1) for node in range(len(rates))], ["python", *script], log, limit_s=LIMIT_S
                )
            else:
                layout = {"num_workers": len(course.speeds), "num_servers": len(course.server_mbit)}
                run_hpcps(HPCPS_FLAGS[contestant].split(), script, log, limit_s=LIMIT_S, **layout)


def judge(name: str, out: Path, num_seeds: int) -> tuple[list[str], list[Figure]]:
    curves = {path.stem: torch.load(path, weights_only=True)["curve"] for path in out.glob("*.pt")}
    targets = [ROUNDING * min(loss for _, loss in curves[f"lossless-{seed}"]) for seed in range(num_seeds)]
    rows, means_s = [], {}
    for contestant in ("ddp", *MODES):
        times_s = [seconds_to(curves[f"{contestant}-{seed}"], target) for seed, target in enumerate(targets)]
        means_s[contestant] = float("inf") if None in times_s else statistics.fmean(times_s)
        each = " ".join("never" if time_s is None else f"{time_s:.1f}" for time_s in times_s)
        rows.append(f"{name:<11}{contestant:<11}{means_s[contestant]:>14.1f}  {each}")
    return rows, [Figure(name=f"stale_{mode}_{name}", value=means_s["ddp"] / means_s[mode], bar=1.0) for mode in MODES]


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Time to sync mode's validation loss with stale gradients, beside DDP."
    )
    parser.add_argument("--courses", type=some_of(("jitter", "two-racks")), default="all")
    parser.add_argument(
        "--again", type=some_of(("ddp", *MODES)), default="all", help="the others keep their last results"
    )
    parser.add_argument("--seeds", type=int, default=3, help="runs of each contestant")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-stale", help="folder of logs and results")
    args = parser.parse_args()
    if not TEXT.exists():
        sys.exit(f"bench: cannot train: there is no {TEXT}; set HPCPS_DATA")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    table, figures = [f"{'course':<11}{'contestant':<11}{'s to the loss':>14}  s of each seed"], []
    for name in args.courses:
        run_course(name, args.out.resolve() / name, args.seeds, args.again)
        rows, found = judge(name, args.out.resolve() / name, args.seeds)
        table += rows
        figures += found
    print("\n".join([*table, "", *(figure.line() for figure in figures)]))


if __name__ == "__main__":
    main()
