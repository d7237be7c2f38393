"""Skipped batches, dropped steps and failed backward passes give the right result or a clear error."""

from __future__ import annotations

import contextlib
import time
from typing import Any

import pytest
import torch
from mistake_scripts import NO_DECAY, made, ones
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CommConfig, RunConfig
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import StepDropped
from hpcps.runtime.job import Job
from hpcps.worker.step_agreement import StepAgreement

pytestmark = pytest.mark.usefixtures("both_places")


LONE_SKIP = r"rank 2 has no gradient for a batch that other workers have computed.* job\.any"


@pytest.mark.parametrize("gradients", ["whole", "owned"])
@pytest.mark.parametrize(("skipped", "steps"), [(0, False), (3, True), (9, False)])
def test_a_batch_that_one_worker_skips_is_refused_before_its_update(skipped: int, steps: bool, gradients: str) -> None:
    """Worker 1 leaves out the backward pass, and the step unless it ``steps``."""
    models = []

    def worker(job: Job) -> None:
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        models.append(model)
        wrapped = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = ht.DistributedOptimizer(wrapped, model, job, gradients=gradients)  # type: ignore[arg-type]
        for index, (x,) in enumerate(ht.DistributedLoader(ones(40), 4, job)):
            computes = job.worker_index != 1 or index != skipped
            optimizer.zero_grad()
            if computes:
                model(x).mean().backward()
            if computes or steps:
                optimizer.step()

    with pytest.raises(DataError, match=LONE_SKIP):
        run_ranks(worker, num_workers=2, timeout_s=10)
    assert [model.weight.item() for model in models] == pytest.approx([-0.1 * skipped] * 2)


@pytest.mark.parametrize("syncs", ["last", "always", "never"])
def test_another_number_of_backward_passes_is_refused(syncs: str) -> None:
    """The workers compute their local batches of 6 and 2 samples in pieces of 2."""

    def worker(job: Job) -> None:
        model, optimizer = made(job)
        for (x,) in ht.DistributedLoader(ones(32), 8, job):
            optimizer.zero_grad()
            pieces = x.split(2)
            for number, piece in enumerate(pieces, 1):
                reduces = syncs == "always" or (syncs == "last" and number == len(pieces))
                with contextlib.nullcontext() if reduces else optimizer.no_sync():
                    (model(piece).mean() / len(pieces)).backward()
            optimizer.step()

    config = RunConfig(heterogeneous=True, capacity=CapacityConfig(prior=(3.0, 1.0), rebalance=False))
    with pytest.raises(DataError, match=r"equally many backward passes, .*batch sizes.*job\.any.*micro_batch="):
        run_ranks(worker, num_workers=2, config=config, timeout_s=10)


@pytest.mark.slow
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


@pytest.mark.slow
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


def test_a_batch_that_one_worker_skips_and_the_others_accumulate_is_refused() -> None:
    with pytest.raises(DataError, match=LONE_SKIP):
        skip_alone(skipped=2, num_batches=4)


def test_the_first_accumulated_batch_does_not_announce_later_ones() -> None:
    with pytest.raises(DataError, match="cannot reduce gradients .* workers are at different batches"):
        skip_alone(skipped=0, num_batches=4)


@pytest.mark.slow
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


def test_a_single_worker_may_skip_a_batch_while_it_accumulates() -> None:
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
        generation, number = client.agreement._committed[1]
        with pytest.raises(DataError, match="cannot make this step at rank 1: rank 9 dropped it after backward"):
            client._on_notification(StepDropped(member=9, generation=generation, number=number))
        client.agreement._dropped = None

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

    # The others' message about their step races with the next reduction, which finds the skipped batch too.
    by_message = "this step at rank 2: rank . adds another gradient to this one"
    by_reduction = "rank 2 has no gradient for a batch that other workers have computed"
    with pytest.raises(DataError, match=rf"({by_message}; |{by_reduction}, ).*job\.any"):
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


@pytest.mark.slow
@pytest.mark.parametrize("gradients", ["whole", "owned"])
@pytest.mark.parametrize("place", [0, 1, 2, 3], ids=["at once", "halfway", "late", "at the end"])
@pytest.mark.parametrize("forgets", [False, True])
def test_a_backward_that_fails_is_discarded_if_it_fails_on_all_workers(
    gradients: str, place: int, forgets: bool
) -> None:
    def worker(job: Job, failing: tuple[int, ...] = (0, 1)) -> torch.Tensor:
        torch.manual_seed(1)
        layers = [torch.nn.Linear(20, 20, bias=False, dtype=torch.float64) for _ in range(3)]
        model = torch.nn.Sequential(*layers)
        for layer in layers:
            torch.nn.init.eye_(layer.weight)
        wrapped = torch.optim.SGD(model.parameters(), lr=0.001)
        settings: dict[str, Any] = {"gradients": gradients, "loss": "mean"}
        optimizer = ht.DistributedOptimizer(wrapped, model, job, **settings)
        data = TensorDataset(torch.ones(64, 20, dtype=torch.float64))
        for index, (x,) in enumerate(ht.DistributedLoader(data, 4, job)):
            fails = job.worker_index in failing and index in (5, 6, 11)
            try:
                optimizer.zero_grad()
                x = Fails.apply(x.requires_grad_(), fails and place == 3)
                for number, layer in enumerate(layers):
                    x = Fails.apply(layer(x), fails and number == 2 - place)
                x.mean().backward()
            except torch.OutOfMemoryError:
                if forgets:
                    optimizer.zero_grad()
                continue
            optimizer.step()
        job.finish()
        return torch.cat([layer.weight.detach() for layer in layers])

    config = RunConfig(comm=CommConfig(shard_bytes=1024))
    results = run_ranks(worker, num_workers=2, config=config, timeout_s=20).results
    torch.testing.assert_close(results, run_ranks(worker, num_workers=1, config=config).results * 2, rtol=0, atol=1e-12)
    with pytest.raises(DataError, match=LONE_SKIP):
        run_ranks(lambda job: worker(job, failing=(1,)), num_workers=2, config=config, timeout_s=20)
