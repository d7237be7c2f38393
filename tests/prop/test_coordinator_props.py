"""Each sample of each epoch goes to one worker once, for any speeds, sizes, modes, groupings and order of reports.

No worker waits forever: the simulated cluster fails when none can make progress.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from cluster import Cluster, Worker
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.coordinator.regrouping import Facts, Regrouping
from hpcps.coordinator.state_machine import Coordinator
from hpcps.core.config import CapacityConfig, DataConfig, GroupingConfig, PartitionConfig, RunConfig, StalenessConfig
from hpcps.core.layout import Grouping
from hpcps.policy.grouping import GroupingDecision
from hpcps.protocol.batch_messages import LoaderOpen


def form_any_groups(regrouping: Regrouping, rng: random.Random, change_frac: float) -> None:
    """In place of the policy: any groups at any time."""

    def decide(facts: Facts, num_steps: int) -> GroupingDecision:
        groups: dict[int, list[int]] = {}
        for rank in facts:
            groups.setdefault(rng.randrange(len(facts)), []).append(rank)
        return GroupingDecision(grouping=Grouping.of(groups.values(), generation=regrouping.grouping.generation + 1))

    regrouping._due = lambda num_steps, measured: measured and rng.random() <= change_frac
    regrouping._decide = decide


def job(
    rng: random.Random,
    *,
    num_workers: int,
    num_samples: int,
    batch: int,
    mode: str,
    ssp: int,
    heterogeneous: bool = True,
    with_prior: bool = False,
    min_batch_size: int = 1,
    group_size: int = 0,
) -> tuple[Coordinator, list[Worker]]:
    speeds = [float(rng.choice([1, 1.1, 2, 4, 5])) for _ in range(num_workers)]
    config = RunConfig(
        sync_mode=mode,
        sync_group_size=group_size,
        heterogeneous=heterogeneous,
        capacity=CapacityConfig(prior=tuple(speeds) if with_prior else (), interval_steps=10),
        partition=PartitionConfig(min_batch_size=min_batch_size),
        grouping=GroupingConfig(hold_steps=1),
        staleness=StalenessConfig(ssp=ssp),
        data=DataConfig(lease_steps=rng.choice([0, 1, 3, 16])),
    )
    workers = [Worker(rank + 1, unit_s=0.01 / speeds[rank]) for rank in range(num_workers)]
    made = Coordinator(config, [worker.rank for worker in workers], report=lambda event: None)
    for worker in workers:
        made.on_loader(LoaderOpen(rank=worker.rank, loader=0, num_samples=num_samples, global_batch=batch, trains=True))
    return made, workers


def check(cluster: Cluster, num_samples: int) -> None:
    for epoch in range(cluster.num_epochs):
        assert sorted(cluster.used[epoch]) == list(range(num_samples))
        assert len(cluster.lengths[epoch]) == 1, "scripts count different steps"
    for worker in cluster.workers.values():
        assert worker.seen == sorted(worker.seen), "a worker was sent back to an older grouping"


@pytest.mark.slow
@settings(deadline=None, max_examples=60, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    num_workers=st.integers(1, 5),
    num_samples=st.integers(1, 400),
    batch=st.integers(1, 24),
    mode=st.sampled_from(["sync", "async", "hybrid"]),
    heterogeneous=st.booleans(),
    with_prior=st.booleans(),
    min_batch_size=st.integers(0, 2),
    group_size=st.integers(0, 3),
    ahead=st.integers(1, 4),
    ssp=st.sampled_from([0, 0, 1, 3]),
    barrier=st.booleans(),
)
def test_every_sample_of_an_epoch_is_handed_out_once(
    seed: int,
    num_workers: int,
    num_samples: int,
    batch: int,
    mode: str,
    heterogeneous: bool,
    with_prior: bool,
    min_batch_size: int,
    group_size: int,
    ahead: int,
    ssp: int,
    barrier: bool,
) -> None:
    rng = random.Random(seed)
    made, workers = job(
        rng,
        num_workers=num_workers,
        num_samples=num_samples,
        batch=batch,
        mode=mode,
        ssp=ssp,
        heterogeneous=heterogeneous,
        with_prior=with_prior,
        min_batch_size=min_batch_size,
        group_size=group_size,
    )
    cluster = Cluster(made, workers, ahead=ahead, num_epochs=2, rng=rng, barrier=barrier, is_timed=True)
    cluster.run()
    check(cluster, num_samples)


def regroup_at_random(
    seed: int,
    *,
    num_workers: int,
    num_samples: int,
    batch: int,
    ahead: int,
    ssp: int,
    barrier: bool,
    leave_at: Sequence[int] = (),
) -> Cluster:
    rng = random.Random(seed)
    made, workers = job(rng, num_workers=num_workers, num_samples=num_samples, batch=batch, mode="hybrid", ssp=ssp)
    form_any_groups(made._regrouping, rng, rng.choice([0.05, 0.3, 1.0]))
    cluster = Cluster(
        made, workers, ahead=ahead, num_epochs=3, rng=rng, barrier=barrier, leave_at=leave_at, is_timed=True
    )
    cluster.run()
    return cluster


@pytest.mark.slow
@settings(deadline=None, max_examples=40, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    num_workers=st.integers(2, 5),
    num_samples=st.integers(100, 900),
    batch=st.integers(2, 24),
    ahead=st.integers(1, 4),
    ssp=st.sampled_from([0, 1, 2, 5]),
    barrier=st.booleans(),
)
def test_samples_are_handed_out_once_over_any_number_of_regroupings(
    seed: int, num_workers: int, num_samples: int, batch: int, ahead: int, ssp: int, barrier: bool
) -> None:
    cluster = regroup_at_random(
        seed,
        num_workers=num_workers,
        num_samples=num_samples,
        batch=batch,
        ahead=ahead,
        ssp=ssp,
        barrier=barrier,
    )
    check(cluster, num_samples)


@pytest.mark.slow
@pytest.mark.parametrize("ssp", [0, 2])
def test_a_run_may_regroup_very_often(ssp: int) -> None:
    cluster = regroup_at_random(5, num_workers=4, num_samples=4000, batch=8, ahead=2, ssp=ssp, barrier=False)
    check(cluster, 4000)
    assert cluster.num_regroupings > 50


@pytest.mark.slow
@settings(deadline=None, max_examples=40, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    num_workers=st.integers(2, 5),
    ahead=st.integers(1, 4),
    ssp=st.sampled_from([0, 1, 4]),
    barrier=st.booleans(),
    leave_at=st.lists(st.integers(1, 80), min_size=3, max_size=3),
)
def test_groups_that_leave_an_epoch_early_block_no_others(
    seed: int, num_workers: int, ahead: int, ssp: int, barrier: bool, leave_at: list[int]
) -> None:
    cluster = regroup_at_random(
        seed,
        num_workers=num_workers,
        num_samples=600,
        batch=8,
        ahead=ahead,
        ssp=ssp,
        barrier=barrier,
        leave_at=leave_at,
    )
    for epoch in range(cluster.num_epochs):
        assert len(set(cluster.used[epoch])) == len(cluster.used[epoch])
