"""The cases of mechanisms.py, and their limits.

A limit is the gain that the emulated times and link rates allow if neither side has any other cost, and the mechanism
acts from the first step. A measured gain can exceed it where the side without the mechanism has such costs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np
from mechanisms_workload import NUM_ROWS, Workload

ID_BYTES = 8
SERVER_STEP_S = 0.05
SERVER_SLOWDOWN = 4
SERVER_SLOW_STEP = 15


@dataclass(frozen=True, slots=True)
class Side:
    """A job with or without a mechanism.

    Args:
        settings: those beyond the case's.
        cost: the loader's sample costs: given, learned, or empty for none.
        server_threads: threads of each server.
        caches_rows: workers have their row cache.
        is_ddp: torch's DDP runs instead of hpcps.
    """

    settings: Mapping[str, object] = field(default_factory=dict)
    cost: str = ""
    server_threads: int = 1
    caches_rows: bool = True
    is_ddp: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A row of the table.

    Args:
        labels: the mechanism, the case, and what "off" is.
        work: the cluster and the run.
        settings: those of both sides.
        on: with the mechanism.
        off: without it.
        limit: of the gain in speed, given the workload and a seed; None: the mechanism is judged by the loss.
    """

    labels: tuple[str, str, str]
    work: Workload
    settings: Mapping[str, object] = field(default_factory=dict)
    on: Side = field(default_factory=Side)
    off: Side = field(default_factory=Side)
    limit: Callable[[Workload, int], float] | None = None


def speed_limit(work: Workload, _: int) -> float:
    return np.mean(work.speeds) / min(work.speeds)


def cost_limit(work: Workload, seed: int) -> float:
    local_s = work.samples_s(seed).reshape(work.num_steps, len(work.speeds), -1).sum(2)
    return local_s.max(1).sum() / local_s.mean(1).sum()


def profile_limit(work: Workload, _: int) -> float:
    workers = range(len(work.speeds))
    speeds = np.array([[work.speed(worker, step) for worker in workers] for step in range(work.num_steps)])
    return (speeds[0] / speeds).max(1).sum() / (speeds[0].sum() / speeds.sum(1)).sum()


def stall_limit(work: Workload, seed: int) -> float:
    """Everybody waits for every stall, against stalls whose time is spread over the workers."""
    steps_s = work.step_s + work.stalls_s(seed)
    return steps_s.max(1).sum() / steps_s.mean(1).sum()


def codec_limit(work: Workload, _: int) -> float:
    """The slowest link carries the gradient once each way, from the last layer's backward on; a codec hides that."""
    hidden_s = 2 / 3 * work.step_s * len(work.widths) / (len(work.widths) + 1)
    return 1 + max(0.0, _link_s(work, work.model_bytes()) - hidden_s) / work.step_s


def routing_limit(work: Workload, _: int) -> float:
    num_slow = work.num_steps - SERVER_SLOW_STEP
    balanced = 2 / (1 + 1 / SERVER_SLOWDOWN)
    return (SERVER_SLOW_STEP + num_slow * SERVER_SLOWDOWN) / (SERVER_SLOW_STEP + num_slow * balanced)


def table_limit(work: Workload, seed: int) -> float:
    """A replica waits for the row gradients of all other workers. At best, the servers' traffic is under compute."""
    rows_s = _link_s(work, _local_ids(work, seed).size * (4 * work.row_width + ID_BYTES))
    num_workers = len(work.speeds)
    return (work.step_s + (num_workers - 1) * rows_s) / max(work.step_s, num_workers / work.num_servers * rows_s)


def cache_limit(work: Workload, seed: int) -> float:
    """The server's link carries all rows of a batch, or all but the run's most frequent hundredth of the table."""
    ids = _local_ids(work, seed)
    later = work.samples(seed)[0][work.batch :].numpy()
    frequent = np.argsort(-np.bincount(later.ravel()))[: NUM_ROWS // 100]
    row_s = _link_s(work, len(work.speeds) * 4 * work.row_width)
    return max(work.step_s, ids.size * row_s) / max(work.step_s, np.setdiff1d(ids, frequent).size * row_s)


def _local_ids(work: Workload, seed: int) -> np.ndarray:
    return np.unique(work.samples(seed)[0][: work.batch // len(work.speeds)].numpy())


def _link_s(work: Workload, num_bytes: int) -> float:
    return 8 * num_bytes / (1e6 * min(work.link_mbit))


_UNEVEN = Workload(speeds=(3, 2, 1, 1))
_TEXTS = Workload(batch=32, has_lengths=True, optimizer="Adagrad")
_STEADY = Workload(num_steps=80)
_JITTER = Workload(speeds=(1,) * 6, step_s=0.1, stall_s=0.4)
_LATE_JITTER = replace(_JITTER, num_steps=120, first_stall_step=30)
_SHARDED = Workload(speeds=(1, 1), step_s=0.0, num_steps=80, num_servers=2)
_SERVER_BYTES_PER_S = _SHARDED.model_bytes() / 2 / SERVER_STEP_S
_ASYNC = {"sync_mode": "async"}

VARIANTS = ("learned-cost", "deadline", "decay-stalls", "regrouping-local")
"""Second cases of a mechanism, which run only on request."""
CASES = {
    "speed": Case(
        labels=("balancing by speed", "speeds 3:2:1:1", "equal batch sizes"),
        work=_UNEVEN,
        on=Side({"heterogeneous": True}),
        limit=speed_limit,
    ),
    "cost": Case(
        labels=("balancing by cost", "four equal workers, 32 texts of uneven length", "equal batch sizes"),
        work=_TEXTS,
        on=Side({"heterogeneous": True}, cost="given"),
        limit=cost_limit,
    ),
    "learned-cost": Case(
        labels=("the same with `LearnedCost`", "the same", "equal batch sizes"),
        work=_TEXTS,
        on=Side({"heterogeneous": True}, cost="learned"),
        limit=cost_limit,
    ),
    "profiles": Case(
        labels=("online profiles", "speeds 3:2:1:1, and 1:2:1:1 in the second half", "the warm-up's batch sizes"),
        work=replace(_UNEVEN, step_s=0.06, num_steps=70, throttle_step=35),
        settings={"heterogeneous": True},
        off=Side({"capacity.rebalance": False}),
        limit=profile_limit,
    ),
    "windows": Case(
        labels=("aggregation windows", "six async workers that stall for 4 steps", "an update waits for all: sync"),
        work=_JITTER,
        on=Side(_ASYNC),
        limit=stall_limit,
    ),
    "deadline": Case(
        labels=("the same with `window.deadline=mad`", "the same", "the same"),
        work=_JITTER,
        on=Side(_ASYNC | {"window.deadline": "mad"}),
        limit=stall_limit,
    ),
    "decay": Case(
        labels=("staleness decay", "four async workers; two have a round trip of 1.5 steps", "full weight"),
        work=replace(_STEADY, latencies_s=(0.0, 0.0, 0.06, 0.06)),
        settings=_ASYNC,
        off=Side({"staleness.decay": "none"}),
    ),
    "decay-stalls": Case(
        labels=("the same", "four async workers that stall for 10 steps", "full weight"),
        work=replace(_STEADY, stall_s=0.8),
        settings=_ASYNC,
        off=Side({"staleness.decay": "none"}),
    ),
    "regrouping": Case(
        labels=("regrouping", "six workers begin to stall at step 30; groups push gradients", "the first group stays"),
        work=_LATE_JITTER,
        settings={"sync_mode": "hybrid", "local_steps": "off"},
        off=Side({"grouping.regroup": False}),
        limit=stall_limit,
    ),
    "regrouping-local": Case(
        labels=("the same", "the same with local steps", "the first group stays"),
        work=_LATE_JITTER,
        settings={"sync_mode": "hybrid"},
        off=Side({"grouping.regroup": False}),
        limit=stall_limit,
    ),
    # Like the race's slow-link, with a third of its model and of its step.
    "codecs": Case(
        labels=("codec choice per link", "three workers; 500 Mb/s, but 125 for one", "no compression"),
        work=Workload(speeds=(1, 1, 1), widths=(280,) * 5, link_mbit=(500, 500, 500, 125)),
        on=Side({"compression.rules": "auto"}),
        limit=codec_limit,
    ),
    "feedback": Case(
        labels=("error feedback", "two workers send the top 1 %", "the rest is dropped"),
        work=replace(_STEADY, speeds=(1, 1), step_s=0.03, num_steps=120),
        settings={"compression.rules": "topk:0.01"},
        off=Side({"compression.error_feedback": False}),
    ),
    "routing": Case(
        labels=("shard routing", "two servers set the pace; one becomes four times slower", "shards stay"),
        work=_SHARDED,
        settings={
            "optimizer_on": "servers",
            "comm.shard_bytes": _SHARDED.model_bytes() // 10 + 4,
            "routing.interval_steps": 10,
            "emulate.server_bytes_per_s": [_SERVER_BYTES_PER_S] * 2,
            "emulate.script": f"{SERVER_SLOW_STEP}:s1={_SERVER_BYTES_PER_S / SERVER_SLOWDOWN}",
        },
        off=Side({"routing.migrate": False}),
        limit=routing_limit,
    ),
    "threads": Case(
        labels=("two server threads", "NAdam on 40 MB sets the pace; one worker, real computation", "one thread"),
        work=Workload(speeds=(1,), step_s=0.0, batch=4, widths=(3000, 3000), optimizer="NAdam", is_launched=True),
        settings={"optimizer_on": "servers"},
        on=Side(server_threads=2),
        limit=lambda *_: 2.0,
    ),
    "tables": Case(
        labels=("tables on CPU servers", "four equal workers, two servers, 100 Mb/s", "DDP with sparse gradients"),
        work=Workload(step_s=0.1, batch=2048, row_width=16, optimizer="Adagrad", num_servers=2, link_mbit=(100,) * 6),
        off=Side(is_ddp=True),
        limit=table_limit,
    ),
    "lookahead": Case(
        labels=("lookahead", "four async workers, momentum 0.9", "the current values"),
        work=_STEADY,
        settings=_ASYNC,
        off=Side({"staleness.lookahead": False}),
    ),
    "pull-wait": Case(
        labels=("pull wait", "four async workers, momentum 0.9", "no wait"),
        work=_STEADY,
        settings=_ASYNC,
        off=Side({"staleness.pull_wait_frac": 0.0}),
    ),
    "row-cache": Case(
        labels=("row cache", "a frozen table; two workers, 250 Mb/s", "every row is fetched"),
        work=Workload(
            speeds=(1, 1),
            step_s=0.05,
            batch=1024,
            row_width=64,
            is_frozen=True,
            optimizer="Adagrad",
            link_mbit=(250,) * 3,
        ),
        off=Side(caches_rows=False),
        limit=cache_limit,
    ),
}
