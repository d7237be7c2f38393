"""Bottleneck diagnosis: each cause is reported first, with its evidence and a remedy."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import msgspec
import pytest
from made_runs import made_run, recorded

from hpcps.core.cluster import HostLink
from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.core.events import CapacityEvent, Event, GroupingEvent, NetworkEvent, ScriptEvent, SharesEvent
from hpcps.errors import DataError
from hpcps.telemetry.diagnosis import Evidence
from hpcps.telemetry.reader import RunEvents, read_run
from hpcps.telemetry.summary import diagnose

FAST = 1e9
LINKS = {1: FAST, 2: FAST, 3: FAST, 4: FAST}
SPEEDS = (300, 200, 100, 100)

# name, run, kind, what the diagnosis says
RUNS = [
    ("balanced", made_run(SPEEDS, exchange_s=0.01), "balanced", "balanced: 98% of this cluster's ideal throughput"),
    (
        "equal shares",
        made_run(SPEEDS, balanced=False),
        "shares",
        "43% of the throughput is lost waiting for straggler rank 3, because all workers compute equally many samples;"
        " --heterogeneous moves work to faster workers, for up to 1.75 times the throughput",
    ),
    (
        "slow link",
        made_run(SPEEDS, exchange_s=1.4, links={**LINKS, 2: 12e6}),
        "link",
        "74% of the throughput is lost waiting for rank 2's link: 96 Mb/s, 1.3 s per step, others have 8 Gb/s;",
    ),
    (
        "slow links",
        made_run(SPEEDS, exchange_s=1.4, links=dict.fromkeys(LINKS, 12e6)),
        "links",
        "74% of the throughput is lost waiting for the network: 96 Mb/s, 1.3 s per step;",
    ),
    (
        "hot server",
        made_run(SPEEDS, exchange_s=0.3, busy_frac=(0.05, 0.35), links=LINKS),
        "server",
        "37% of the throughput is lost waiting for server 1, which is busy 35% of the time;"
        " add a server with --server-num",
    ),
    (
        "too many groups",
        made_run((100,) * 8, exchange_s=0.5, busy_frac=(0.97,), num_groups=8),
        "groups",
        "50% of the throughput is lost waiting for server 0, which is busy 97% of the time: 8 groups each push"
        " the whole model",
    ),
    (
        "throttled worker",
        made_run((300, 100, 100, 100), slower=(2, 3.0)),
        "throttled",
        "rank 2 slowed down: it takes 3.0 times as long since 25.1 s into the run; check its temperature, its clock",
    ),
    (
        "small model",
        made_run(SPEEDS, global_batch=7, exchange_s=0.05, links=LINKS),
        "model",
        "the model is too small to gain from more workers: in a step, rank 1 computes for 10.0 ms and"
        " waits for 50.0 ms; use fewer",
    ),
]


@pytest.mark.parametrize(("run", "kind", "said"), [each[1:] for each in RUNS], ids=[each[0] for each in RUNS])
def test_the_diagnosis(run: RunEvents, kind: str, said: str) -> None:
    diagnosis = diagnose(run)
    assert str(diagnosis).startswith(said)
    assert diagnosis.findings[0].kind == kind
    assert 0 < diagnosis.reached_frac <= 1
    assert diagnosis.as_dict()["verdict"] == str(diagnosis)


RECORDED = {
    "balanced": r"balanced: 9\d% of this cluster's ideal throughput",
    "shares": r"straggler rank [34], .* --heterogeneous moves work to faster workers, for up to 1.7\d times",
    "throttled": r"rank 1 slowed down: it takes (2.9|3.0|3.1) times as long",
    "server": r"for server 1, which is busy \d+% of the time; add a server",
    "link": r"for rank 3's link: eth0 of hpcps-4 at 9\S+ Mb/s, .* others have",
    "interface": r"for the network: eth0 of hpcps-\d at 9\S+ Mb/s, ib0 is not used",
    "groups": r"7 groups each push the whole model to it; form larger groups",
    "model": r"the model is too small to gain",
}


@pytest.mark.parametrize(("kind", "said"), RECORDED.items(), ids=list(RECORDED))
def test_the_diagnosis_of_a_real_run(kind: str, said: str, tmp_path: Path) -> None:
    diagnosis = diagnose(read_run(recorded(kind, tmp_path)))
    assert diagnosis.findings[0].kind == kind and re.search(said, str(diagnosis)), diagnosis


@pytest.mark.parametrize(
    ("with_port", "said"),
    [
        ((), "1.4 s per step"),
        ((2,), "1.4 s per step"),  # alone it could not use it
        ((0, 1), "1.4 s per step"),
        ((0, 2), "ib0 is not used; export OMPI_MCA_btl_tcp_if_include=ib0"),
    ],
)
def test_a_slow_link_is_named_by_its_interface(with_port: tuple[int, ...], said: str) -> None:
    run = made_run(SPEEDS, exchange_s=1.4, links={**LINKS, 2: 12e6})
    hosts = tuple(f"gpu-0{rank}" for rank in range(5))
    ports = [{"eth0": 125e6} | ({"ib0": 12e9} if rank in with_port else {}) for rank in range(5)]
    ranks = tuple(
        msgspec.structs.replace(run.runs[0], rank=rank, host=hosts[rank], ports_bytes_per_s=ports[rank])
        for rank in range(5)
    )
    links = tuple(HostLink(host=host, way="messages", interface="eth0", bytes_per_s=FAST) for host in hosts)
    diagnosis = diagnose(dataclasses.replace(run, runs=ranks, networks=(NetworkEvent(links=links, hosts=hosts),)))
    assert f"for rank 2's link: eth0 of gpu-02 at 96 Mb/s, {said}" in str(diagnosis)


def test_the_model_is_not_blamed_before_the_servers_have_reported() -> None:
    run = made_run(SPEEDS, global_batch=7, exchange_s=0.05)
    assert diagnose(dataclasses.replace(run, loads=())).findings[0].kind == "exchange"


def test_a_worker_that_recovered_is_not_reported() -> None:
    run = made_run(SPEEDS, slower=(2, 1.0))
    assert [finding.kind for finding in diagnose(run).findings] == ["balanced"]


def test_a_delay_that_a_worker_caught_up_does_not_count() -> None:
    run = made_run(SPEEDS, slower=(2, 0.267))
    [faster] = run.changes
    changes = (faster, msgspec.structs.replace(faster, t_s=faster.t_s + 1, ratio=2.722))
    assert [finding.kind for finding in diagnose(dataclasses.replace(run, changes=changes)).findings] == ["balanced"]


@pytest.mark.parametrize(("mode", "kind"), [("sync", "shares"), ("hybrid", "shares"), ("async", "model")])
def test_workers_that_were_never_grouped_step_together_but_in_async_mode(mode: str, kind: str) -> None:
    run = made_run(SPEEDS, balanced=False)
    config = run.runs[0].config.replace(sync_mode=mode)
    first = msgspec.structs.replace(run.runs[0], config=config)
    assert diagnose(dataclasses.replace(run, runs=(first,), groupings=())).findings[0].kind == kind


def test_one_worker_is_not_told_to_use_fewer() -> None:
    said = "steps are too short: in a step, rank 1 computes for 10.0 ms and waits for 50.0 ms;"
    said += " use a larger global batch"
    assert str(diagnose(made_run((100,), global_batch=1, exchange_s=0.05))) == said


def test_a_run_without_steps_cannot_be_diagnosed() -> None:
    with pytest.raises(DataError, match=r"cannot diagnose run 'x': got no step with samples, need some; train"):
        diagnose(RunEvents(folder=Path("x")))


@pytest.mark.parametrize(
    ("compute_ms", "pause_ms", "brief"),
    [
        ([(40, 10, 10), (10, 40, 10), (10, 10, 40)], 0, "50% lost to compute jitter"),
        ([(210, 10, 10), *[(10, 10, 10)] * 3], 0, "77% lost to straggler rank 1"),
        ([(10, 10, 10)] * 10, 500, "balanced: 100% of ideal throughput"),
    ],
    ids=["in turns", "a loader that stalls", "an evaluation"],
)
def test_steps_that_are_not_alike(compute_ms: list[tuple[int, ...]], pause_ms: int, brief: str) -> None:
    steps: dict[int, list[list[float]]] = {1: [], 2: [], 3: []}
    for number, row in enumerate(compute_ms * 10):
        step_ms = max(row) + pause_ms * (number % len(compute_ms) == 0)
        for rank, own_ms in enumerate(row, 1):
            steps[rank].append([number, 8, own_ms / 1e3, (max(row) - own_ms) / 1e3, step_ms / 1e3, 0, 0])
    diagnosis = Evidence(RunConfig()).diagnose(steps)
    assert diagnosis is not None and diagnosis.findings[0].brief == brief
    assert [each.brief for each in diagnosis.findings[1:]] == (["pauses take 83%"] if pause_ms else [])


def test_where_all_become_slower_no_device_is_blamed() -> None:
    run = made_run(SPEEDS, slower=(1, 2.5))
    changes = tuple(msgspec.structs.replace(run.changes[0], worker=rank) for rank in range(1, 5))
    assert [finding.kind for finding in diagnose(dataclasses.replace(run, changes=changes)).findings] == ["balanced"]


@pytest.mark.parametrize(("gain", "kind"), [(1.75, "memory"), (1.05, "slowest")])
def test_memory_is_named_where_it_explains_the_wait(gain: float, kind: str) -> None:
    evidence, zeros = Evidence(RunConfig(heterogeneous=True)), (0.0,) * 4
    fits = dict.fromkeys(("fixed_s", "per_sample_s", "error_frac", "per_sample_error_s", "link_s"), zeros)
    evidence.note(
        CapacityEvent(
            workers=(1, 2, 3, 4), known_samples=zeros, most_samples=zeros, caps=(12, 12, 24, 24), s_star=1.0,
            memory_bound=(1, 2), memory_gain=gain, **fits,
        )
    )  # fmt: skip
    diagnosis = evidence.diagnose({rank: [[1, 12, 1200 / v, 0, 12, 0, 0]] for rank, v in enumerate(SPEEDS, start=1)})
    assert diagnosis is not None and diagnosis.findings[0].kind == kind
    assert kind != "memory" or str(diagnosis) == (
        "43% of the throughput is lost because memory limits rank 1 to 12 samples (2 ranks are limited);"
        " micro-batches give up to 1.75 times the throughput: pass micro_batch= to DistributedLoader, or"
        " accumulate gradients over smaller batches in a DDP script"
    )


KEPT_EVEN = ScriptEvent(text="the loss compares samples; pass --loss mean", warning="even-loss")
LATER_SIZES = SharesEvent(step=9, workers=(1, 2), counts=(48, 16), reason="")


@pytest.mark.parametrize(
    ("events", "sizes", "slow_s", "said"),
    [
        ([KEPT_EVEN], (32, 32), 3.0, f"^50% of the throughput is lost waiting for stragglers; {KEPT_EVEN}"),
        ([KEPT_EVEN], (32, 32), 1.0, f"^0% .*; {KEPT_EVEN}"),
        ([KEPT_EVEN, LATER_SIZES], (32, 32), 1.0, f"^0% .*; {KEPT_EVEN}"),
        ([KEPT_EVEN, LATER_SIZES], (48, 16), 1.0, "^balanced"),
        ([ScriptEvent(text="untested version", warning="other")], (32, 32), 1.0, "^balanced"),
        ([], (32, 32), 1.2, "^9% of the throughput is lost waiting for straggler rank 2; capacity.rebalance=off"),
    ],
)
def test_a_job_with_sizes_held_even_is_not_called_balanced(
    events: list[Event], sizes: tuple[int, int], slow_s: float, said: str
) -> None:
    evidence = Evidence(RunConfig(heterogeneous=True, capacity=CapacityConfig(rebalance=False)))
    for event in events:
        evidence.note(event)
    diagnosis = evidence.diagnose(
        {1: [[1, sizes[0], 1.0, 0, slow_s, 0, 0]], 2: [[1, sizes[1], slow_s, 0, slow_s, 0, 0]]}
    )
    assert re.search(said, str(diagnosis))
    assert any("balanced" in each.brief for each in diagnosis.findings) == (said == "^balanced")


@pytest.mark.parametrize(("local_steps", "is_named"), [("off", True), ("auto", False)])
def test_local_steps_are_named_where_a_link_is_the_limit_and_they_are_not_in_use(
    local_steps: str, is_named: bool
) -> None:
    run = made_run(SPEEDS, exchange_s=1.4, links={**LINKS, 2: 12e6})
    config = run.runs[0].config.replace(sync_mode="hybrid", local_steps=local_steps)
    runs = tuple(msgspec.structs.replace(each, config=config) for each in run.runs)
    finding = diagnose(dataclasses.replace(run, runs=runs)).findings[0]
    assert finding.kind == "link" and ("local steps (--sync-mode hybrid" in finding.remedy) == is_named


@pytest.mark.parametrize(
    ("wait_s", "busy_frac", "kind", "text"),
    [
        (0.25, 0.34, "lookups", "waiting for embedding lookups: 250.0 ms of a step of 800.0 ms; raise the global"),
        (0.25, 0.8, "lookups", "add a server with --server-num, because one is busy 80% of the time"),
        (0.05, 0.34, "server", "waiting for server 0"),
    ],
)
def test_lookups_are_named_where_they_are_the_limit(wait_s, busy_frac, kind, text):
    run = made_run(SPEEDS, exchange_s=0.3, busy_frac=(busy_frac,))
    run.steps.rows_wait_s[:] = wait_s
    found = diagnose(run).findings[0]
    assert found.kind == kind
    assert text in str(found)


def test_groups_with_local_steps_advance_at_the_pace_of_the_slowest():
    """The fast group waits for the other one only in every tenth step."""
    evidence = Evidence(RunConfig(sync_mode="hybrid", local_steps="auto", heterogeneous=False))
    groups = (1, 2), (3, 4)
    evidence.note(GroupingEvent(generation=1, groups=groups, before_samples_per_s=0, samples_per_s=0, reason=""))
    fast = [(step, 30, 0.1, 0.0, 0.1 if step % 10 else 2.1, 0, 0) for step in range(40)]
    slow = [(step, 30, 0.3, 0.0, 0.3, 0, 0) for step in range(40)]
    diagnosis = evidence.diagnose({1: fast, 2: fast, 3: slow, 4: slow})
    assert diagnosis.samples_per_s == pytest.approx(120 / 0.3)
    assert [each.kind for each in diagnosis.findings] == ["shares"]
    assert str(diagnosis).startswith("50% of the throughput is lost waiting for straggler rank 3")
