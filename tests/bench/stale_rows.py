"""Hybrid mode's speed to sync mode's validation loss, with the article's command and across two racks. As root.

Tasks, targets and whole-run timing are those of stale.py. Each seed is one round in which the contestants alternate,
and a figure is the median of the rounds' ratios. A run that never reaches the target has speed 0.

    figure                      what it is
    loss_article_TASK           the article's command on ``article``, over DDP with equal batches
    loss_two-racks_shakespeare  hybrid mode over sync mode on ``two-racks``
    final_ROW                   the validation loss after 400 steps, over that of the baseline

A speed is about the ratio of the step times, divided by that of the steps. The limit is the speed that hybrid mode
would have with its measured steps if each took only the time of the emulated devices and the links. It leaves out the
model's real arithmetic, for which all workers share this host's cores.

    python tests/bench/stale_rows.py [--rows article_mnist] [--seeds 0] [--missing] [--judge] [--store]
"""

from __future__ import annotations

import argparse
import itertools
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from race import some_of
from runs import ROOT, Figure
from stale import LINK_FRAC, check_data, measure, parse_run_arguments, read_outcome, steps_of, store_outcomes
from stale_training import BATCH, COURSES, SAMPLE_S, make_problem
from storing import Store

from hpcps.policy.local_steps import LEAST_AUTO_PERIOD

GROUP_SIZE = 3


class Row(NamedTuple):
    """``theirs`` makes sync mode's steps, so it also sets the target."""

    task: str
    course: str
    ours: str
    theirs: str
    bar: float


ROWS = {
    "article_shakespeare": Row("shakespeare", "article", "article", "plain", 1.4),
    "article_mnist": Row("mnist", "article", "article", "plain", 2.0),
    "two-racks_shakespeare": Row("shakespeare", "two-racks", "hybrid", "lossless", 1.3),
}


def least_step_s(row: Row) -> float:
    """A group's sum can begin after the forward pass, and a merge at any time. Compression is taken to be int8."""
    course = COURSES[row.course]
    num_elems = sum(param.numel() for param in make_problem(row.task, 0).model.parameters())
    model_mbit = num_elems * (8 if row.ours.startswith("article") else 32) / 1e6
    compute_s = BATCH * SAMPLE_S / sum(course.speeds)
    sum_s = 2 * (GROUP_SIZE - 1) / GROUP_SIZE * model_mbit / (LINK_FRAC * min(course.worker_mbit))
    merge_s = model_mbit / (LINK_FRAC * (course.uplink_mbit or min(course.server_mbit))) / LEAST_AUTO_PERIOD
    return max(compute_s, compute_s / 3 + sum_s, merge_s)


def judge(name: str, out: Path, seeds: Sequence[int]) -> tuple[str, list[Figure]]:
    """A row's measurements and its figures, from the stored results."""
    row = ROWS[name]
    folder = out / row.task / row.course
    least_s = least_step_s(row)
    lines = [name]
    pairs = []
    limits = []
    finals = []
    for seed in seeds:
        ours, theirs = (read_outcome(folder, each, seed, sync=row.theirs) for each in (row.ours, row.theirs))
        if ours is None or theirs is None:
            return f"{name}: seed {seed} is not stored", []
        pairs.append([round(theirs.seconds, 2) * ours.is_reached, round(ours.seconds, 2)])
        finals.append(ours.equal_loss / theirs.equal_loss)
        limits.append(theirs.step_s / least_s / ours.steps_frac)
        lines.append(
            f"  seed {seed}: {'' if ours.is_reached else '>'}{ours.seconds:.1f} s against {theirs.seconds:.1f} s;"
            f" {ours.steps_frac:.2f} times the steps, of {1e3 * ours.step_s:.0f} ms against"
            f" {1e3 * theirs.step_s:.0f} ms; {ours.closing_s:.2f} s to close"
        )
    lines.append(f"  limit {statistics.median(limits):.2f}, with steps of {1e3 * least_s:.0f} ms")
    speeds = [theirs_s / ours_s for theirs_s, ours_s in pairs]
    return "\n".join(lines), [
        Figure(name=f"loss_{name}", value=statistics.median(speeds), bar=row.bar),
        Figure(name=f"final_{name}", value=statistics.median(finals), bar=1.0, at_most=True),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Hybrid mode's speed to sync mode's validation loss.")
    parser.add_argument("--rows", type=some_of(ROWS), default="all", help=f"all, or of {','.join(ROWS)}")
    parser.add_argument("--missing", action="store_true", help="run only what is not stored")
    args = parse_run_arguments(parser, out=ROOT / "out" / "bench-target")
    store = Store("target", is_on=args.store)
    rows = [ROWS[name] for name in args.rows]
    runs = dict.fromkeys((row.task, row.course, each) for row in rows for each in (row.theirs, row.ours))
    for seed, (task, course, name) in () if args.judge else itertools.product(args.seeds, runs):
        check_data(task)
        if not (args.missing and (args.out / task / course / f"{name}-{seed}.json").exists()):
            measure(
                task,
                course,
                name,
                seeds=[seed],
                num_steps=args.steps or steps_of(course, name),
                out=args.out,
                store=store,
            )
    for name, row in zip(args.rows, rows, strict=True) if args.store else ():
        both = itertools.product((row.theirs, row.ours), args.seeds)
        store_outcomes(store, name, args.out / row.task / row.course, both, sync=row.theirs)
    texts, figures = zip(*(judge(name, args.out, args.seeds) for name in args.rows), strict=True)
    print(*texts, *(each.line() for each in itertools.chain(*figures)), sep="\n")


if __name__ == "__main__":
    main()
