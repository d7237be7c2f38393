"""Workers train on the same batches, however many a plan covers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.coordinator.service import CoordinatorService
from hpcps.coordinator.state_machine import Coordinator
from hpcps.core.config import CapacityConfig, CheckpointConfig, DataConfig, RunConfig
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import StepReport
from hpcps.runtime.job import Job

NUM_SAMPLES, BATCH = 12 * 40 + 5, 12


def config_of(lease_steps: int = 8, **settings: Any) -> RunConfig:
    return RunConfig(data=DataConfig(lease_steps=lease_steps), **settings)


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> list[StepReport]:
    seen, on_report = [], Coordinator.on_report
    monkeypatch.setattr(Coordinator, "on_report", lambda self, each: seen.append(each) or on_report(self, each))
    return seen


def train(job: Job, *, stop: int | None = None, **loading: Any) -> tuple[torch.Tensor, list[list[int]]]:
    """Each use of a sample moves a number of its own. Returns those numbers and this worker's batches."""
    model, batches = torch.nn.ParameterList([torch.zeros(NUM_SAMPLES)]), []
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job, loss="sum")
    loader = ht.DistributedLoader(torch.arange(NUM_SAMPLES), BATCH, job, **loading)
    for _ in job.epochs(2):
        for indices in loader:
            optimizer.zero_grad()
            model[0][indices].sum().backward()
            optimizer.step()
            batches.append(indices.tolist())
            if loader.batch_index + 1 == stop:
                break
    job.finish()
    return model[0].detach(), batches


@pytest.mark.slow
@pytest.mark.parametrize("stop", [None, 19, 26])
@pytest.mark.parametrize("prefetch_steps", [1, 2, 5])
def test_the_length_of_plans_changes_only_the_number_of_reports(
    stop: int | None, prefetch_steps: int, reports: list[StepReport], monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, on_done = [], CoordinatorService.on_done
    monkeypatch.setattr(
        CoordinatorService, "on_done", lambda self, done: counts.append(self.state.num_batches) or on_done(self, done)
    )
    found = []
    for lease_steps in (1, 16):
        reports.clear()
        config = RunConfig(data=DataConfig(lease_steps=lease_steps, prefetch_steps=prefetch_steps))
        results = run_ranks(lambda job: train(job, stop=stop), num_workers=3, config=config).results
        found.append(([batches for _, batches in results], counts[-1], len(reports)))
    assert found[0][:2] == found[1][:2]
    assert found[0][1] == 2 * (stop or 41), "only the batches that the scripts got count"
    assert found[1][2] < (0.5 if prefetch_steps < 5 else 1) * found[0][2]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_every_sample_is_used_once_while_sizes_and_groups_change(mode: str) -> None:
    config = config_of(sync_mode=mode, sync_group_size=2 * (mode == "hybrid"), heterogeneous=True)
    results = run_ranks(train, num_workers=4, config=config).results
    assert sorted(index for _, batches in results for batch in batches for index in batch) == sorted(
        2 * list(range(NUM_SAMPLES))
    )
    assert mode != "sync" or results[0][0].tolist() == [-2.0] * NUM_SAMPLES


@pytest.mark.slow
def test_a_samplers_end_is_not_passed() -> None:
    def worker(job: Job) -> torch.Tensor:
        return train(job, sampler=list(range(NUM_SAMPLES))[::-1])[0]

    assert run_ranks(worker, num_workers=3, config=config_of(32)).results[0].tolist() == [-2.0] * NUM_SAMPLES


def test_a_worker_that_leaves_alone_is_named_although_the_others_do_not_report() -> None:
    with pytest.raises(DataError, match="rank 1 left it after 20 batches"):
        run_ranks(lambda job: train(job, stop=20 if job.is_first else None), num_workers=3, config=config_of(32))


@pytest.mark.parametrize("is_first", [True, False])
def test_a_worker_that_leaves_alone_is_named_if_its_next_gradient_arrives_before_the_coordinator_knows(
    is_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Coordinator, "_tell_groups", lambda *_: None)
    leaver, other = (1, 2) if is_first else (2, 1)
    with pytest.raises(DataError, match=f"at rank {other}: rank {leaver} left it after 20 batches"):
        run_ranks(
            lambda job: train(job, stop=20 if job.is_first == is_first else None), num_workers=2, config=config_of(32)
        )


@pytest.mark.slow
def test_a_checkpoint_ends_a_plan_and_resumes(tmp_path: Path) -> None:
    config = config_of(32, checkpoint=CheckpointConfig(dir=str(tmp_path), every="27", keep=9))
    whole = run_ranks(train, num_workers=3, config=config).results
    first, *later = sorted(tmp_path.glob("step-*"))
    assert first.name == "step-00000027"
    for path in later:
        path.rename(path.with_name(f"later-{path.name}"))
    resumed = run_ranks(train, num_workers=3, config=config).results
    assert [batches for _, batches in resumed] == [batches[27:] for _, batches in whole]
    assert resumed[0][0].tolist() == [-2.0] * NUM_SAMPLES


@pytest.mark.slow
def test_a_bound_on_leads_that_begins_during_a_plan_does_not_deadlock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bound returns when a group that had stopped trains again."""
    on_report = Coordinator.on_report

    def bounding(coordinator: Coordinator, request: StepReport) -> list[object]:
        return on_report(coordinator, request) + (coordinator.set_ssp(2) if request.index > 12 else [])

    monkeypatch.setattr(Coordinator, "on_report", bounding)
    results = run_ranks(train, num_workers=4, config=config_of(32, sync_mode="async")).results
    assert [len(batches) for _, batches in results] == [82] * 4


@pytest.mark.slow
def test_a_worker_that_runs_out_of_memory_loses_at_most_one_plan() -> None:
    def lose(job: Job) -> int:
        model, num_failed = torch.nn.ParameterList([torch.zeros(60 * 200)]), 0
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job, loss="sum")
        job.loop.metrics.watch_memory(lambda: None, lambda: num_failed)
        for number, indices in enumerate(ht.DistributedLoader(torch.arange(60 * 200), 60, job)):
            optimizer.zero_grad()
            fails = job.is_first and number >= 66 and len(indices) >= 20
            num_failed += fails
            if job.any(fails):
                continue
            model[0][indices].sum().backward()
            optimizer.step()
        job.finish()
        return num_failed

    config = config_of(32, heterogeneous=True, capacity=CapacityConfig(prior=(2.0, 1.0, 1.0), warmup_steps=500))
    assert 0 < run_ranks(lose, num_workers=3, config=config).results[0] <= 32 + 10
