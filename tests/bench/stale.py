"""Whether hybrid mode learns sooner: the time to sync mode's validation loss, beside DDP and local-step peers. As root.

Two tasks are trained on courses of race.py: the Shakespeare transformer with AdamW, and an MLP on MNIST with SGD. Both
models are a fifth of the size of the race's. Steps, stalls and links are scaled together, so the proportions are those
of the race. ``two-sites`` is ``two-racks`` with the uplink at a tenth. Runs are timed whole, hpcps's warm-up included.

The target of a task and seed is the lowest validation loss of lossless sync mode in 400 steps, on the same course if
that run is stored, else on another, else that of DDP with equal batches, which makes the same steps. Inexact
contestants get 600 steps. stale_training.py says how a curve is made.

    contestant              what it is
    plain                   DDP with equal batches
    article                 the article's command
    ddp, fp16               DDP with local batch sizes in proportion to the speeds; the same with the fp16 hook
    hierarchical, diloco    torch's hierarchical model averaging and torchft's DiLoCo, as tuned in stale_peers.py
    lossless, int8          hpcps in sync mode
    hybrid, gradients       hybrid mode; the same without local steps
    nesterov                hybrid mode with the outer optimizer that DiLoCo has on MNIST
    halves                  hybrid mode in groups of three, whatever the cost model says
    async                   async mode
    script                  an unchanged DDP script under --ddp in hybrid mode

    figure                          what it is
    stale_TASK_COURSE_A_to_B        the speed of A over that of B: B's mean time to the target over A's
    stale_TASK_jitter_aim           that of hybrid to lossless once more, against the aim instead of the bar

If a seed of A never gets there, the figure is 0. Such a seed of B counts with its whole run, marked ``>`` in the table,
and the figure is a lower bound. By default a course runs the contestants that its figures need, and fp16 and both peers
where there are two racks. Results are kept by task, course, contestant and seed; the table has all that are stored.

Each side's initial broadcast and hybrid mode's link measurement are not timed. --store takes all runs of the chosen
tasks, courses and seeds that --out holds with their target, also with --judge.

    python tests/bench/stale.py [--tasks mnist] [--courses jitter] [--contestants hybrid] [--seeds 0,1] [--judge]
        [--store]
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import statistics
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from converge import seconds_to
from converge_tasks import IMAGES, TEXT
from net import HERE, in_lab, open_lab, run_hpcps, run_ranks, shape_links, split_racks
from race import some_of
from runs import ROOT, Figure
from stale_training import COURSES, MOST_STEPS, SYNC_STEPS, TASKS, score
from storing import Store, add_store_option

HPCPS_FLAGS = {
    "article": "--worker_num 6 --heterogeneous --sync_mode hybrid --sync_group_size 3",
    "lossless": "--heterogeneous on",
    "int8": "--heterogeneous on --compression *=int8",
    "hybrid": "--sync-mode hybrid",
    "nesterov": "--sync-mode hybrid --set merge.floor=0 --set merge.outer_lr=0.7 --set merge.outer_momentum=0.5",
    "halves": "--sync-mode hybrid --sync-group-size 3",
    "gradients": "--sync-mode hybrid --local-steps off",
    "async": "--sync-mode async",
    "script": "--ddp --sync-mode hybrid",
}
RACK_PEERS = ("hierarchical", "diloco")
CONTESTANTS = ("plain", "ddp", "fp16", *RACK_PEERS, *HPCPS_FLAGS)
BARS = {
    "two-racks": {("hybrid", "ddp"): 2.0, ("hybrid", "lossless"): 1.3},
    "two-sites": {
        ("hybrid", "ddp"): 8.0,
        ("hybrid", "int8"): 2.0,
        ("hybrid", "hierarchical"): 1.0,
        ("hybrid", "diloco"): 1.2,
        ("script", "hybrid"): 0.9,
    },
    **{course: {("hybrid", "lossless"): 0.97} for course in ("jitter", "mixed", "even")},
}
"""By course: the least speed of one contestant over that of another."""
JITTER_AIM = 1.2
ONE_GROUP_STEPS = 420
"""Of hybrid mode on the courses where it should stay one group, and thus make sync mode's steps."""
LINK_FRAC = 0.5
"""Of the race's rates: a fifth of the bytes in two fifths of the time."""
ROUNDING = 1.001
"""DDP and sync mode make the same steps but for rounding."""
LIMIT_S = 7000.0
"""Of a launch: just below the lifetime of a lab. Three seeds of DDP on two-sites take an hour."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """A run, held against its target.

    Args:
        is_reached: whether the loss fell to the target.
        seconds: until then, or of the whole run if it did not.
        steps_frac: the steps in that time over those that sync mode needs.
        step_s: mean of the whole run.
        closing_s: from the last step to the final model.
        final_frac: the validation loss of the final model over the target.
        equal_loss: the validation loss after as many steps as sync mode's whole run has.
        origin: the invocation that made the run; None if --steps changed the run or its target.
    """

    is_reached: bool
    seconds: float
    steps_frac: float
    step_s: float
    closing_s: float
    final_frac: float
    equal_loss: float
    origin: Mapping[str, str] | None


# --- runs --------------------------------------------------------------------------------------------


def needed_on(course: str) -> list[str]:
    needed = {*itertools.chain(*BARS[course]), *(("fp16", *RACK_PEERS) if COURSES[course].num_far_hosts else ())}
    return [name for name in CONTESTANTS if name in needed]


def steps_of(course: str, contestant: str) -> int:
    if contestant in ("plain", "ddp", "lossless"):
        return SYNC_STEPS
    is_hybrid = "hybrid" in HPCPS_FLAGS.get(contestant, "")
    return ONE_GROUP_STEPS if is_hybrid and course in ("mixed", "even") else MOST_STEPS


def launch(name: str, contestant: str, arguments: list[str], log: Path) -> None:
    """Run a contestant's ranks in a new lab. torchft listens on all interfaces, so nothing runs outside of one."""
    course = COURSES[name]
    rates = (course.server_mbit if contestant in HPCPS_FLAGS else ()) + course.worker_mbit
    nodes = range(1, len(rates) + 1)
    with open_lab():
        shape_links([round(LINK_FRAC * rate) for rate in rates])
        if course.num_far_hosts:
            split_racks(nodes[-course.num_far_hosts :], round(LINK_FRAC * course.uplink_mbit))
        if contestant in HPCPS_FLAGS:
            script = HERE / ("stale_script.py" if contestant == "script" else "stale_rank.py")
            layout = {"num_workers": len(course.speeds), "num_servers": len(course.server_mbit)}
            run_hpcps(HPCPS_FLAGS[contestant].split(), [str(script), *arguments], log, limit_s=LIMIT_S, **layout)
        else:
            command = ["python", str(HERE / "stale_peers.py"), *arguments]
            run_ranks([(in_lab(node), 1) for node in nodes], command, log, limit_s=LIMIT_S)


def measure(
    task: str, course: str, contestant: str, *, seeds: Sequence[int], num_steps: int, out: Path, store: Store
) -> None:
    """Train some seeds in one launch, and keep their results in ``out``."""
    words = [str(seed) for seed in seeds]
    print(f"bench: {task}, {course}, {contestant}, seeds {','.join(words)}", file=sys.stderr, flush=True)
    folder = out / task / course
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f"{contestant}-records-", dir=folder) as records:
        arguments = [task, course, contestant, str(num_steps), records, *words]
        launch(course, contestant, arguments, folder / f"{contestant}-{'-'.join(words)}.log")
        for seed in seeds:
            paths = [Path(records, f"{seed}-{worker}.pt") for worker in range(len(COURSES[course].speeds))]
            result = score(task, seed, paths, by_samples=contestant in HPCPS_FLAGS)
            if num_steps == steps_of(course, contestant):
                result["origin"] = store.origin
            (folder / f"{contestant}-{seed}.json").write_text(json.dumps(result))


# --- figures -----------------------------------------------------------------------------------------


def read_outcome(folder: Path, contestant: str, seed: int, *, sync: str = "lossless") -> Outcome | None:
    """From the folder of a task and course; None: the run or its target is not stored."""
    path = folder / f"{contestant}-{seed}.json"
    places = itertools.product((sync, "plain"), (folder.name, *COURSES))
    sync_paths = [folder.with_name(course) / f"{name}-{seed}.json" for name, course in places]
    sync_path = next(filter(Path.exists, sync_paths), None)
    if sync_path is None or not path.exists():
        return None
    result = json.loads(path.read_text())
    sync_result = json.loads(sync_path.read_text())
    sync_curve = sync_result["curve"]
    target = ROUNDING * min(loss for _, _, loss in sync_curve)
    sync_steps = seconds_to([(steps, loss) for steps, _, loss in sync_curve], target)
    num_steps = seconds_to([(steps, loss) for steps, _, loss in result["curve"]], target)
    seconds = seconds_to([(seconds, loss) for _, seconds, loss in result["curve"]], target)
    return Outcome(
        is_reached=seconds is not None,
        seconds=seconds or result["total_s"],
        steps_frac=(num_steps or result["num_steps"]) / sync_steps,
        step_s=(result["total_s"] - result["closing_s"]) / result["num_steps"],
        closing_s=result["closing_s"],
        final_frac=result["final_loss"] / target,
        equal_loss=min(result["curve"], key=lambda row: abs(row[0] - sync_result["num_steps"]))[2],
        origin=result.get("origin") if "origin" in sync_result else None,
    )


def store_outcomes(store: Store, case: str, folder: Path, runs: Iterable[tuple[str, int]], *, sync: str) -> None:
    """Store those runs, by contestant and seed, that are in the folder and have a target."""
    for name, seed in runs:
        if (outcome := read_outcome(folder, name, seed, sync=sync)) is None:
            continue
        values = asdict(outcome)
        if origin := values.pop("origin"):
            store.add(case, [(seed, {name: values})], by_seed=True, origin=origin)
        else:
            print(f"bench: cannot store {case}, {name}, seed {seed}: run it and {sync} again, without --steps")


def mean_of(outcomes: Sequence[Outcome], field: str) -> float:
    return statistics.fmean(getattr(each, field) for each in outcomes)


def all_reached(outcomes: Sequence[Outcome]) -> bool:
    return all(each.is_reached for each in outcomes)


def render(outcomes: Sequence[Outcome]) -> str:
    """The numbers of a row of the table."""
    mark = "" if all_reached(outcomes) else ">"
    cells = [
        f"{mark}{mean_of(outcomes, 'seconds'):.1f}",
        f"{mark}{mean_of(outcomes, 'steps_frac'):.2f}",
        f"{1e3 * mean_of(outcomes, 'step_s'):.0f}",
        f"{mean_of(outcomes, 'closing_s'):.2f}",
        f"{mean_of(outcomes, 'final_frac'):.3f}",
    ]
    seeds = " ".join(f"{'' if each.is_reached else '>'}{each.seconds:.1f}" for each in outcomes)
    return "".join(f"{cell:>14}" for cell in cells) + f"  {seeds}"


def figures_of(task: str, course: str, found: Mapping[str, Sequence[Outcome]]) -> Iterator[tuple[Figure, bool]]:
    """Those whose contestants are stored, each with whether it is only a lower bound."""
    for (ours, theirs), bar in BARS[course].items():
        if ours in found and theirs in found:
            speed = mean_of(found[theirs], "seconds") / mean_of(found[ours], "seconds")
            value = speed if all_reached(found[ours]) else 0.0
            is_bound = value > 0 and not all_reached(found[theirs])
            yield Figure(name=f"stale_{task}_{course}_{ours}_to_{theirs}", value=value, bar=bar), is_bound
            if course == "jitter":
                yield Figure(name=f"stale_{task}_jitter_aim", value=value, bar=JITTER_AIM), is_bound


def judge(out: Path, *, tasks: Sequence[str], courses: Sequence[str], seeds: Sequence[int]) -> str:
    """The table and the figures of the stored results."""
    heads = ("s to the loss", "steps/sync's", "ms a step", "s to close", "final/target")
    table = [f"{'task':<13}{'course':<11}{'contestant':<13}{''.join(f'{head:>14}' for head in heads)}  s of each seed"]
    notes = []
    figures = []
    for task, course in itertools.product(tasks, courses):
        stored = {name: [read_outcome(out / task / course, name, seed) for seed in seeds] for name in CONTESTANTS}
        found = {name: outcomes for name, outcomes in stored.items() if None not in outcomes}
        table += [f"{task:<13}{course:<11}{name:<13}{render(outcomes)}" for name, outcomes in found.items()]
        if missing := [name for name in needed_on(course) if name not in found]:
            notes.append(f"{task}, {course}: a seed or its target is not stored for {', '.join(missing)}")
        for figure, is_bound in figures_of(task, course, found):
            figures.append(figure.line())
            notes += [f"{figure.name} is a lower bound"] if is_bound else []
    return "\n\n".join("\n".join(lines) for lines in (table, notes, figures) if lines)


def seed_list(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


def check_data(task: str) -> None:
    if not (data := IMAGES if task == "mnist" else TEXT).exists():
        sys.exit(f"bench: cannot train: there is no {data}; set HPCPS_DATA")


def parse_run_arguments(parser: argparse.ArgumentParser, *, out: Path) -> argparse.Namespace:
    """Add the options of the runs, read the command line, and prepare this process for a lab."""
    parser.add_argument("--seeds", type=seed_list, default="0,1,2", help="the seeds themselves, not their number")
    parser.add_argument("--steps", type=int, help="of every run, for a short trial; give it an --out of its own")
    parser.add_argument("--judge", action="store_true", help="run nothing, and print the stored results")
    parser.add_argument("--lab", default="stale", help="letters and digits; labs of different names run side by side")
    parser.add_argument("--out", type=Path, default=out, help="folder of logs and results")
    add_store_option(parser)
    args = parser.parse_args()
    if args.store and args.steps:
        parser.error("cannot store runs with --steps: the performance page describes the default")
    if not args.lab.isalnum():  # netns.sh would take the nodes of lab-2 for those of lab
        parser.error(f"cannot name a lab {args.lab!r}: need letters and digits only")
    os.environ["HPCPS_NET_NAME"] = args.lab
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    torch.set_num_threads(1)
    args.out = args.out.resolve()
    return args


def main() -> None:
    parser = argparse.ArgumentParser(description="Time to sync mode's validation loss, beside DDP and its peers.")
    parser.add_argument("--tasks", type=some_of(TASKS), default="all", help=f"all, or of {','.join(TASKS)}")
    parser.add_argument("--courses", type=some_of(BARS), default="all", help=f"all, or of {','.join(BARS)}")
    parser.add_argument("--contestants", type=some_of(CONTESTANTS), help=f"all, or of {','.join(CONTESTANTS)}")
    args = parse_run_arguments(parser, out=ROOT / "out" / "bench-stale")
    out = args.out
    store = Store("stale", is_on=args.store)
    for task, course in () if args.judge else itertools.product(args.tasks, args.courses):
        check_data(task)
        for name in args.contestants or needed_on(course):
            if name in RACK_PEERS and not COURSES[course].num_far_hosts:
                continue
            # A DDP script trains one model per process.
            for seeds in [[seed] for seed in args.seeds] if name == "script" else [args.seeds]:
                measure(
                    task,
                    course,
                    name,
                    seeds=seeds,
                    num_steps=args.steps or steps_of(course, name),
                    out=out,
                    store=store,
                )
    for task, course in itertools.product(args.tasks, args.courses) if args.store else ():
        runs = itertools.product(CONTESTANTS, args.seeds)
        store_outcomes(store, f"{course}_{task}", out / task / course, runs, sync="lossless")
    print(judge(out, tasks=args.tasks, courses=args.courses, seeds=args.seeds))


if __name__ == "__main__":
    main()
