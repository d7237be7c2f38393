"""A native script's group sums by NCCL over several hosts and GPU models, unless two hops gain clearly."""

from __future__ import annotations

import collectives
import pytest
import torch
from group_sum_cases import run

from hpcps.comm.channel import Channel
from hpcps.engine.reduce import nccl
from hpcps.worker import paths

pytestmark = [pytest.mark.usefixtures("nccl"), pytest.mark.slow]
GROUPINGS = ([[1, 2], [3]], [[1, 2, 3]], [[1, 3], [2]])


@pytest.fixture(autouse=True)
def a_host_and_a_model_each(monkeypatch):
    monkeypatch.setattr(nccl, "_describe", lambda client, _: [client.rank, client.rank, 1])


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


@pytest.mark.parametrize(("speedup", "library"), [(1.0, "nccl"), (2.0, "")])
def test_nccl_sums_unless_two_hops_gain_clearly(monkeypatch, speedup, library):
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", 1e9)
    monkeypatch.setattr(paths, "two_hop_speedup", lambda *_, widening: speedup * widening)
    check(*run(monkeypatch, GROUPINGS, device="standin", local_steps=2), library)


def test_mpi_sums_if_a_member_has_no_nccl(monkeypatch):
    monkeypatch.setattr(nccl, "_describe", lambda client, _: [client.rank - 1] * 3)
    found = run(monkeypatch, [[[1, 2]]], reduce="torch", device="standin")
    assert {event["library"] for event in check(*found, "mpi")} == {"mpi"}
