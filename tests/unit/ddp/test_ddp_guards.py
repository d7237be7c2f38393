"""Scripts that react to their local batch size end with the cause, or keep torchrun's result."""

import itertools

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import BATCH, flat, make_dataset, make_model, with_hpcps, with_torch

from hpcps.ddp.checks.guards import PassGuard
from hpcps.ddp.phases import Event, Phase
from hpcps.errors import DataError


def train(step, *, size=200, **options):
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for x, y in rank.loader(make_dataset(size), **options):
            optimizer.zero_grad()
            step(rank, model, optimizer, x, y)
            optimizer.step()
        return flat(model)

    return script


@pytest.mark.slow
@pytest.mark.parametrize("size", [128, 400], ids=["short run", "long run"])
@pytest.mark.parametrize("skips", [lambda n: n != BATCH, lambda n: n < BATCH], ids=["all workers", "one worker"])
def test_skipped_uneven_batches_end_the_job(skips, size):
    def step(rank, model, optimizer, x, y):
        if not skips(len(x)):
            rank.backward(F.cross_entropy(model(x), y))

    with pytest.raises(DataError, match="trained on none.*drop_last=True|the script of worker 1 has ended"):
        with_hpcps(train(step, size=size))


@pytest.mark.parametrize("stops_at_size", [True, False])
def test_a_loop_that_ends_at_the_first_uneven_batch_is_named(stops_at_size):
    def script(rank):
        model = rank.wrap(make_model())
        for step, (x, y) in enumerate(rank.loader(make_dataset(400))):
            if len(x) != BATCH if stops_at_size else step == 15:
                break
            rank.backward(F.cross_entropy(model(x), y))

    assert ("training is incomplete" in with_hpcps(script).warnings) == stops_at_size


def test_a_learning_rate_that_counts_local_samples_ends_the_job():
    def step(rank, model, optimizer, x, y):
        optimizer.param_groups[0]["lr"] += 1e-3 * len(x)
        rank.backward(F.cross_entropy(model(x), y))

    with pytest.raises(DataError, match="parameters drift apart.*--heterogeneous off"):
        with_hpcps(train(step))


def test_replicas_that_differ_on_even_batches_are_not_blamed_on_balancing():
    def step(rank, model, optimizer, x, y):
        optimizer.param_groups[0]["lr"] = 0.1 * (1 + rank.index)
        rank.backward(F.cross_entropy(model(x), y))

    assert with_hpcps(train(step)).is_uneven


@pytest.mark.slow
def test_a_script_that_cuts_its_own_micro_batches_stays_even():
    def step(rank, model, optimizer, x, y):
        for inputs, targets in zip(x.split(4), y.split(4), strict=True):
            rank.backward(F.cross_entropy(model(inputs), targets, reduction="sum") / 100)

    run = with_hpcps(train(step, size=192))
    torch.testing.assert_close(run.results[0], with_torch(train(step, size=192))[0], atol=1e-10, rtol=0)
    assert not run.is_uneven and "slices the samples" in run.warnings


def test_passes_that_follow_the_batch_size_end_the_job():
    def step(rank, model, optimizer, x, y):
        optimizer.param_groups[0]["lr"] = 0.0  # or the replicas would drift apart first
        for _ in range(len(x) // 4):
            rank.backward(F.cross_entropy(model(x), y))

    with pytest.raises(DataError, match="worker 0 makes more backward passes per batch than worker 1"):
        with_hpcps(train(step, size=400))


def test_a_short_lead_of_one_worker_is_tolerated():
    guard = PassGuard()
    for is_new in itertools.islice(itertools.cycle([[1, 0], [0, 1], [1, 1]]), 300):
        guard.note(np.array(is_new))
    with pytest.raises(DataError, match="more backward passes"):
        for _ in range(4):
            guard.note(np.array([1, 0]))


@pytest.mark.slow
def test_two_passes_per_batch_with_a_loader_worker_and_a_short_last_batch():
    def step(rank, model, optimizer, x, y):
        rank.backward(F.cross_entropy(model(x), y))
        rank.backward(F.cross_entropy(model(-x), y))

    script = train(step, size=202, num_workers=1)
    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    assert run.is_uneven and not run.warnings


def test_the_phases_of_a_step_with_two_losses():
    events = [Event.BATCH_BEGINS, Event.LOSS_IS_READ, Event.BACKWARD_ENDS, Event.LOSS_IS_READ, Event.JOB_CLOSES]
    phases = itertools.accumulate([*events, Event.BATCH_BEGINS], Phase.after, initial=Phase.BETWEEN_BATCHES)
    names = "BETWEEN_BATCHES FORWARD BACKWARD BETWEEN_BATCHES REPEATED_BACKWARD CLOSED CLOSED"
    assert [phase.name for phase in phases] == names.split()
