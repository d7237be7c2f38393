"""The CPU time of the gradient exchange beside gloo's: 200 MB, two workers, over the lab's unlimited links. As root.

Each side trains the same model on batches of one sample. The busy time of the whole machine counts, so that the server
and the kernel's network work are included; nothing else may run. The same steps without any exchange are subtracted.
The unit is CPU seconds per GB of one worker's gradient.

These links cost CPU time per byte, so int8 can gain here although its kernels take time too.

    python tests/bench/exchange_cpu.py [--rounds N]
"""

from __future__ import annotations

import argparse
import os
import statistics

from net import HERE, in_lab, open_lab, run_hpcps, run_ranks
from runs import ROOT, Figure, read_results

OUT = ROOT / "out" / "exchange-cpu"
MEGABYTES = 200
NUM_WORKERS = 2
FLAGS = {"lossless": [], "int8": ["--compression", "int8"]}
SIDES = ("alone", "gloo", *FLAGS)


def measure(side: str) -> dict[str, float]:
    arguments = [str(HERE / "exchange_cpu_rank.py"), side, str(MEGABYTES), str(NUM_WORKERS)]
    log = OUT / f"{side}.log"
    if side in FLAGS:
        return read_results(run_hpcps(FLAGS[side], arguments, log, num_workers=NUM_WORKERS))[0]
    hosts = [(in_lab(node + 1), 1) for node in range(NUM_WORKERS)]
    return read_results(run_ranks(hosts, ["python", *arguments], log))[0]


def main() -> None:
    parser = argparse.ArgumentParser(description="CPU seconds per GB of the gradient exchange, beside gloo.")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each side; the median counts")
    rounds = parser.parse_args().rounds
    os.environ["HPCPS_NET_NAME"] = "cpu"
    with open_lab():
        runs = [{side: measure(side) for side in SIDES} for _ in range(rounds)]
    gigabytes = NUM_WORKERS * MEGABYTES / 1e3
    costs = {}
    for side in SIDES[1:]:
        each = [(run[side]["cpu_s"] - run["alone"]["cpu_s"]) / gigabytes for run in runs]
        costs[side] = statistics.median(each)
        step_ms = 1e3 * statistics.median(run[side]["step_s"] for run in runs)
        print(f"{side:<9} {costs[side]:.2f} CPU s per GB ({min(each):.2f} to {max(each):.2f}), {step_ms:.0f} ms a step")
    for side in FLAGS:
        print(
            Figure(name=f"exchange_cpu_{side}_to_gloo", value=costs[side] / costs["gloo"], bar=1, at_most=True).line()
        )


if __name__ == "__main__":
    main()
