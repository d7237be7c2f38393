"""What a script may do by accident: it ends in the right result or in an error that says what to do."""

from __future__ import annotations

import contextlib
import functools
import time
from typing import Any

import numpy as np
import pytest
import torch
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CommConfig, PartitionConfig, RunConfig, StalenessConfig
from hpcps.errors import DataError, PlanError
from hpcps.protocol.batch_messages import StepDropped
from hpcps.runtime.job import Job
from hpcps.worker.step_agreement import StepAgreement

pytestmark = pytest.mark.usefixtures("both_places")

NO_DECAY = StalenessConfig(decay="none")


def made(job: Job, *, lr: float = 0.1) -> tuple[torch.nn.Linear, ht.DistributedOptimizer]:
    model = torch.nn.Linear(1, 1, bias=False)
    with torch.no_grad():
        model.weight.zero_()
    return model, ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=lr), model, job)


def ones(num_samples: int) -> TensorDataset:
    return TensorDataset(torch.ones(num_samples, 1))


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


def test_a_batch_that_one_worker_skips_counts_for_the_others() -> None:
    """Worker 1 leaves out its fourth batch; the step's mean is then over worker 0's samples, as in one process."""

    def worker(job: Job) -> list[float]:
        model, optimizer = made(job)
        seen = []
        for _ in job.epochs(1):
            for index, (x,) in enumerate(ht.DistributedLoader(ones(40), 4, job)):
                if job.worker_index == 1 and index == 3:
                    continue
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
                seen.append(model.weight.item())
        return [*seen, model.weight.item()]

    outcome = run_ranks(worker, num_workers=2)
    assert [len(seen) for seen in outcome.results] == [11, 10]
    assert outcome.results[0][-1] == outcome.results[1][-1] == pytest.approx(-1.0)


@pytest.mark.parametrize("gradients", ["whole", "owned"])
@pytest.mark.parametrize("skipped", [3, 9])
def test_a_step_without_a_backward_is_that_batchs_step(skipped: int, gradients: str) -> None:
    """Worker 1 leaves out the backward alone, once in the middle and once at the end."""

    def worker(job: Job) -> tuple[float, int]:
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        wrapped = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = ht.DistributedOptimizer(wrapped, model, job, gradients=gradients)  # type: ignore[arg-type]
        for _ in job.epochs(1):
            for index, (x,) in enumerate(ht.DistributedLoader(ones(40), 4, job)):
                loss = model(x).mean() * (float("nan") if job.worker_index == 1 and index == skipped else 1.0)
                optimizer.zero_grad()
                if loss.isfinite():
                    loss.backward()
                optimizer.step()
        return model.weight.item(), job.num_steps

    assert run_ranks(worker, num_workers=2, timeout_s=10).results == [(pytest.approx(-1.0), 10)] * 2


def test_a_step_without_its_last_backward_is_the_mean_of_what_was_accumulated() -> None:
    """Worker 1 leaves it out. All samples are alike, so the mean gradient is the same whoever has a part in it."""

    def worker(job: Job) -> torch.Tensor:
        model = torch.nn.Linear(256, 3, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.3), model, job)
        for index, (x,) in enumerate(ht.DistributedLoader(TensorDataset(torch.ones(16, 256)), 4, job)):
            last = index % 2 == 1
            with contextlib.nullcontext() if last else optimizer.no_sync():
                if job.worker_index != 1 or index != 1:
                    (model(x).mean() / 2).backward()
            if last:
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return model.weight.detach()

    config = RunConfig(comm=CommConfig(shard_bytes=1024))
    for weight in run_ranks(worker, num_workers=2, config=config, timeout_s=10).results:
        torch.testing.assert_close(weight, torch.full((3, 256), -0.2))


@pytest.mark.full(ci=4)
@pytest.mark.parametrize("num_workers", [1, 2, 3])
@pytest.mark.parametrize("skipped", range(4))
def test_all_may_skip_a_batch_of_those_that_they_accumulate(skipped: int, num_workers: int) -> None:
    """As one process does: what it has waits for the next step, and a last part of it for none."""

    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for index, (x,) in enumerate(ht.DistributedLoader(ones(40), 4, job)):
            if index == skipped:
                continue
            last = index % 4 == 3
            with contextlib.nullcontext() if last else optimizer.no_sync():
                model(x).mean().backward()
            if last:
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return model.weight.item()

    for found in run_ranks(worker, num_workers=num_workers, timeout_s=10).results:
        assert found == pytest.approx(-0.7)


@pytest.mark.full(ci=4)
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("skipped", [(0,), (1,), (1, 2), (3,)])
def test_a_step_without_no_sync_keeps_the_weight_from_before_a_skipped_batch(
    skipped: tuple[int, ...], mode: str
) -> None:
    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for index, (x,) in enumerate(ht.DistributedLoader(ones(32), 4, job)):
            if index in skipped:
                continue
            model(x).mean().backward()
            if index % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return model.weight.item()

    config = RunConfig(sync_mode=mode, heterogeneous=False)
    outcome = run_ranks(worker, num_workers=2, config=config, timeout_s=10)
    assert outcome.applied_weight == 4 * (8 - len(skipped))
    if mode == "sync":
        assert outcome.results == pytest.approx([-0.1 * (8 - len(skipped))] * 2)


def skip_alone(skipped: int, num_batches: int, *, first: int = 1, every: int = 2, mode: str = "sync") -> list[float]:
    """The second worker skips a batch; the others of its group step after one of ``every``."""

    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for index, (x,) in enumerate(ht.DistributedLoader(ones(8 * num_batches), 8, job)):
            if job.worker_index == 1 and index == skipped:
                continue
            last = index % every == first
            with contextlib.nullcontext() if last else optimizer.no_sync():
                model(x).mean().backward()
            if last:
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return model.weight.item()

    num_workers = 2 if mode == "sync" else 4
    prior = CapacityConfig(prior=(1.0,) * num_workers)
    config = RunConfig(sync_mode=mode, heterogeneous=mode != "sync", sync_group_size=2, capacity=prior)
    return run_ranks(worker, num_workers=num_workers, config=config, timeout_s=10).results


def test_one_worker_may_skip_a_batch_that_the_others_accumulate() -> None:
    """It has a smaller part in the mean of that step, as with DDP."""
    for found in skip_alone(skipped=2, num_batches=4):
        assert found == pytest.approx(-0.4)


def test_the_first_accumulated_batch_does_not_announce_later_ones() -> None:
    with pytest.raises(DataError, match="cannot reduce gradients .* workers are at different batches"):
        skip_alone(skipped=0, num_batches=4)


@pytest.mark.full(ci=4)
@pytest.mark.parametrize(
    ("skipped", "num_batches", "options"),
    [(1, 4, {}), (3, 4, {}), (3, 6, {}), (3, 4, {"mode": "hybrid"}), (4, 5, {"first": 0, "every": 4})],
)
def test_a_batch_that_one_worker_skips_and_the_others_step_after_is_an_error(
    skipped: int, num_batches: int, options: dict[str, Any]
) -> None:
    with pytest.raises(DataError, match="rank 2 skipped the last batch of a|one skipped the first or the last batch"):
        skip_alone(skipped, num_batches, **options)


def test_that_error_is_also_raised_if_the_skipping_worker_finishes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its last collective must not meet the reduction that the other worker has begun."""
    on_dropped = StepAgreement.on_dropped

    def late(*args: Any) -> None:
        time.sleep(0.3)
        on_dropped(*args)

    monkeypatch.setattr(StepAgreement, "on_dropped", late)
    with pytest.raises(DataError, match="rank 2 skipped the last batch of a"):
        skip_alone(4, 5, first=0, every=4)


def test_one_worker_may_skip_a_batch_that_is_computed_in_parts() -> None:
    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for index, (x,) in enumerate(ht.DistributedLoader(ones(40), 4, job)):
            if job.worker_index != 1 or index != 3:
                with optimizer.no_sync():
                    (model(x[:1]).mean() / 2).backward()
                (model(x[1:]).mean() / 2).backward()
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return model.weight.item()

    assert run_ranks(worker, num_workers=2, timeout_s=10).results == pytest.approx([-1.0] * 2)


def test_one_worker_may_skip_a_batch_while_it_accumulates() -> None:
    def worker(job: Job) -> float:
        model, optimizer = made(job)
        for index, (x,) in enumerate(ht.DistributedLoader(ones(16), 4, job)):
            with contextlib.nullcontext() if index == 3 else optimizer.no_sync():
                if index != 1:
                    model(x).mean().backward()
        optimizer.step()
        return model.weight.item()

    assert run_ranks(worker, num_workers=1).results == pytest.approx([-0.3])


@pytest.mark.parametrize("gradients", ["whole", "owned"])
@pytest.mark.parametrize("num_shards", [1, 3])
def test_a_step_that_one_member_drops_names_it(gradients: str, num_shards: int) -> None:
    """By its own loss, which the others do not know."""

    def worker(job: Job) -> None:
        model = torch.nn.Linear(256, num_shards, bias=False)
        wrapped = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = ht.DistributedOptimizer(wrapped, model, job, gradients=gradients)  # type: ignore[arg-type]
        for index, (x,) in enumerate(ht.DistributedLoader(TensorDataset(torch.ones(64, 256)), 4, job)):
            model(x).mean().backward()
            if index != 5 or job.worker_index != 1:
                optimizer.step()
            optimizer.zero_grad()

    with pytest.raises(DataError, match=r"cannot make this step at rank .: rank 2 dropped it after backward; .*any"):
        run_ranks(worker, num_workers=3, config=RunConfig(comm=CommConfig(shard_bytes=1024)), timeout_s=10)


def test_a_dropped_step_is_an_error_even_if_it_is_reported_late() -> None:
    """On a busy machine others may have made several steps meanwhile."""

    def worker(job: Job) -> None:
        model, optimizer = made(job)
        client = job.loop.client
        for (x,) in ht.DistributedLoader(ones(16), 4, job):
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        generation, number = client._agreement._committed[1]
        with pytest.raises(DataError, match="cannot make this step at rank 1: rank 9 dropped it after backward"):
            client._on_notification(StepDropped(member=9, generation=generation, number=number))
        client._agreement._dropped = None

    run_ranks(worker, num_workers=1)


def test_a_member_that_steps_while_the_others_accumulate_gets_an_error() -> None:
    """Every backward is summed here; worker 1 leaves out the last one of a step, which the others wait for."""

    def worker(job: Job) -> None:
        model, optimizer = made(job)
        for index, (x,) in enumerate(ht.DistributedLoader(ones(64), 4, job)):
            if index != 5 or job.worker_index != 1:
                (model(x).mean() / 2).backward()
            if index % 2 == 1:
                optimizer.step()
                optimizer.zero_grad()

    with pytest.raises(DataError, match=r"this step at rank 2: rank . adds another gradient to this one; .*any"):
        run_ranks(worker, num_workers=3, timeout_s=10)


def test_workers_may_agree_to_drop_a_step_or_to_leave_the_loop() -> None:
    def worker(job: Job) -> tuple[float, int]:
        model, optimizer = made(job)
        num_batches = 0
        for index, (x,) in enumerate(ht.DistributedLoader(ones(61), 4, job)):
            num_batches += 1
            model(x).mean().backward()
            if not job.any(index == 5 and job.worker_index == 1):
                optimizer.step()
            optimizer.zero_grad()
            if job.any(index == 9 and job.worker_index == 0):
                break
        job.finish()
        return model.weight.item(), num_batches

    for mode in ("sync", "async"):
        results = run_ranks(worker, num_workers=3, config=RunConfig(sync_mode=mode, staleness=NO_DECAY)).results
        assert results == [(pytest.approx(-0.9), 10)] * 3


class Fails(torch.autograd.Function):
    """A layer whose backward runs out of memory when it is told to."""

    @staticmethod
    def forward(context: Any, x: torch.Tensor, fails: bool) -> torch.Tensor:
        context.fails = fails
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        if context.fails:
            raise torch.OutOfMemoryError("out of memory")
        return gradient, None


@pytest.mark.full(ci=1)
@pytest.mark.parametrize("gradients", ["whole", "owned"])
@pytest.mark.parametrize("place", [0, 1, 2, 3], ids=["at once", "halfway", "late", "at the end"])
@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("loss", ["mean", "sum"])
def test_a_backward_that_fails_on_one_worker_is_discarded_for_that_worker(
    gradients: str, place: int, forgets: bool, loss: str
) -> None:
    """All samples are alike, so the mean gradient is the same whoever has a part in it."""

    def worker(job: Job) -> torch.Tensor:
        torch.manual_seed(1)
        layers = [torch.nn.Linear(20, 20, bias=False, dtype=torch.float64) for _ in range(3)]
        model = torch.nn.Sequential(*layers)
        for layer in layers:
            torch.nn.init.eye_(layer.weight)
        wrapped = torch.optim.SGD(model.parameters(), lr=0.001)
        settings: dict[str, Any] = {"gradients": gradients, "loss": loss}
        optimizer = ht.DistributedOptimizer(wrapped, model, job, **settings)
        data = TensorDataset(torch.ones(64, 20, dtype=torch.float64))
        for index, (x,) in enumerate(ht.DistributedLoader(data, 4, job)):
            fails = job.worker_index == 1 and index in (0, 5, 6, 11)
            try:
                optimizer.zero_grad()
                x = Fails.apply(x.requires_grad_(), fails and place == 3)
                for number, layer in enumerate(layers):
                    x = Fails.apply(layer(x), fails and number == 2 - place)
                (x.mean() if loss == "mean" else x.mean(1).sum()).backward()
            except torch.OutOfMemoryError:
                if forgets:
                    optimizer.zero_grad()
                continue
            optimizer.step()
        job.finish()
        return torch.cat([layer.weight.detach() for layer in layers])

    config = RunConfig(comm=CommConfig(shard_bytes=1024))
    results = run_ranks(worker, num_workers=2, config=config, timeout_s=20).results
    torch.testing.assert_close(results[0], results[1])
    if loss == "mean":
        (alone,) = run_ranks(worker, num_workers=1, config=config).results
        torch.testing.assert_close(results[0], alone, rtol=0, atol=1e-12)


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


@pytest.mark.full(ci=1)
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


@pytest.mark.full(ci=1)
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
