"""The three checks in the text of ``hpcps report``."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from made_runs import made_run, recorded

from hpcps.core.cluster import HostLink
from hpcps.core.events import ChangeEvent, GroupingEvent, GroupingKeptEvent, NetworkEvent, PathEvent
from hpcps.core.units import format_seconds
from hpcps.telemetry.reader import read_run
from hpcps.telemetry.report import DiagnosedRun, make_text
from hpcps.telemetry.summary import diagnose

SPEEDS = (300, 100, 300, 100)


def text_of(**runs):
    return make_text([DiagnosedRun(name=name, run=run, diagnosis=diagnose(run)) for name, run in runs.items()])


@pytest.mark.parametrize("num_groups", [1, 2, 4])
@pytest.mark.parametrize(("exchange_s", "gain"), [(0.0, "2.00"), (0.5, "1.50")])
def test_the_estimate_equals_the_measurement(num_groups, exchange_s, gain):
    on = made_run(SPEEDS, exchange_s=exchange_s, num_groups=num_groups)
    off = made_run(SPEEDS, exchange_s=exchange_s, balanced=False)
    assert f"gain over equal batches: {gain} times, estimated" in text_of(on=on)
    assert f"gain over equal batches: {gain} times, measured against off in sync mode" in text_of(off=off, on=on)


def test_another_cluster_or_a_balanced_run_is_no_baseline():
    for other in (made_run(SPEEDS[:2], balanced=False), made_run(SPEEDS)):
        assert "measured against" not in text_of(on=made_run(SPEEDS), other=other)


def test_equal_batches_show_in_the_compute_times():
    assert "the longest compute time is 1.00 times the shortest" in text_of(on=made_run(SPEEDS))
    text = text_of(off=made_run(SPEEDS, balanced=False))
    assert "the longest compute time is 3.00 times the shortest" in text
    assert "none, no work moves; balancing could gain up to 2.00 times (estimated)" in text
    assert "none, with one worker" in text_of(alone=made_run([100]))


def test_the_longest_queues_are_listed():
    run = made_run(SPEEDS, busy_frac=(0.1, 0.2, 0.2, 0.2, 0.9))
    text = text_of(run=run)
    assert "queue length: server 1 at most 2" in text
    assert "server 4 at most 9, usually up to 9, 90% busy; 1 more with shorter or equal queues" in text
    assert "queue length: not reported yet" in text_of(run=replace(run, loads=()))


@pytest.mark.parametrize("kind", ["balanced", "groups", "server", "shares"])
def test_a_recorded_run_has_all_three(kind, tmp_path):
    text = text_of(run=read_run(recorded(kind, tmp_path)))
    assert re.search(r"times: \d.*\n.* servers' queue length: (server )?\d.*\n.* gain over .*estimated", text), text


@pytest.mark.parametrize(
    ("run", "marks"),
    [
        (made_run(SPEEDS), ["met", "met", "met"]),
        (made_run(SPEEDS, balanced=False), ["not met", "met", "not met"]),
        (made_run([100, 100], balanced=False), ["met", "met", "met"]),
        (made_run(SPEEDS, exchange_s=0.3, busy_frac=(0.4,)), ["met", "not met", "met"]),
        (made_run(SPEEDS, exchange_s=9.0), ["met", "met", "not met"]),
        (replace(made_run(SPEEDS), loads=()), ["met", "unknown", "met"]),
    ],
)
def test_the_report_opens_with_the_marked_checks(run, marks):
    title, *checks = text_of(run=run).splitlines()[:4]
    assert (title, [line[:9].strip() for line in checks]) == ("checks of run:", marks)


def test_the_headline_quotes_the_table():
    run = made_run(SPEEDS, exchange_s=0.6, noise=0.3)
    slowest = max(diagnose(run).workers, key=lambda each: each.compute_s)
    compute, wait = format_seconds(slowest.compute_s), format_seconds(slowest.idle_s)
    text = text_of(run=run)
    assert f"rank {slowest.rank} computes for {compute} and waits for {wait}" in text
    assert re.search(rf"\n +{slowest.rank} +\d+ +{compute} +{wait} ", text)


@pytest.mark.parametrize(
    ("hosts", "num_cpus", "exchange_s", "kind"),
    [
        ("aaaaa", 2, 0.2, "cores"),
        ("aaaaa", 5, 0.2, "exchange"),
        ("aaabb", 2, 0.2, "exchange"),
        ("aaaaa", 2, 0, "balanced"),
    ],
)
def test_too_few_cores_are_named_where_they_cost(hosts, num_cpus, exchange_s, kind):
    links = tuple(HostLink(host=host, way="messages") for host in sorted(set(hosts)))
    network = NetworkEvent(links=links, hosts=tuple(hosts), num_cpus=dict.fromkeys(hosts, num_cpus))
    diagnosis = diagnose(replace(made_run(SPEEDS, exchange_s=exchange_s), networks=(network,)))
    assert diagnosis.findings[0].kind == kind
    said = f"{1 - diagnosis.reached_frac:.0%} of the throughput is lost to too few cores: 5 ranks share 2 CPUs on a;"
    assert str(diagnosis).startswith(said) == (kind == "cores")


@pytest.mark.parametrize("num_cpus", [2, 8])
def test_a_rank_that_shares_its_core_is_not_said_to_slow_down(num_cpus):
    network = NetworkEvent(links=(), hosts=("a",) * 5, num_cpus={"a": num_cpus})
    change = ChangeEvent(worker=2, ratio=5.0, steps=10, reason="")
    diagnosis = diagnose(replace(made_run(SPEEDS), networks=(network,), changes=(change,)))
    assert ("throttled" in [each.kind for each in diagnosis.findings]) == (num_cpus == 8)


def test_the_latest_number_of_local_steps_comes_last():
    groups = GroupingEvent(
        t_s=1.0, generation=1, groups=((1, 2), (3, 4)), before_samples_per_s=0, samples_per_s=0, reason="8 local steps"
    )
    kept = GroupingKeptEvent(t_s=2.0, generation=1, reason="32 local steps")
    text = text_of(run=replace(made_run(SPEEDS), groupings=(groups,), groupings_kept=(kept,)))
    assert re.findall(r"(\d+) local steps", text) == ["8", "32"]


def test_each_path_is_named_by_its_purpose():
    paths = (
        PathEvent(what="reduction", chosen="mpi", reason="faster", bytes_per_s={"mpi": 25e6}, optimizer_on="workers"),
        PathEvent(what="transport", chosen="shared memory", reason="one host", optimizer_on="servers"),
        PathEvent(what="transport", chosen="rma", reason="an old release"),
    )
    lines = text_of(run=replace(made_run(SPEEDS), paths=paths)).splitlines()
    assert "how workers sum their gradients: MPI collectives (faster; measured 200 Mb/s by MPI collectives)" in lines
    assert "how pushes reach the servers: shared memory (one host)" in lines
    assert "transport: one-sided pushes (an old release)" in lines
