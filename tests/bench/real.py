"""Unchanged DDP scripts with real computation on two really unequal devices (real_device.py). All steps are timed.

A round is one run under hpcps --ddp and one of each baseline; the order alternates. A figure is the rounds' median.
The baselines run under torchrun: as they are, with local batch sizes that were tuned before the clock started, with
transformers' batch_rebalance, or after the Python file of --rival. It needs two idle x86 cores, MNIST's test set in
HPCPS_DATA/images and WikiText-2 in HPCPS_DATA/text. The lora cases need the libraries of
tests/programs, which make bench-real installs.

    figure                  what it is
    real_CASE_vs_BASELINE   the baseline's time over hpcps', all steps, the first ones and the warm-up included
    real_CASE_of_s_star     that speedup over torchrun as a fraction of S*, which each torchrun run measures at its end
    real_CASE_parameters    the largest difference from torchrun's trained parameters in any round, in units of 1e-5

The order alternates because the speed of shared cores drifts. hpcps's time includes the steps with equal batch sizes in
which it measures the workers and tests the modules; in runs this short they matter, most of all on fsdp.

    python tests/bench/real.py [--cases convnet short] [--pairs 5] [--store]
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
from storing import Store, add_store_option

CONTESTANTS = {
    "hpcps": ("hpcps", ""),
    "torchrun": ("torchrun", ""),
    "tuned": ("torchrun", "TUNED=1"),
    "rebalance": ("torchrun", "SAMPLING=batch_rebalance"),
    "rival": ("torchrun", "RIVAL={rival}"),
}
"""The launcher of each, and its environment variables."""
WINDOWS = {"all": 1, "last_third": 3}
"""A window is the last of so many equal parts of the steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A script with its environment variables, and a data file that it needs.

    ``speedups`` are the least speedups, by baseline, and ``of_s_star`` is the least fraction of the ideal one.
    """

    variables: str
    speedups: Mapping[str, float]
    of_s_star: float = 0.0
    script: str = "real_convnet.py"
    data: str = "images/t10k-images-idx3-ubyte.gz"


def lora(variables: str, of_s_star: float = 0.0, **speedups: float) -> Case:
    return Case(
        variables=variables,
        speedups=speedups,
        of_s_star=of_s_star,
        script="real_lora.py",
        data="text/wikitext-2.valid.txt.gz",
    )


CASES = {
    "convnet": Case(variables="WIDTH=64 BATCH=32 STEPS=100", speedups={"tuned": 0.97}),
    "short": Case(variables="WIDTH=32 BATCH=16 STEPS=400", speedups={"tuned": 0.92, "torchrun": 1.0}),
    "convnet-equal": Case(variables="WIDTH=64 BATCH=32 STEPS=200 DEVICES=equal", speedups={"torchrun": 0.98}),
    "short-equal": Case(variables="WIDTH=32 BATCH=16 STEPS=600 DEVICES=equal", speedups={"torchrun": 0.98}),
    "fsdp": Case(variables="WIDTH=64 BATCH=64 STEPS=60 FSDP=1", speedups={"tuned": 0.97}),
    "lora": lora("", 0.9, torchrun=1.5, rival=1.0),
    "lora-stream": lora("STREAM=1", torchrun=1.4, rival=1.0),
    "lora-batch-8": lora("BATCH=8", 0.85, torchrun=1.4, rebalance=1.0),
    "lora-equal": lora("DEVICES=equal", torchrun=1.0),
}


def mean_step_s(steps_s: Sequence[float], window: str) -> float:
    return statistics.fmean(steps_s[-(len(steps_s) // WINDOWS[window]) :])


def run(name: str, contestant: str, *, pair: int, rival: Path | None) -> dict[str, list[float]]:
    """Returns what `real_device.Clock` has saved."""
    case = CASES[name]
    launcher, own_variables = CONTESTANTS[contestant]
    out = ROOT / "out" / "bench-real" / f"{name}-{contestant}-{pair}"
    shutil.rmtree(out, ignore_errors=True)
    variables = f"OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo HF_HUB_OFFLINE=1 {case.variables}".split()
    variables += [each.format(rival=rival) for each in own_variables.split()]
    words = ["env", *variables, f"HPCPS_DATA={DATA.resolve()}", f"RESULT={out / 'result.json'}", sys.executable, "-m"]
    words += [word.format(out=out) for word in DDP_LAUNCHERS[launcher].split()]
    run_program([*words, str(Path(__file__).with_name(case.script))], name=out.name, limit_s=400, log=out / "run.log")
    result = json.loads((out / "result.json").read_text())
    times = ", ".join(f"{window} {1000 * mean_step_s(result['steps_s'], window):6.1f}" for window in WINDOWS)
    print(f"{name:<14}{contestant:<9} ms per step: {times}; last local batch {result['sizes'][-1]}", flush=True)
    return result


def stored_values(steps_s: Sequence[float]) -> dict[str, float]:
    return {f"{window}_s": mean_step_s(steps_s, window) for window in WINDOWS}


def measure(name: str, num_pairs: int, rival: Path | None, store: Store) -> list[Figure]:
    case = CASES[name]
    speedups = {other: bar for other, bar in case.speedups.items() if rival is not None or other != "rival"}
    order = [*speedups, "hpcps"]
    rounds = []
    for pair in range(num_pairs):
        found = {each: run(name, each, pair=pair, rival=rival) for each in order[:: -1 if pair % 2 else 1]}
        rounds.append(found)
        values = {each: stored_values(result["steps_s"]) for each, result in found.items()}
        store.add(name, [(pair, values)], setup={"script": case.script, "variables": case.variables})

    def gains(other: str) -> list[float]:
        return [sum(each[other]["steps_s"]) / sum(each["hpcps"]["steps_s"]) for each in rounds]

    prefix = f"real_{name.replace('-', '_')}"
    figures = [
        Figure(name=f"{prefix}_vs_{other}", value=statistics.median(gains(other)), bar=bar)
        for other, bar in speedups.items()
    ]
    if case.of_s_star:
        s_star = statistics.median(each["torchrun"]["s_star"] for each in rounds)
        print(f"{name:<14}S* is {s_star:.2f}")
        value = statistics.median(gains("torchrun")) / s_star
        figures.append(Figure(name=f"{prefix}_of_s_star", value=value, bar=case.of_s_star))
    if rounds[0]["hpcps"]["parameters"]:
        pairs = (zip(each["hpcps"]["parameters"], each["torchrun"]["parameters"], strict=True) for each in rounds)
        difference = max(abs(ours - theirs) for values in pairs for ours, theirs in values)
        figures.append(Figure(name=f"{prefix}_parameters", value=difference / 1e-5, bar=1.0, at_most=True))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description="Time unchanged DDP scripts under hpcps --ddp and under torchrun.")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--pairs", type=int, default=5, help="pairs of runs per case")
    parser.add_argument("--rival", type=Path, help="a Python file that patches Trainer, to race in the lora cases")
    add_store_option(parser)
    args = parser.parse_args()
    rival = args.rival and args.rival.resolve()
    if rival is not None and not rival.is_file():
        parser.error(f"got --rival {args.rival}, need a Python file")
    if args.pairs < 1:
        parser.error(f"got --pairs {args.pairs}, need at least 1")
    if len(os.sched_getaffinity(0)) < 2:
        sys.exit("bench: cannot give each worker a core: got 1, need 2")
    for path in (DATA / CASES[name].data for name in args.cases):
        if not path.exists():
            sys.exit(f"bench: cannot train: there is no {path}; set HPCPS_DATA")
    store = Store("real", is_on=args.store)
    figures = [figure for name in args.cases for figure in measure(name, args.pairs, rival, store)]
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
