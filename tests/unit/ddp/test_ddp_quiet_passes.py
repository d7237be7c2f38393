"""An even and steady job skips most agreements, and still relieves a worker that becomes slow."""

import numpy as np
import pytest
import torch
from clocks import simulate_time
from ddp_ranks import BATCH, flat, make_dataset, make_model, with_hpcps, with_torch
from torch.nn.functional import cross_entropy

from hpcps.ddp.balancing import quiet_passes
from hpcps.ddp.balancing.assignment_client import AssignmentClient
from hpcps.ddp.balancing.balancer import Balancer
from hpcps.ddp.balancing.quiet_passes import QuietPasses
from hpcps.errors import DataError

EQUAL = {"prior": [1, 1], "rebalance": False, "warmup_steps": 1000}


@pytest.fixture
def _whatever_the_load(monkeypatch):
    monkeypatch.setattr(quiet_passes, "_MAX_QUIET_S", 1e3)


def training(num_steps, *, stops=lambda rank, step: False):
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step, (x, y) in enumerate(rank.loader(make_dataset(2 * BATCH * num_steps))):
            if stops(rank, step):
                break
            optimizer.zero_grad()
            rank.backward(cross_entropy(model(x), y))
            optimizer.step()
        return flat(model)

    return script


@pytest.mark.slow
@pytest.mark.usefixtures("_whatever_the_load")
def test_an_even_job_agrees_only_now_and_then(monkeypatch):
    sent = []
    send = Balancer._send
    monkeypatch.setattr(Balancer, "_send", lambda self, **row: sent.append(row) or send(self, **row))
    run = with_hpcps(training(120), capacity=EQUAL)
    torch.testing.assert_close(run.results, with_torch(training(120)), atol=1e-10, rtol=0)
    assert len(sent) < 2 * 30 and not run.warnings


@pytest.mark.slow
@pytest.mark.usefixtures("_whatever_the_load")
def test_new_sizes_end_the_quiet_passes_and_equal_ones_resume_them(monkeypatch):
    was_quiet = []

    def proposal(self):
        return (12, 4)[self._loop.worker.worker_index] if 40 <= self._num_batches < 80 else BATCH

    def note(rank, step):
        if rank.session is not None and rank.index == 0:
            was_quiet.append(rank.session._balancer.quiet.num_left > 0)

    monkeypatch.setattr(AssignmentClient, "proposal", property(proposal))
    run = with_hpcps(training(130, stops=note), capacity=EQUAL)
    torch.testing.assert_close(run.results, with_torch(training(130)), atol=1e-10, rtol=0)
    assert set(run.ranks[0].sizes[58:80]) == {12} and not any(was_quiet[58:80])
    assert any(was_quiet[:40]) and any(was_quiet[80:])


@pytest.mark.slow
def test_a_worker_that_becomes_slow_is_relieved(monkeypatch):
    simulate_time(monkeypatch)
    quiet = []
    pass_quietly = Balancer.pass_quietly
    monkeypatch.setattr(Balancer, "pass_quietly", lambda self, batch: quiet.append(batch) or pass_quietly(self, batch))
    run = with_hpcps(training(140), emulate={"speeds": [1, 1], "sample_s": 0.002, "script": ["70:1=0.33"]})
    assert len(quiet) > 2 * 40 and set(run.ranks[0].sizes[:70]) == {BATCH} and min(run.ranks[0].sizes[110:]) > 10


@pytest.mark.slow
@pytest.mark.usefixtures("_whatever_the_load")
def test_a_worker_that_ends_during_quiet_passes_is_named():
    with pytest.raises(DataError, match="rank 2 left it after"):
        with_hpcps(training(60, stops=lambda rank, step: rank.index == 1 and step == 25), capacity=EQUAL)


@pytest.mark.parametrize(("pass_s", "expected"), [(0.01, 16), (0.12, 4), (0.6, 0)])
def test_quiet_passes_delay_a_relief_by_half_a_second_at_most(monkeypatch, pass_s, expected):
    now_s = [0.0]
    monkeypatch.setattr(quiet_passes.time, "monotonic", lambda: now_s[0])
    quiet = QuietPasses()
    for _ in range(8):
        assert not quiet.num_left
        now_s[0] += pass_s
        quiet.agree(np.array([quiet.offer(limit=100), 100]), is_steady=True)
    assert quiet.num_left == expected


def test_one_emulated_worker_beside_a_real_one_joins_the_same_collectives():
    run = with_hpcps(training(6), emulate={"script": ["2:1=0.5"]}, comm={"reduce": "torch"})
    torch.testing.assert_close(run.results, with_torch(training(6)), atol=1e-10, rtol=0)
