"""The three checks in the text of ``hpcps report``."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from made_runs import made_run, recorded

from hpcps.core.events import PathEvent
from hpcps.telemetry.figures import DiagnosedRun
from hpcps.telemetry.reader import read_run
from hpcps.telemetry.report import make_text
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
    assert re.search(r"step times: \d.*\nservers' queue length: (server )?\d.*\ngain over .*estimated", text), text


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
