"""The tables of the performance page: which stored runs each cell shows."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from stored_runs import Case, Origin, Run, read_cases

_PEERS = "ddp,ddp-tuned,ddp-fp16,lossless,int8"
_TASKS = {"mnist": "MNIST", "shakespeare": "Shakespeare"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """A median with its range, and the name by which templates quote it. Without enough runs it has no text."""

    name: str
    text: str
    num_rounds: int
    origins: frozenset[Origin]


Row = Sequence[str | Cell]


@dataclass(frozen=True, slots=True)
class Table:
    """All rows, measured or not, and the ONLY and ARGS of the command that measures them."""

    only: str
    arguments: str
    columns: Sequence[str]
    rows: Sequence[Row]


class Results:
    """Makes cells from the stored runs of a benchmark."""

    def __init__(self, folder: Path, benchmark: str) -> None:
        self.benchmark = benchmark
        self.cases = read_cases(folder / f"{benchmark}.json")

    def ratio(self, case: str, key: str, pair: str, *, digits: int = 2) -> Cell:
        """For ``first/second``, the ratio within each round. It is 0 where the second never reached its goal."""
        rounds = self._rounds(case, key, pair.split("/"))
        ratios = sorted(first.values[key] / second.values[key] * _is_reached(second) for first, second in rounds)
        return self._cell(f"{case}.{key}.{pair}", rounds, _spread(ratios, len(ratios), digits))

    def value(self, case: str, key: str, contestant: str, *, scale: float = 1, digits: int = 0) -> Cell:
        """A contestant's own value. Runs that never reached their goal rank last."""
        rounds = self._rounds(case, key, [contestant])
        runs = sorted((run for (run,) in rounds), key=lambda run: (not _is_reached(run), run.values[key]))
        text = _spread([scale * run.values[key] for run in runs], sum(map(_is_reached, runs)), digits)
        return self._cell(f"{case}.{key}.{contestant}", rounds, text)

    def _rounds(self, case: str, key: str, contestants: Sequence[str]) -> list[list[Run]]:
        rounds = self.cases.get(case, Case()).rounds(*contestants)
        return rounds if all(key in run.values for runs in rounds for run in runs) else []

    def _cell(self, name: str, rounds: Sequence[Sequence[Run]], text: str) -> Cell:
        origins = frozenset(run.origin for runs in rounds for run in runs)
        return Cell(name=f"{self.benchmark}.{name}", text=text, num_rounds=len(rounds), origins=origins)


def _is_reached(run: Run) -> bool:
    return bool(run.values.get("is_reached", True))


def _spread(ranked: Sequence[float], num_exact: int, digits: int) -> str:
    """``median (lowest to highest)``. The values after the first ``num_exact`` are only lower bounds."""

    def text(first: int, last: int) -> str:
        return f"{'over ' * (last >= num_exact)}{(ranked[first] + ranked[last]) / 2:,.{digits}f}"

    if ranked and not num_exact:
        return text(0, 0)
    end = len(ranked) - 1
    return f"{text(end // 2, (end + 1) // 2)} ({text(0, 0)} to {text(end, end)})" if ranked else ""


def read_tables(folder: Path) -> dict[str, Table]:
    """All tables, by the name of their placeholder."""
    real = Results(folder, "real")
    race = Results(folder, "race")
    return {
        "real": _real(real),
        "overhead": _overhead(Results(folder, "overhead")),
        "race": _race(race),
        "rows": _rows(race),
        "converge": _converge(Results(folder, "converge")),
        "article": _article(Results(folder, "article"), Results(folder, "target")),
        "stale": _stale(Results(folder, "stale")),
        "merge": _merge(Results(folder, "merge")),
        "recommender": _recommender(Results(folder, "recommender")),
        "mechanisms": _mechanisms(Results(folder, "mechanisms")),
        "loss": _host_loss(Results(folder, "loss")),
        "scale": _scale(Results(folder, "scale")),
    }


def _real(real: Results) -> Table:
    cases = [
        ("lora", "1 sample per batch, 8 accumulated", "torchrun"),
        ("lora-stream", "the same on a stream", "torchrun"),
        ("lora-batch-8", "8 padded samples per batch", "torchrun"),
        ("lora-batch-8", "8 padded samples per batch", "rebalance"),
        ("lora-equal", "8 accumulated, equal devices", "torchrun"),
        ("convnet", "100 steps, unequal devices", "tuned"),
        ("short", "400 short steps, unequal devices", "tuned"),
        ("convnet-equal", "200 steps, equal devices", "torchrun"),
        ("short-equal", "600 short steps, equal devices", "torchrun"),
        ("fsdp", "60 steps with FSDP2, unequal devices", "tuned"),
    ]
    peers = {"torchrun": "torchrun", "tuned": "torchrun, tuned", "rebalance": "transformers' `batch_rebalance`"}
    rows: list[Row] = [
        [
            f"`{case}`: {label}",
            peers[peer],
            real.value(case, "all_s", peer, scale=1e3),
            real.ratio(case, "all_s", f"{peer}/hpcps"),
        ]
        for case, label, peer in cases
    ]
    return Table("real", "", ("Case", "Baseline", "Its step, ms", "Speed-up"), rows)


def _overhead(overhead: Results) -> Table:
    cases = {
        "tiny-alone": "a tiny step in one process: CPU time / plain torch's",
        "tiny": "a tiny step on two workers: CPU time / DDP's",
        "job": "a job of 300 such steps: CPU time of all processes, with their start / torchrun's",
        "tensors": "a step of 20,000 small tensors: CPU time / DDP's",
        "memory": "a model of 500 MB with AdamW: peak memory / DDP's",
        "megabytes-per-table": "a server's memory per table of 1,000 rows, MB",
    }
    rows: list[Row] = [[label, overhead.value(case, "figure", "hpcps", digits=2)] for case, label in cases.items()]
    return Table("overhead", "", ("Measured", "Result"), rows)


def _race(race: Results) -> Table:
    clusters = {
        "even": "four equal workers",
        "mixed": "speeds 3:2:1:1",
        "article": "speeds 2:2:2:1:1:1, two servers",
        "slow-link": "speeds 3:2:1:1, 500 Mb/s but 125 for one worker",
        "fast-net": "speeds 3:2:1:1, 1 Gb/s",
        "two-hosts": "speeds 2:2:2:1:1:1, three workers per host",
        "large": "speeds 2:1:1, 1 Gb/s, a model of 200 MB, 4 steps timed after 24",
    }
    pairs = {
        "Speed-up over DDP": "ddp/lossless",
        "Over tuned DDP": "ddp-tuned/lossless",
        "With int8, over DDP": "ddp/int8",
        "With int8, over tuned DDP with its fp16 hook": "ddp-fp16/int8",
    }
    rows: list[Row] = [
        [f"`{case}`: {label}", *(race.ratio(case, "step_s", pair) for pair in pairs.values())]
        for case, label in clusters.items()
    ]
    return Table("race", f"--courses {','.join(clusters)} --contestants {_PEERS}", ("Cluster", *pairs), rows)


def _rows(race: Results) -> Table:
    cases = [
        ("rows of 50 KB, 1 Gb/s", "tuned DDP", "fast-net", "ddp-tuned/script-50"),
        ("rows of 50 KB, 250 Mb/s", "tuned DDP", "mixed", "ddp-tuned/script-50"),
        ("rows of 200 KB, 1 Gb/s", "DDP", "fast-net", "ddp/script-200"),
        ("rows of 200 KB, 250 Mb/s", "DDP", "mixed", "ddp/script-200"),
        ("full memory, a native script with `micro_batch=2`", "DDP", "full-memory", "ddp/lossless"),
        ("full memory, an unchanged `Trainer` script", "DDP", "full-memory", "ddp/trainer"),
    ]
    rows: list[Row] = [[label, peer, race.ratio(case, "step_s", pair)] for label, peer, case, pair in cases]
    return Table("race", "--courses fast-net,mixed,full-memory", ("Case", "Baseline", "Speed-up"), rows)


def _seconds_rows(results: Results, contestants: Mapping[str, str], cases: Sequence[str]) -> list[Row]:
    return [
        [label, *(results.value(case, "seconds", name, digits=1) for case in cases)]
        for name, label in contestants.items()
    ]


def _converge(converge: Results) -> Table:
    contestants = {
        "ddp": "DDP",
        "lossless": "hpcps",
        "ddp-fp16": "DDP, fp16 hook",
        "ddp-powersgd": "DDP, PowerSGD hook",
        "int8": "hpcps, int8",
    }
    columns = ("Seconds to the loss", "Shakespeare, 100 Mb/s", "Flight delays, 50 Mb/s")
    return Table("converge", "--runs 3", columns, _seconds_rows(converge, contestants, ("shakespeare", "flights")))


def _article(article: Results, target: Results) -> Table:
    steps = [
        ("groups of three", "DDP", "article", "ddp/groups"),
        ("sync mode, int8", "DDP", "article", "ddp/int8"),
        ("sync mode, `--optimizer-on servers`", "DDP", "article", "ddp/servers"),
        ("sync mode, `--optimizer-on servers`, int8", "DDP", "article", "ddp/servers-int8"),
        ("speeds 3:2:1:1, 1 Gb/s", "tuned DDP", "fast-net", "ddp-tuned/lossless"),
        ("eight equal workers that only communicate, 1 Gb/s", "DDP", "eight", "ddp/whole"),
    ]
    rows: list[Row] = [
        [label, "throughput", peer, article.ratio(case, "step_s", pair)] for label, peer, case, pair in steps
    ]
    cpu = article.ratio("cpu", "exchange_s", "gloo/lossless")
    rows.append(["two workers exchange 200 MB", "bytes per CPU second", "gloo", cpu])
    for task, title in _TASKS.items():
        for key, what in (("seconds", "time to a loss"), ("equal_loss", "loss after 400 steps")):
            cell = target.ratio(f"article_{task}", key, "plain/article")
            rows.append(["groups of three", f"{what}, {title}", "DDP", cell])
    racks = target.ratio("two-racks_shakespeare", "seconds", "lossless/hybrid")
    rows.append(["hybrid mode, two racks joined by 50 Mb/s", "time to a loss, Shakespeare", "sync mode", racks])
    return Table("article,target", "", ("Case", "Measured", "Baseline", "Speed-up"), rows)


def _stale(stale: Results) -> Table:
    contestants = {
        "ddp": "tuned DDP",
        "fp16": "tuned DDP, fp16 hook",
        "hierarchical": "torch's hierarchical averaging",
        "diloco": "torchft's DiLoCo",
        "int8": "hpcps, sync mode with int8",
        "hybrid": "hpcps, hybrid mode",
        "script": "hpcps, hybrid mode with an unchanged DDP script",
    }
    rows = _seconds_rows(stale, contestants, [f"two-sites_{task}" for task in _TASKS])
    return Table("stale", "--courses two-racks,two-sites", ("Seconds to the loss", *_TASKS.values()), rows)


def _merge(merge: Results) -> Table:
    tasks = _TASKS | {"flights": "flight delays", "full": "full fine-tuning", "lora": "LoRA"}
    contestants = {
        "sync": "Sync mode",
        "mean": "Two groups, plain mean",
        "floor": "Two groups, floor",
        "one-group": "One group, floor",
    }
    rows: list[Row] = [
        [
            f"{title}, {merge.cases[case].setup['rate']:g}",
            *(merge.value(case, "loss", name, digits=3) for name in contestants),
        ]
        for task, title in tasks.items()
        for level in ("low", "usual", "high", "highest")
        if (case := f"{task}_{level}") in merge.cases
    ]
    seconds = [merge.value("server", "seconds", name, digits=1) for name in contestants]
    rows.append(["a server's seconds for 100 million parameters", *seconds])
    return Table("merge", "", ("Validation loss, by task and learning rate", *contestants.values()), rows)


def _recommender(results: Results) -> Table:
    on_one_host = [
        ("speed-up over TorchRec, whole run", "run_s", "torchrec/hpcps"),
        ("speed-up over TorchRec, last 50 steps", "step_s", "torchrec/hpcps"),
        ("speed-up over TorchRec with hpcps's allocator settings, whole run", "run_s", "torchrec-malloc/hpcps"),
        ("every row stored, speed-up over TorchRec, last 50 steps", "step_s", "torchrec/hpcps-stored"),
        ("every row stored, memory / TorchRec's", "job_bytes", "hpcps-stored/torchrec"),
        ("ten times the rows, growth of the step time", "step_s", "hpcps-10x/hpcps"),
        ("ten times the rows, growth of a worker's memory", "worker_bytes", "hpcps-10x/hpcps"),
    ]
    rows: list[Row] = [
        [f"one host: {label}", *(results.ratio(case, key, pair) for case in ("width-16", "width-64"))]
        for label, key, pair in on_one_host
    ]
    for peer, title in (("torchrec", "TorchRec"), ("ddp", "DDP with sparse gradients")):
        rows.append(
            [f"`mixed`: speed-up over {title}, whole run", results.ratio("mixed", "run_s", f"{peer}/hpcps"), ""]
        )
    return Table("recommender", "", ("Measured", "Width 16", "Width 64"), rows)


def _mechanisms(results: Results) -> Table:
    rows: list[Row] = []
    for name, case in results.cases.items():
        limits = [on.values["limit"] for on, _ in case.rounds("on", "off") if "limit" in on.values]
        limit = f"{statistics.median(limits):.2f}" if limits else ""
        speed = results.ratio(name, "seconds", "off/on")
        rows.append([*case.setup["labels"], speed, limit, results.ratio(name, "loss", "on/off", digits=3)])
    return Table("mechanisms", "", ("Mechanism", "Case", "Off", "Speed-up", "Limit", "Loss, on / off"), rows)


def _host_loss(loss: Results) -> Table:
    sides = {"hpcps": "hpcps", "torchrun": "torchrun", "tuned": "torchrun, tuned"}
    columns = ("Seconds to the next step", "The host is killed", "The host is disconnected")
    return Table("loss", "", columns, _seconds_rows(loss, sides, ("kill", "cut")))


def _scale(scale: Results) -> Table:
    sizes = (100, 1000, 10000)
    rows: list[Row] = [
        [f"{mode} mode, {label}", *(scale.value(str(size), key, mode, scale=1e3) for size in sizes)]
        for key, label in (("step_s", "mean step"), ("pause_s", "longest step"))
        for mode in ("sync", "hybrid", "async")
    ]
    return Table("scale", "--runs 3", ("Coordinator's time, ms", *(f"{size:,} workers" for size in sizes)), rows)
