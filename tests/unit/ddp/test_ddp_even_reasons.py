"""A reason for even batches names the script's line, and a remedy that fits the script."""

import contextlib
import inspect
import itertools
import threading

import pytest
import torch
from ddp_ranks import flat, make_dataset, make_model, with_hpcps, with_torch
from torch.nn.functional import cross_entropy

from hpcps.ddp import session
from hpcps.ddp.balancing.reasons import Obstacle
from hpcps.errors import DataError


def site_of(function, text):
    lines, first = inspect.getsourcelines(function)
    return f"{__file__}:{first + next(number for number, line in enumerate(lines) if text in line)}"


@pytest.mark.parametrize(("num_accumulated", "remedy"), [(1, "write DataLoader("), (4, "in micro_batches(")])
def test_a_loop_without_a_loader_gets_the_remedy_for_its_kind(num_accumulated, remedy):
    def script(rank):
        model = rank.wrap(make_model())
        x, y = make_dataset(4).tensors
        for number in range(1, 1 + 2 * num_accumulated):
            with model.no_sync() if number % num_accumulated else contextlib.nullcontext():
                rank.backward(cross_entropy(model(x), y))

    warnings = with_hpcps(script).warnings
    assert remedy in warnings and "forward pass at /" in warnings and len(warnings.splitlines()) == 1


def test_a_loader_is_named_by_its_line_and_an_even_job_is_not_warned_of_batch_norm():
    def script(rank):
        model = rank.wrap(make_model(torch.nn.BatchNorm1d(12)))
        loader = rank.session.balance(torch.utils.data.DataLoader(data, 2, sampler=samplers[rank.index]))
        for x, y in itertools.islice(loader, 6):
            rank.backward(cross_entropy(model(x), y))

    data = make_dataset()
    samplers = [torch.utils.data.DistributedSampler(data, 2, index) for index in range(2)]
    run = with_hpcps(script)
    assert f"at {site_of(script, 'DataLoader')}, its batches are too small" in run.warnings
    assert "BatchNorm" not in run.notes


def test_micro_batches_are_offered_only_where_they_can_move():
    assert "micro_batches" in Obstacle.SMALL.explain(may_reassign=True, not_reassigned="")
    assert "micro_batches" not in Obstacle.SMALL.explain(may_reassign=False, not_reassigned="")
    assert "micro_batches" not in Obstacle.SMALL.explain(may_reassign=True, not_reassigned="they stay")
    assert all(";" in each.value for each in Obstacle)


class Masking(torch.nn.Module):
    def forward(self, inputs):
        return inputs * (torch.rand_like(inputs) > 0.5)


@pytest.mark.slow
def test_a_model_that_draws_random_numbers_is_named():
    def script(rank):
        model = rank.wrap(make_model(Masking()))
        for x, y in rank.loader():
            rank.backward(cross_entropy(model(x), y))

    assert "the model has random draws in its forward pass" in with_hpcps(script).notes


@pytest.mark.slow
@pytest.mark.parametrize("reduce", ["torch", "servers"])
def test_a_captured_step_is_left_to_torch(monkeypatch, reduce):
    local = threading.local()
    monkeypatch.setattr(session, "is_capturing", lambda _: local.is_capturing)

    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        x, y = make_dataset(8, seed=rank.index).tensors
        for step in range(4):
            local.is_capturing = step == 3
            rank.backward(cross_entropy(model(x), y))
            optimizer.step()
        return flat(model)

    if reduce == "servers":
        with pytest.raises(DataError, match=r"CUDA graph .* comm\.reduce=torch"):
            with_hpcps(script)
        return
    run = with_hpcps(script, comm={"reduce": reduce})
    torch.testing.assert_close(run.results, with_torch(script), atol=1e-10, rtol=0)
    assert "captures its step in a CUDA graph" in run.warnings and run.ranks[0].session.job.loop.metrics.num_steps == 3


def test_a_dummy_batch_before_the_loop_causes_no_warning():
    def script(rank):
        model = rank.wrap(make_model())
        rank.backward(model(torch.zeros(3, 6, dtype=torch.float64)).mean())
        for x, y in rank.loader():
            rank.backward(torch.nn.functional.cross_entropy(model(x), y))

    run = with_hpcps(script)
    assert run.is_uneven and not run.warnings
