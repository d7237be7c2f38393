"""What a script may do by accident: it ends in the right result or in an error that says what to do."""

from __future__ import annotations

import contextlib
import functools

import numpy as np
import pytest
import torch
from mistake_scripts import NO_DECAY, made, ones
from ranks import run_ranks

import hpcps
import hpcps.torch as ht
from hpcps.core.config import PartitionConfig, RunConfig
from hpcps.errors import DataError, PlanError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")


def test_an_undefined_gradient_of_weight_zero_is_not_propagated() -> None:
    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for (x,) in ht.DistributedLoader(ones(8), 4, job):
            optimizer.zero_grad()
            bad = job.worker_index == 1
            optimizer.set_batch_weight(0.0 if bad else 2.0)
            (model(x).mean() * (float("nan") if bad else 1.0)).backward()
            optimizer.step()
        return model.weight.item()

    assert run_ranks(worker, num_workers=2).results == pytest.approx([-0.2, -0.2])


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_schedule_that_follows_each_workers_own_loss_is_an_error(mode: str) -> None:
    def worker(job: Job) -> None:
        model, optimizer = made(job)
        schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        loader = ht.DistributedLoader(ones(16), 4, job)
        for epoch in job.epochs(4):
            for (x,) in loader:
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
            schedule.step(epoch if job.worker_index == 1 else -epoch)

    with pytest.raises(DataError, match=r"its optimizer has 0\.0?1 where .* rank . has 0\.0?1, .*job.mean\(loss\)"):
        run_ranks(worker, num_workers=3, config=RunConfig(sync_mode=mode), timeout_s=10)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_worker_that_ends_early_is_named(mode: str) -> None:
    """Its own validation loss was good enough; the others would wait for it."""

    def worker(job: Job) -> None:
        model, optimizer = made(job)
        loader = ht.DistributedLoader(ones(64), 4, job)
        for epoch in job.epochs(4):
            for (x,) in loader:
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
            if epoch == 1 and job.worker_index == 1:
                break

    with pytest.raises(
        DataError, match=r"cannot continue at rank .*(while rank 2 ends the job|it ends the job, while)"
    ):
        run_ranks(worker, num_workers=3, config=RunConfig(sync_mode=mode), timeout_s=10)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_pushes_arrive_even_if_the_script_just_exits(mode: str) -> None:
    def worker(job: Job) -> None:
        model, optimizer = made(job)
        for (x,) in ht.DistributedLoader(ones(40), 4, job):
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()

    for seed in range(4):
        config = RunConfig(sync_mode=mode, seed=seed)
        outcome = run_ranks(worker, num_workers=2, config=config)
        assert outcome.applied_weight == 40


def test_clearing_gradients_in_place_leaves_the_push_alone() -> None:
    """The flat gradients are the push's buffer until it has left, so they may not be zeroed before."""

    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for _ in job.epochs(1):
            for (x,) in ht.DistributedLoader(ones(20), 2, job):
                optimizer.zero_grad(set_to_none=False)
                model(x).mean().backward()
                optimizer.step()
        return model.weight.item()

    config = RunConfig(sync_mode="async", staleness=NO_DECAY)
    assert run_ranks(worker, num_workers=1, config=config).results == pytest.approx([-1.0])


def test_a_model_that_moves_after_the_optimizer_was_made_still_trains() -> None:
    def worker(job: Job) -> float:
        model, optimizer = made(job)
        model.weight.data = model.weight.data.clone()
        for _ in job.epochs(1):
            for (x,) in ht.DistributedLoader(ones(20), 2, job):
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
        return model.weight.item()

    assert run_ranks(worker, num_workers=2).results == pytest.approx([-1.0, -1.0])


def test_weights_changed_where_servers_have_newer_ones_are_refused() -> None:
    def worker(job: Job) -> None:
        model, optimizer = made(job)
        for (x,) in ht.DistributedLoader(ones(40), 4, job):
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            model.load_state_dict({"weight": torch.ones(1, 1)})

    with pytest.raises(DataError, match="the script changed weights by itself, .* train in sync mode without overlap"):
        run_ranks(worker, num_workers=2, config=RunConfig(sync_mode="async"))


@pytest.mark.usefixtures("on_servers")
def test_a_parameter_that_was_frozen_at_first_is_refused() -> None:
    def worker(job: Job) -> None:
        model = torch.nn.Linear(1, 1)
        model.bias.requires_grad_(False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        model.bias.requires_grad_(True)
        for (x,) in ht.DistributedLoader(ones(8), 4, job):
            model(x).mean().backward()
            optimizer.step()

    with pytest.raises(DataError, match="a parameter was frozen when .* freeze after making the optimizer"):
        run_ranks(worker, num_workers=2)


def test_weights_on_some_workers_only_are_refused() -> None:
    def worker(job: Job) -> None:
        model, optimizer = made(job)
        for (x,) in ht.DistributedLoader(ones(8), 4, job):
            if job.worker_index == 0:
                optimizer.set_batch_weight(3.0)
            model(x).mean().backward()
            optimizer.step()

    with pytest.raises(DataError, match="1 of 2 workers called set_batch_weight"):
        run_ranks(worker, num_workers=2)


@pytest.mark.parametrize("num_workers", [1, 2])
def test_batches_of_weights_accumulate_inside_no_sync_alone(num_workers: int) -> None:
    """Gradients 0, 1, 2 and 3 of weights 1 to 4 have the mean 2."""

    def worker(job: Job, *, syncs: bool) -> float:
        model, optimizer = made(job, lr=1.0)
        for _ in range(2):
            for number in range(4):
                optimizer.set_batch_weight(number + 1)
                with contextlib.nullcontext() if syncs or number == 3 else optimizer.no_sync():
                    (number * model.weight.sum()).backward()
            optimizer.step()
            optimizer.zero_grad()
        return model.weight.item()

    found = run_ranks(functools.partial(worker, syncs=False), num_workers=num_workers).results
    assert found == pytest.approx([-4.0] * num_workers)
    with pytest.raises(DataError, match=r"cannot add to a gradient .* put all backward calls .* optimizer\.no_sync"):
        run_ranks(functools.partial(worker, syncs=True), num_workers=num_workers)


def test_a_batch_over_all_caps_is_refused_at_once() -> None:
    def worker(job: Job) -> None:
        for _ in ht.DistributedLoader(ones(64), 64, job):
            pass

    with pytest.raises(PlanError, match="4 workers of at most 8 samples hold 32, the global batch is 64"):
        run_ranks(worker, num_workers=4, config=RunConfig(partition=PartitionConfig(max_batch_size=8)))


def test_one_process_shows_its_progress(capsys: pytest.CaptureFixture[str]) -> None:
    with hpcps.init(log={"progress_s": 1e-6}) as job:
        model, optimizer = made(job)
        for _ in job.epochs(2):
            for (x,) in ht.DistributedLoader(ones(64), 4, job):
                optimizer.zero_grad()
                loss = model(x).mean()
                loss.backward()
                optimizer.step()
                job.log(loss=loss)
    shown = capsys.readouterr().err
    assert "hpcps: epoch 1/2, " in shown and "samples/s, loss -0." in shown
    assert np.isclose(model.weight.item(), -3.2)


@pytest.mark.parametrize(
    ("config", "said"),
    [
        (RunConfig(sync_mode="hybrid", heterogeneous=True), "heterogeneous, sync_mode=hybrid: no effect without"),
        (RunConfig(), ""),
    ],
)
def test_settings_that_need_a_loader_say_so(config: RunConfig, said: str, caplog: pytest.LogCaptureFixture) -> None:
    def worker(job: Job) -> None:
        model, optimizer = made(job)
        for _ in range(3):
            model(torch.ones(2, 1)).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        job.finish()

    run_ranks(worker, num_workers=2, config=config)
    warnings = [record.message for record in caplog.records if "DistributedLoader" in record.message]
    assert (len(warnings), "".join(warnings).startswith(said)) == (bool(said), True)


def test_numbers_added_up_inside_an_evaluation_are_never_mixed_with_others() -> None:
    """The last batch has 2 samples for 3 workers: the third one's next sum is another."""

    def worker(job: Job) -> int:
        seen = 0
        for (x,) in ht.DistributedLoader(ones(10), 4, job, train=False):
            seen += int(job.sum(len(x)))
        return int(job.sum(seen))

    with pytest.raises(DataError, match="adds up numbers in batch 3 of an evaluation"):
        run_ranks(worker, num_workers=3)


def test_workers_that_split_their_data_differently_are_detected() -> None:
    """Nobody seeded ``random_split``: what one worker validates on, another trains on."""

    def worker(job: Job) -> None:
        draw = torch.Generator().manual_seed(job.worker_index)
        train, _ = torch.utils.data.random_split(ones(40), [30, 10], generator=draw)
        ht.DistributedLoader(train, 10, job)
        job.barrier()

    with pytest.raises(DataError, match="differ from those of the other workers; call torch.manual_seed"):
        run_ranks(worker, num_workers=2)


def test_torch_options_with_another_meaning_name_their_replacement() -> None:
    def worker(job: Job) -> None:
        ht.DistributedLoader(ones(8), 4, job, persistent_workers=True, generator=torch.Generator(), timeout=0)
        with pytest.raises(TypeError, match="write global_batch, the samples of a step over all workers"):
            ht.DistributedLoader(ones(8), 4, job, batch_size=4)
        with pytest.raises(TypeError, match="'colour': there is no such option"):
            ht.DistributedLoader(ones(8), 4, job, colour=1)
        with pytest.raises(DataError, match="a tensor of 3 elements"):
            job.sum(torch.ones(3))

    run_ranks(worker, num_workers=1)
