"""The time of a global batch on uneven clusters: hpcps beside torch DDP (gloo) on the same links. As root.

The clusters are those of race_courses.py, in the lab of tests/net/netns.sh. Devices are emulated layer by layer in the
model, and hpcps is told nothing of speeds or links. "Tuned" DDP has local batch sizes in proportion to the speeds,
and ddp-fp16 is tuned DDP with torch's fp16 hook.

    figure                              what it is
    race_lossless_COURSE                step of hpcps over that of tuned DDP
    race_int8_COURSE                    throughput with int8 over that of plain DDP
    race_int8_to_hook_COURSE            step with int8 over that of tuned DDP with the fp16 hook
    race_auto_COURSE                    step with auto over the best of lossless, fp16 and int8
    race_hybrid_COURSE, race_async_...  step over that of tuned DDP; the bar is what release 8d0fb8c reached while
                                        the clock still stopped with the first worker
    race_async_spread_mixed             the same with a further server on each worker host
    race_async_local_mixed              the same with one server and a push every second step
    race_gain_CONTESTANT_COURSE         throughput over that of tuned DDP
    race_hybrid_to_sync_COURSE          step of hybrid mode over that of sync mode
    race_async_to_sync_COURSE           the same of async mode, both with int8
    race_rma_async_COURSE               step with one-sided pushes over that with messages, in async mode
    race_path_COURSE, race_path_async_. step on the paths that hpcps chose over that on the best forced ones
    race_script_mixed                   step of the unchanged DDP script under --ddp over that of hpcps's own loop
    race_rows_50_COURSE                 its throughput with input rows of 50 KB over that of tuned DDP
    race_rows_200_COURSE                the same with rows of 200 KB over that of plain DDP
    race_script_int8_mixed              its throughput with int8 over that of plain DDP
    race_torchrun_one-host              its step over that under torchrun, on equal workers and one host
    race_native_full-memory             throughput with micro-batches over that of DDP with accumulation
    race_trainer_full-memory            the same for an unchanged Trainer script
    race_memory_large                   the largest peak resident memory of a worker over that of DDP's

A global batch ends when its last worker ends, in every mode.
Contestants take turns, and each number is the median of the runs. By default a course runs those that its figures need.
A figure that falls short is printed as SHORT and does not make this program fail; a run that fails does.

Only on full-memory does the real work of a pass count towards its emulated time, for DDP too. With int8 the network is
no longer the limit: 240 ms of a step are emulated, and most of the rest is real work on the shared cores.

    python tests/bench/race.py [--courses mixed,large] [--contestants ddp-tuned,lossless|all] [--runs N] [--store]
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import statistics
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from net import HERE, describe_run, open_lab, run_hpcps, run_ranks, shape_links, split_racks
from race_courses import ALL_COURSES, COURSES, TAIL_STEPS, Course
from runs import ROOT, Figure, run_program
from storing import Store, add_store_option

LIMIT_S = 600.0
HPCPS_FLAGS = {
    "lossless": "--heterogeneous on",
    "fp16": "--heterogeneous on --compression *=fp16",
    "int8": "--heterogeneous on --compression *=int8",
    "auto": "--heterogeneous on --compression *=auto",
    "hybrid": "--sync-mode hybrid",
    "async": "--sync-mode async",
    "hybrid-int8": "--sync-mode hybrid --compression *=int8",
    "async-int8": "--sync-mode async --compression *=int8",
    "p2p": "--heterogeneous on --comm-mode p2p --set comm.reduce=servers",
    "mpi": "--heterogeneous on --set comm.reduce=mpi",
    "async-rma": "--sync-mode async --comm-mode rma",
    "async-p2p": "--sync-mode async --comm-mode p2p",
    "async-spread": "--sync-mode async",
    "async-local": "--sync-mode async --local-steps 2",
    "groups": "--heterogeneous --sync_mode hybrid --sync_group_size 3",
    "servers": "--heterogeneous --optimizer-on servers",
    "servers-int8": "--heterogeneous --optimizer-on servers --compression *=int8",
    "trainer": "--ddp --heterogeneous on",
    "script": "--ddp",
    "script-50": "--ddp",
    "script-200": "--ddp",
    "script-int8": "--ddp --compression *=int8",
}
TORCHRUN = "torch.distributed.run --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 --local-addr=127.0.0.1"
CONTESTANTS = ("ddp", "ddp-tuned", "ddp-fp16", *HPCPS_FLAGS, "torchrun")
LAB_COURSES = [name for name, course in COURSES.items() if course.worker_mbit]
FIVE, PATH_COURSES = ("even", "mixed", "article", "slow-link", "fast-net"), ("mixed", "fast-net")
FIXED_CODECS = ("lossless", "fp16", "int8")


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """Of a run, or the medians of several."""

    step_s: float
    peak_bytes: float
    loss: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """A kind of figure.

    Args:
        contestants: those that it needs.
        ratio: its value, given their results in that order.
        bars: by course.
        at_most: smaller is better.
    """

    contestants: tuple[str, ...]
    ratio: Callable[..., float]
    bars: Mapping[str, float]
    at_most: bool = True


def step_ratio(first: Result, *others: Result) -> float:
    return first.step_s / min(other.step_s for other in others)


COMPARISONS = {
    "lossless": Comparison(
        contestants=("lossless", "ddp-tuned"),
        ratio=step_ratio,
        bars={
            **dict.fromkeys(("even", "mixed", "article"), 1.0),
            "slow-link": 0.8,
            **dict.fromkeys(("fast-net", "two-hosts", "large"), 1.05),
        },
    ),
    "int8": Comparison(
        contestants=("ddp", "int8"),
        ratio=step_ratio,
        bars={"mixed": 1.65, "article": 1.65, "slow-link": 2.2},
        at_most=False,
    ),
    "int8_to_hook": Comparison(contestants=("int8", "ddp-fp16"), ratio=step_ratio, bars=dict.fromkeys(FIVE, 1.0)),
    "auto": Comparison(
        contestants=("auto", *FIXED_CODECS),
        ratio=step_ratio,
        bars=dict.fromkeys(FIVE, 1.05),
    ),
    "hybrid": Comparison(
        contestants=("hybrid", "ddp-tuned"), ratio=step_ratio, bars={"mixed": 1.33, "jitter": 0.9, "two-racks": 0.67}
    ),
    "async": Comparison(
        contestants=("async", "ddp-tuned"), ratio=step_ratio, bars={"mixed": 1.41, "jitter": 0.68, "two-racks": 0.66}
    ),
    "async_spread": Comparison(contestants=("async-spread", "ddp-tuned"), ratio=step_ratio, bars={"mixed": 1.41}),
    "async_local": Comparison(contestants=("async-local", "ddp-tuned"), ratio=step_ratio, bars={"mixed": 1.41}),
    **{
        f"gain_{name}": Comparison(contestants=("ddp-tuned", name), ratio=step_ratio, bars=bars, at_most=False)
        for name, bars in {
            "lossless": {"two-racks": 1.0},
            "hybrid": {"jitter": 1.3, "two-racks": 1.5},
            "hybrid-int8": {"two-racks": 2.4},
            "async": {"jitter": 1.7},
        }.items()
    },
    "hybrid_to_sync": Comparison(
        contestants=("hybrid", "lossless"), ratio=step_ratio, bars=dict.fromkeys(LAB_COURSES, 1.05)
    ),
    "async_to_sync": Comparison(contestants=("async-int8", "int8"), ratio=step_ratio, bars=dict.fromkeys(FIVE, 1.1)),
    "rma_async": Comparison(contestants=("async-rma", "async-p2p"), ratio=step_ratio, bars={"fast-net": 1.25}),
    "path": Comparison(
        contestants=("lossless", "p2p", "mpi"), ratio=step_ratio, bars=dict.fromkeys(PATH_COURSES, 1.05)
    ),
    "path_async": Comparison(
        contestants=("async", "async-rma", "async-p2p"), ratio=step_ratio, bars={"fast-net": 1.05}
    ),
    "script": Comparison(contestants=("script", "lossless"), ratio=step_ratio, bars={"mixed": 1.05}),
    "rows_50": Comparison(
        contestants=("ddp-tuned", "script-50"), ratio=step_ratio, bars=dict.fromkeys(PATH_COURSES, 0.95), at_most=False
    ),
    "rows_200": Comparison(
        contestants=("ddp", "script-200"), ratio=step_ratio, bars={"fast-net": 1.45, "mixed": 1.0}, at_most=False
    ),
    "script_int8": Comparison(contestants=("ddp", "script-int8"), ratio=step_ratio, bars={"mixed": 1.6}, at_most=False),
    **{
        kind: Comparison(contestants=("ddp", name), ratio=step_ratio, bars={"full-memory": 1.6}, at_most=False)
        for kind, name in (("native", "lossless"), ("trainer", "trainer"))
    },
    "torchrun": Comparison(contestants=("script", "torchrun"), ratio=step_ratio, bars={"one-host": 1.03}),
    "memory": Comparison(
        contestants=("lossless", "ddp-tuned"),
        ratio=lambda ours, theirs: ours.peak_bytes / theirs.peak_bytes,
        bars={"large": 1.15},
    ),
}


def needed_on(course: str) -> list[str]:
    needed = {name for each in COMPARISONS.values() if course in each.bars for name in each.contestants}
    return [name for name in CONTESTANTS if name in needed]


def figures_of(results: Mapping[tuple[str, str], Result]) -> Iterator[Figure]:
    """Those whose contestants all ran; results are by course and contestant."""
    for kind, each in COMPARISONS.items():
        for course, bar in each.bars.items():
            if all((course, name) in results for name in each.contestants):
                value = each.ratio(*(results[course, name] for name in each.contestants))
                yield Figure(name=f"race_{kind}_{course}", value=value, bar=bar, at_most=each.at_most)


def batch_seconds(workers: Sequence[Sequence[tuple[float, int]]], *, batch: int, num_batches: int) -> float:
    """The mean time of a global batch, which ends when the last worker has trained on its part.

    Workers without lockstep must have met shortly before the first batch that counts: see `race_rank.lined_up`.

    Args:
        workers: of each, the end and the local batch size of its steps.
        batch: samples of a global batch.
        num_batches: global batches that count, the last ones before the tail.
    """
    first = -TAIL_STEPS - num_batches
    began_s = max(steps[first - 1][0] for steps in workers)
    ended_s = max(steps[-TAIL_STEPS - 1][0] for steps in workers)
    num_samples = sum(size for steps in workers for _, size in steps[first:-TAIL_STEPS])
    return (ended_s - began_s) * batch / num_samples


def script_of(name: str, contestant: str, out: Path) -> list[str]:
    if contestant == "trainer":
        return [str(HERE / "race_trainer.py"), name, str(out)]
    if contestant == "torchrun" or contestant.startswith("script"):
        row_kb = contestant.removeprefix("script-")
        return [str(HERE / "race_script.py"), name, str(out), *[row_kb] * row_kb.isdigit()]
    return [str(HERE / "race_rank.py"), "hpcps" if contestant in HPCPS_FLAGS else contestant, name, str(out)]


def run_on_this_host(name: str, contestant: str, out: Path) -> None:
    num_workers = len(COURSES[name].speeds)
    if contestant == "torchrun":
        launcher = [*TORCHRUN.split(), f"--nproc-per-node={num_workers}"]
    else:
        flags = HPCPS_FLAGS[contestant].split()
        launcher = ["hpcps", "launch", f"--worker-num={num_workers}", f"--log-dir={out / 'run'}", *flags]
    command = [sys.executable, "-m", *launcher, *script_of(name, contestant, out)]
    run_program(command, name=contestant, limit_s=LIMIT_S, log=out / "run.log")
    describe_run(out / "run.log")


def run_spread(course: Course, arguments: list[str], log: Path) -> None:
    """Run hpcps with a further server on each worker host, so that all links carry pushes."""
    per_node = len(course.speeds) // len(course.worker_mbit)
    counts = [1] * len(course.server_mbit) + [1 + per_node] * len(course.worker_mbit)
    hosts = {f"hpcps-{node}": count for node, count in enumerate(counts, 1)}
    flags = [f"--server-num={len(hosts)}", f"--server-endpoints={','.join(hosts)}", f"--log-dir={log.with_suffix('')}"]
    run_ranks(hosts.items(), ["python", "-m", "hpcps", "run", *flags, *arguments], log, limit_s=LIMIT_S)


def run_in_lab(name: str, contestant: str, out: Path) -> None:
    course = ALL_COURSES[name]
    is_ddp, num_workers = contestant not in HPCPS_FLAGS, len(course.speeds)
    rates = course.worker_mbit if is_ddp else course.server_mbit + course.worker_mbit
    per_node, log = num_workers // len(course.worker_mbit), out / "run.log"
    script = script_of(name, contestant, out)
    with open_lab():
        shape_links(rates)
        if course.num_far_hosts:
            split_racks(range(1, len(rates) + 1)[-course.num_far_hosts :], course.uplink_mbit)
        if is_ddp:
            hosts = [(f"hpcps-{node + 1}", per_node) for node in range(len(rates))]
            run_ranks(hosts, ["python", *script], log, limit_s=LIMIT_S)
        elif contestant == "async-spread":
            run_spread(course, [*HPCPS_FLAGS[contestant].split(), *script], log)
        else:
            layout = {"num_workers": num_workers, "per_node": per_node, "num_servers": len(course.server_mbit)}
            run_hpcps(HPCPS_FLAGS[contestant].split(), script, log, limit_s=LIMIT_S, **layout)


def can_run(name: str, contestant: str) -> bool:
    """torchrun runs on this host only, and the DDP contestants in the lab only. Some need or lack accumulation."""
    if contestant == "trainer" or contestant.startswith("script"):
        return (contestant == "trainer") == bool(COURSES[name].micro_batch)
    if contestant == "async-spread":
        return name in LAB_COURSES
    return contestant in HPCPS_FLAGS or (contestant == "torchrun") != (name in LAB_COURSES)


def run_once(name: str, contestant: str, out: Path) -> Result:
    """Run a contestant on a course, in a lab of its own or on this host."""
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    (run_in_lab if ALL_COURSES[name].worker_mbit else run_on_this_host)(name, contestant, out)
    return read_result(ALL_COURSES[name], out)


def read_result(course: Course, out: Path) -> Result:
    workers = [json.loads((out / f"worker-{index}.json").read_text()) for index in range(len(course.speeds))]
    return Result(
        step_s=batch_seconds(
            [each["steps"] for each in workers], batch=course.batch, num_batches=course.measured_steps
        ),
        peak_bytes=max(each["peak_bytes"] for each in workers),
        loss=workers[0]["loss"],
    )


def median_of(runs: Sequence[Result]) -> Result:
    return Result(**{name: statistics.median(getattr(run, name) for run in runs) for name in Result.__slots__})


def render(found: Mapping[tuple[str, str], Sequence[Result]]) -> str:
    lines = [f"{'course':<12}{'contestant':<14}{'ms a batch':>11}{'peak MB':>9}{'loss':>10}  ms of each run"]
    for (course, contestant), runs in found.items():
        median, each = median_of(runs), " ".join(f"{run.step_s * 1e3:.0f}" for run in runs)
        numbers = f"{median.step_s * 1e3:>11.0f}{median.peak_bytes / 1e6:>9.0f}{median.loss:>10.6f}"
        lines.append(f"{course:<12}{contestant:<14}{numbers}  {each}")
    return "\n".join(lines)


def some_of(known: Collection[str]) -> Callable[[str], list[str]]:
    """The type of an option that takes ``all``, or names with commas between them."""

    def read(text: str) -> list[str]:
        names = list(known) if text == "all" else list(dict.fromkeys(text.split(",")))
        if not set(names) <= set(known):
            raise argparse.ArgumentTypeError(f"got {text!r}, need all or some of {','.join(known)}")
        return names

    return read


def main() -> None:
    parser = argparse.ArgumentParser(description="Race hpcps against torch DDP over a network of namespaces.")
    parser.add_argument("--courses", type=some_of(COURSES), default="all", help=f"all, or of {','.join(COURSES)}")
    parser.add_argument("--contestants", type=some_of(CONTESTANTS), help=f"all, or of {','.join(CONTESTANTS)}")
    parser.add_argument("--runs", type=int, default=3, help="of each contestant on each course")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-race", help="folder of logs and events")
    add_store_option(parser)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    store = Store("race", is_on=args.store)
    found: dict[tuple[str, str], list[Result]] = {}
    for course in args.courses:
        for index in range(args.runs):
            for contestant in filter(partial(can_run, course), args.contestants or needed_on(course)):
                result = run_once(course, contestant, args.out.resolve() / f"{course}-{contestant}-{index}")
                found.setdefault((course, contestant), []).append(result)
                print(f"bench: {course}, {contestant}: {result.step_s * 1e3:.0f} ms", file=sys.stderr, flush=True)
                store.add(course, [(index, {contestant: asdict(result)})])
    print(render(found), end="\n\n")
    for figure in figures_of({key: median_of(runs) for key, runs in found.items()}):
        print(figure.line())


if __name__ == "__main__":
    main()
