"""Staleness compensation: pull responses are extrapolated, and the master weights are unaffected."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.comm.channel import PullResponse
from hpcps.core.config import RunConfig, StalenessConfig
from hpcps.protocol.messages import Kind, ResponseHeader
from hpcps.runtime.job import Job
from hpcps.server.lookahead import Lookahead, has_momentum
from hpcps.worker.pull_responses import PullResponses
from hpcps.worker.state_machine import WorkerProtocol


@pytest.mark.parametrize(
    ("staleness", "num_groups", "updates"), [([4, 4, 40], 4, 4), ([100] * 3, 4, 12), ([0] * 3, 4, 0), ([1] * 3, 1, 0)]
)
def test_a_response_is_ahead_by_the_usual_staleness(staleness: list[int], num_groups: int, updates: float) -> None:
    lookahead = Lookahead()
    for each in staleness:
        lookahead.note_push(each, num_groups=num_groups)
    assert lookahead.updates_ahead(0.25) == updates
    assert Lookahead.predict(np.array([1.0]), np.array([1.5]), updates) == 1.5 + 0.5 * updates


@pytest.mark.parametrize(
    ("names", "rows", "has"),
    [
        (("lr", "momentum"), [(1, 0.9)], True),
        (("lr", "momentum"), [(1, 0.9), (1, 0)], False),
        (("betas.0", "betas.1"), [(0.9, 0.99)], True),
        (("betas.0", "betas.1"), [(0, 0.99)], False),
        (("lr",), [(1,)], False),
    ],
)
def test_only_optimizers_with_momentum_are_predicted(
    names: tuple[str, ...], rows: list[tuple[float, ...]], has: bool
) -> None:
    assert has_momentum(names, rows) == has


def test_the_master_weights_replace_a_prediction_of_their_version() -> None:
    responses, out = PullResponses(WorkerProtocol(1, num_keys=1), num_keys=1), np.zeros(2)
    for kind, value in ((Kind.GRADIENT, 9.0), (Kind.ASK, 7.0)):
        head = ResponseHeader(kind=kind, key=0, clock=1, version=3, is_predicted=kind is Kind.GRADIENT).pack()
        responses.add(PullResponse(0, head, np.full(2, value).view(np.uint8)))
        assert responses.take_newest(0, out, kind=kind, clock=1)
        assert (out == value).all()


@pytest.mark.slow
@pytest.mark.parametrize("lookahead", [False, True])
def test_workers_see_predictions_and_end_with_the_master_weights(
    lookahead: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Adam moves a weight with a constant gradient by its learning rate in each step."""
    monkeypatch.setattr(Lookahead, "updates_ahead", lambda self, step_frac: 1000 / step_frac)

    def worker(job: Job) -> tuple[float, float]:
        model = torch.nn.ParameterList([torch.zeros(4)])
        optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
        seen = []
        for _ in job.epochs(1):
            for batch in ht.DistributedLoader(torch.ones(60, 4), 6, job):
                optimizer.zero_grad()
                (batch @ model[0]).mean().backward()
                optimizer.step()
                seen.append(model[0][0].item())
        return min(seen), model[0][0].item()

    config = RunConfig(sync_mode="async", staleness=StalenessConfig(decay="none", lookahead=lookahead))
    for least, final in run_ranks(worker, num_workers=3, config=config).results:
        assert (least < -5) == lookahead
        assert final == pytest.approx(-0.1, rel=0.05)
