"""A native script's group sums by NCCL over several hosts and GPU models, if that is forced or wins the trial."""

from __future__ import annotations

import collectives
import pytest
import torch
from group_sum_cases import run

from hpcps.torch.reduce.intra_node_allreduce import IntraNodeAllReduce
from hpcps.worker import path_trials

pytestmark = [pytest.mark.usefixtures("nccl"), pytest.mark.slow]
GROUPINGS = ([[1, 2], [3]], [[1, 2, 3]], [[1, 3], [2]])


@pytest.fixture(autouse=True)
def a_host_and_a_model_each(monkeypatch):
    monkeypatch.setattr(IntraNodeAllReduce, "_describe", lambda self: [self._client.rank, self._client.rank, 1])


def check(outcome, expected, library):
    for weights, _ in outcome.results:
        torch.testing.assert_close(weights, expected, rtol=1e-5, atol=0)
    events = outcome.of_event("exchange")
    assert {event["library"] == "nccl" for event in events} == {library == "nccl"}
    assert collectives.end_processes() == 0
    return events


@pytest.mark.parametrize("local_steps", ["off", 2])
def test_the_communicator_follows_the_groups(monkeypatch, local_steps):
    found = run(monkeypatch, GROUPINGS, reduce="torch", device="standin", local_steps=local_steps)
    assert {tuple(event["hosts"][0]) for event in check(*found, "nccl")} == {(1, 2), (1, 2, 3), (1, 3)}


@pytest.mark.parametrize(("factor", "library"), [(1e9, "nccl"), (1e-9, "")])
def test_each_group_makes_the_trial_once(monkeypatch, factor, library):
    measure = path_trials._time_against_torch

    def biased(*args, **options):
        nccl_rate, own_rate = measure(*args, **options)
        return factor * nccl_rate, own_rate

    monkeypatch.setattr(path_trials, "spans_hosts", lambda client: True)
    monkeypatch.setattr(path_trials, "_time_against_torch", biased)
    outcome, expected = run(monkeypatch, GROUPINGS, device="standin", local_steps=2)
    check(outcome, expected, library)
    assert sum("torch" in event["bytes_per_s"] for event in outcome.of_event("path")) == len(GROUPINGS)


def test_gloo_sums_if_a_member_has_no_nccl(monkeypatch):
    monkeypatch.setattr(IntraNodeAllReduce, "_describe", lambda self: [self._client.rank - 1] * 3)
    found = run(monkeypatch, [[[1, 2]]], reduce="torch", device="standin")
    assert {event["library"] for event in check(*found, "gloo")} == {"gloo"}
