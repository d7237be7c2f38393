"""The first steps of a job, and the sizes of a DDP script, with simulated devices and the real coordinator."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from asking import Coordinator

from hpcps.core.config import CapacityConfig, PartitionConfig, RunConfig
from hpcps.protocol.batch_messages import LoaderOpen, StepReport


def open_job(
    num_workers: int, batch: int, *, is_script: bool = False, multiple: int = 0, **capacity: Any
) -> Coordinator:
    config = RunConfig(
        heterogeneous=True, capacity=CapacityConfig(**capacity), partition=PartitionConfig(multiple=multiple)
    )
    job = Coordinator(config, range(num_workers), report=lambda event: None)
    for rank in range(num_workers):
        job.on_loader(
            LoaderOpen(rank=rank, loader=0, num_samples=10**6, global_batch=batch, trains=True, is_script=is_script)
        )
    return job


def ask(job: Coordinator, rank: int, index: int, **fields: Any) -> list[Any]:
    empty = {"timed": [], "logged": [], "sums": [], "weights": [], "staleness": 0, "done": index}
    return job.on_request(StepReport(rank=rank, loader=0, epoch=0, index=index, num_epochs=1, **empty | fields))


def run(
    speeds: Sequence[float],
    batch: int,
    *,
    sample_s: float = 0.01,
    extra_s: Callable[[int, int], float] = lambda rank, step: 0.0,
    noise: float = 0.0,
    seed: int = 0,
    **options: Any,
) -> list[list[int]]:
    """Return the sizes of 30 steps. Each batch is requested two steps ahead."""
    job = open_job(len(speeds), batch, **options)
    rng = random.Random(seed)
    sizes = [[0] * len(speeds) for _ in range(30)]
    for index in range(len(sizes)):
        for rank, speed in enumerate(speeds):
            size = sizes[index - 2][rank]
            seconds = size * sample_s / speed * math.exp(rng.gauss(0, noise)) + extra_s(rank, index - 2)
            for to, response in ask(job, rank, index, timed=[size, seconds] if size else []):
                sizes[index][to] = response.count
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("speeds", [(3, 1), (1, 1.5), (3, 2, 1, 1), (2,) * 15 + (1,)])
@pytest.mark.parametrize("sample_s", [0.01, 0.0002])
def test_a_clear_difference_is_balanced_within_eight_steps(speeds: tuple[float, ...], sample_s: float) -> None:
    for seed in range(3):
        sizes = run(speeds, 32 * len(speeds), sample_s=sample_s, noise=0.03, seed=seed)
        assert max(each[speeds.index(min(speeds))] for each in sizes) == 32, "the straggler's batch never grows"
        for each in sizes[7:]:
            assert max(size / speed for size, speed in zip(each, speeds, strict=True)) < 1.1 * sum(each) / sum(speeds)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [2, 8])
def test_equal_workers_stay_equal_despite_noise_a_slow_start_and_a_stall(num_workers: int) -> None:
    def extra_s(rank: int, step: int) -> float:
        return 3.0 * ((rank, step) in [(0, 0), (1, 6)])

    for seed in range(5):
        sizes = run((1,) * num_workers, 32 * num_workers, extra_s=extra_s, noise=0.05, seed=seed)
        assert sizes == [[32] * num_workers] * 30


@pytest.mark.parametrize("speeds", [(3, 1), (3, 2, 1, 1)])
def test_balancing_begins_within_five_steps_despite_a_slow_first_one(speeds: tuple[float, ...]) -> None:
    sizes = run(speeds, 32 * len(speeds), noise=0.03, extra_s=lambda rank, step: 1.0 * (step == 0))
    assert max(size / speed for size, speed in zip(sizes[4], speeds, strict=True)) < 1.1 * sum(sizes[4]) / sum(speeds)


def test_a_long_start_is_corrected_or_skipped_by_the_setting() -> None:
    def extra_s(rank: int, step: int) -> float:
        return 1.0 * (rank == 1 and step < 4)

    assert run((1, 1), 64, extra_s=extra_s)[10:] == [[32, 32]] * 20
    assert run((1, 1), 64, extra_s=extra_s, drop_steps=4) == [[32, 32]] * 30


def test_a_fixed_cost_is_approached_without_overshoot() -> None:
    slow = [each[1] for each in run((3, 1), 64, extra_s=lambda rank, step: 0.1)]
    assert slow == sorted(slow, reverse=True)
    assert slow[-1] == 16


def test_a_prior_holds_for_the_whole_warm_up() -> None:
    assert run((1, 3), 64, prior=(3.0, 1.0), warmup_steps=500) == [[48, 16]] * 30


def test_a_probe_alternates_its_sizes() -> None:
    assert run((3, 1), 64, probe=True)[:20] == [[40, 24], [24, 40]] * 10
    assert run((1, 1), 64, probe=True, noise=0.3)[-1] != [32, 32]


@pytest.mark.parametrize(
    ("speed", "sample_s", "is_even"), [(1.25, 0.0005, True), (1.25, 0.01, False), (1.6, 0.0005, False)]
)
def test_a_script_with_short_steps_needs_a_larger_gain(speed: float, sample_s: float, is_even: bool) -> None:
    assert (run((speed, 1), 64, is_script=True, sample_s=sample_s)[-1] == [32, 32]) == is_even
    assert run((speed, 1), 64, sample_s=sample_s)[-1] != [32, 32]


@pytest.mark.parametrize("num_workers", [2, 40])
def test_the_first_batches_of_a_script_wait_for_the_last_worker(num_workers: int) -> None:
    job = open_job(num_workers, 80, is_script=True)
    assert all(ask(job, rank, 0) for rank in range(num_workers))
    assert not any(ask(job, rank, 1) for rank in range(1, num_workers))
    assert sorted(rank for rank, _ in ask(job, 0, 1)) == list(range(num_workers))


@pytest.mark.parametrize(("step_s", "length"), [(0.001, 64), (0.07, 4), (0.3, 1)])
def test_plans_grow_while_short_steps_are_steady(step_s: float, length: int) -> None:
    job = open_job(2, 64, is_script=True)
    firsts = [0]
    while (index := firsts[-1]) < 800:
        times = {"sent_s": index * step_s, "step": [1.0]}
        first, second = (response for rank in (0, 1) for _, response in ask(job, rank, index, **times))
        assert first.num_batches == second.num_batches
        firsts.append(index + first.num_batches)
    assert firsts[:16] == list(range(16))
    assert firsts[-1] - firsts[-2] == length
