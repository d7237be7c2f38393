"""Eight workers of four kinds, 8:8:4:4:2:2:1:1, that begin in two groups, where four would be right.

Hybrid mode, and priors that know of two kinds only, so that the run begins with two groups. All workers have a part in
each batch, which follows their speeds, so they end at the same time in either grouping: a new one brings no speed here,
and must cost none.

Rates are taken within one run: over the last third of the time before the regrouping, when batch sizes have settled,
and from a few seconds after it to the end.

    python tests/bench/classes.py [--out FOLDER]
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from runs import ROOT, Figure, run_paced

from hpcps.telemetry.reader import RunEvents

SPEEDS = (8.0, 8.0, 4.0, 4.0, 2.0, 2.0, 1.0, 1.0)
PRIOR = (4.0, 4.0, 4.0, 4.0, 1.0, 1.0, 1.0, 1.0)
GLOBAL_BATCH = 256
SAMPLE_S = 0.064  # at speed 1; a step takes 0.24 s at least, far longer than the real work
HOLD_STEPS = 45  # before the first regrouping
NUM_STEPS = 88  # twenty seconds of them after the regrouping
SETTLE_STEPS = 4  # after a regrouping, until all have changed
WITHIN_FRAC = 0.05


def rate(run: RunEvents, begin_s: float, end_s: float) -> float:
    """Samples a second between two times; a step that reaches beyond counts by the part inside."""
    total = 0.0
    for step in run.steps:
        inside = min(step.t_s, end_s) - max(step.t_s - step.step_s, begin_s)
        if inside > 0 and step.step_s > 0:
            total += step.num_samples * inside / step.step_s
    return total / (end_s - begin_s)


def _list(numbers: Sequence[float]) -> str:
    return ":".join(f"{number:g}" for number in numbers)


def speeds_of(group: Sequence[int]) -> tuple[float, ...]:
    """Speeds of the workers of a group of world ranks; rank 0 serves."""
    return tuple(SPEEDS[rank - 1] for rank in group)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure what finding the right groups costs.")
    parser.add_argument(
        "--out", type=Path, default=ROOT / "out" / "bench-adaptive" / "classes", help="folder of the run"
    )
    flags = ["--sync-mode", "hybrid", "--local-steps", "off", "--heterogeneous", "--capacity-prior", _list(PRIOR)]
    flags += ["--emulate-speeds", _list(SPEEDS), "--emulate-sample-s", str(SAMPLE_S)]
    flags += ["--set", f"grouping.hold_steps={HOLD_STEPS}"]
    run = run_paced(
        parser.parse_args().out.resolve(),
        flags,
        num_workers=len(SPEEDS),
        num_steps=NUM_STEPS,
        global_batch=GLOBAL_BATCH,
        small=True,
    )
    first, last = run.groupings[0], run.groupings[-1]
    for grouping in run.groupings:
        sets = " ".join(_list(speeds_of(group)) for group in grouping.groups)
        print(f"classes: generation {grouping.generation}: {sets}: {grouping.reason}")
    ratio = 0.0
    if last is not first:
        second_s = run.groupings[1].t_s
        begin_s = (first.t_s + 2 * second_s) / 3
        ends = [max(step.t_s for step in run.steps if step.rank == rank) for rank in {step.rank for step in run.steps}]
        settled_s = last.t_s + SETTLE_STEPS * max(step.compute_s for step in run.steps)
        before, after = rate(run, begin_s, second_s), rate(run, settled_s, min(ends))
        ratio = after / before
        print(f"classes: {before:.0f} samples/s before the regrouping, {after:.0f} after it")
    print(Figure(name="classes_groups", value=len(last.groups), bar=4).line())
    print(Figure(name="classes_rate_off", value=abs(ratio - 1), bar=WITHIN_FRAC, at_most=True).line())


if __name__ == "__main__":
    main()
