"""The proposals that the workers of a DDP script get from a running coordinator, for stated step times."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from ranks import run_ranks

from hpcps.core.config import RunConfig
from hpcps.ddp.balancing.timing import AssignmentClient, LoaderSize
from hpcps.runtime.job import Job


def proposals(shapes: Sequence[LoaderSize]) -> list[tuple[int, ...]]:
    """Return what workers of speeds 3:1 propose in each step, for the next one."""

    def worker(job: Job) -> list[int]:
        feed = AssignmentClient(job.loop)
        take = job.loop.metrics.take
        finished: list[list[float]] = []
        job.loop.metrics.take = lambda: take() | {"timed": finished.pop() if finished else []}
        sizes = [32]
        for shape in shapes:
            job.loop.client.wait_for_workers("the agreement")
            sizes.append(feed.proposal or 32)
            feed.advance(shape)
            finished.append([float(sizes[-2]), sizes[-2] * (0.01, 0.03)[job.worker_index]])
        return sizes[1:]

    return list(zip(*run_ranks(worker, num_workers=2, config=RunConfig(heterogeneous=True)).results, strict=True))


@pytest.mark.parametrize("num_batches", [0, 7, 21])
def test_the_fifth_step_is_balanced(num_batches: int) -> None:
    assert proposals([LoaderSize(64, num_batches, True)] * 45) == [(32, 32)] * 3 + [(48, 16)] * 42


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [1, 2, 5, 11])
def test_a_script_may_change_loaders_at_any_step(num_steps: int) -> None:
    shapes = [LoaderSize(64, 100, True), LoaderSize(64, 100), LoaderSize(64, 1, True)]
    found = proposals([shapes[step // num_steps % 3] for step in range(70)])
    assert set(found) == {(32, 32), (48, 16)}
