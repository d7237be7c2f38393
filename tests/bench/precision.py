"""Workers that compute in bfloat16, float16 with a scaled loss and float32: do they learn what float32 alone does?

One server and three workers in sync mode train on flights and digits; the CPU emulates devices of those kinds.
A figure is the mean over seeds of the loss of quality against float32 on all three.

    python tests/bench/precision.py [--out FOLDER] [--seeds N] [flights] [digits]
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path

from quality import TASKS, run_one
from runs import ROOT, Figure


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare what workers of unlike precision learn with float32.")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "precision", help="folder of logs and events")
    parser.add_argument("--seeds", type=int, default=0, help="seeds that a mean is taken over; 0: 3 and 10")
    parser.add_argument("tasks", nargs="*", help="flights, digits; none: both")
    args = parser.parse_args()
    for task in TASKS:
        if args.tasks and task.name not in args.tasks:
            continue
        losses = []
        for seed in range(args.seeds or task.seeds):
            plain, mixed = (
                run_one(task, ["--precision", chosen], num_workers=3, seed=seed, out=args.out.resolve())
                for chosen in ("fp32", "bf16,fp16,fp32")
            )
            print(f"{task.name}, seed {seed}: fp32 {plain:.4f}, mixed {mixed:.4f} {task.unit_name}", flush=True)
            losses.append(plain - mixed)
        bar = task.bars["fp16"]
        print(Figure(name=f"precision_{task.name}", value=statistics.mean(losses), bar=bar, at_most=True).line())


if __name__ == "__main__":
    main()
