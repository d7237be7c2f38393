"""The coordinator's assignment of samples to workers, as tables and short scenarios."""

from __future__ import annotations

import itertools
from collections import defaultdict

import pytest
from asking import Coordinator
from ranks import as_read

from hpcps.coordinator.consistency import ControlFlow
from hpcps.core.config import CapacityConfig, PartitionConfig, RunConfig
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import (
    BarrierEnter,
    BarrierLeave,
    BatchAssignment,
    ControlFlowCheck,
    EarlyExit,
    LoaderOpen,
    StepDropped,
    StepReport,
)

Events = list[tuple[str, dict[str, object]]]


def coordinator(
    workers: tuple[int, ...],
    *,
    num_samples: int = 20,
    batch: int = 8,
    trains: bool = True,
    mode: str = "sync",
    heterogeneous: bool = False,
    prior: tuple[float, ...] = (),
    group_size: int = 0,
    events: Events | None = None,
) -> Coordinator:
    config = RunConfig(
        sync_mode=mode,
        sync_group_size=group_size,
        heterogeneous=heterogeneous,
        capacity=CapacityConfig(prior=prior, interval_steps=30),
    )
    log: Events = [] if events is None else events
    made = Coordinator(config, workers, report=lambda event: log.append(as_read(event)))
    for rank in workers:
        made.on_loader(opened(rank, num_samples=num_samples, batch=batch, trains=trains))
    return made


def opened(rank: int, *, num_samples: int = 20, batch: int = 8, trains: bool = True, loader: int = 0) -> LoaderOpen:
    return LoaderOpen(rank=rank, loader=loader, num_samples=num_samples, global_batch=batch, trains=trains)


def request(rank: int, index: int, *, done: int = 0, leaves: bool = False, epoch: int = 0) -> StepReport:
    return StepReport(
        rank=rank,
        loader=0,
        epoch=epoch,
        index=index,
        num_epochs=1,
        timed=[],
        logged=[],
        sums=[],
        weights=[],
        staleness=0,
        done=done,
        leaves=leaves,
    )


def ask(
    made: Coordinator, rank: int, index: int, *, epoch: int = 0, timed: tuple[float, ...] = (), loader: int = 0
) -> BatchAssignment:
    request = StepReport(
        rank=rank,
        loader=loader,
        epoch=epoch,
        index=index,
        num_epochs=2,
        timed=list(timed),
        logged=["loss"],
        sums=[2.0],
        weights=[4.0],
        staleness=rank,
        num_samples=sum(int(work) for work in timed[::2]),
    )
    [(to, assignment)] = made.on_request(request)
    assert to == rank
    assert isinstance(assignment, BatchAssignment)
    return assignment


def spans(made: Coordinator, ranks: tuple[int, ...], index: int, *, epoch: int = 0) -> list[tuple[int, int]]:
    return [
        (assignment.start, assignment.count) for assignment in (ask(made, rank, index, epoch=epoch) for rank in ranks)
    ]


# workers, samples, batch, prior; (start, count) of each worker in each batch
SYNC = [
    ((1, 2), 20, 8, (), [[(0, 4), (4, 4)], [(8, 4), (12, 4)], [(16, 2), (18, 2)]]),
    ((1, 2), 9, 8, (), [[(0, 4), (4, 4)], [(8, 1), (9, 0)]]),
    ((1, 2, 3), 7, 5, (), [[(0, 2), (2, 2), (4, 1)], [(5, 1), (6, 1), (7, 0)]]),
    ((1, 2, 3), 4, 2, (), [[(0, 1), (1, 1), (2, 0)], [(2, 1), (3, 1), (4, 0)]]),
    ((4,), 3, 2, (), [[(0, 2)], [(2, 1)]]),
    ((1, 2), 12, 8, (3.0, 1.0), [[(0, 6), (6, 2)], [(8, 3), (11, 1)]]),
]


@pytest.mark.parametrize(("workers", "num_samples", "batch", "prior", "expected"), SYNC)
def test_sync_batches(
    workers: tuple[int, ...],
    num_samples: int,
    batch: int,
    prior: tuple[float, ...],
    expected: list[list[tuple[int, int]]],
) -> None:
    made = coordinator(workers, num_samples=num_samples, batch=batch, heterogeneous=bool(prior), prior=prior)
    for epoch in (0, 1):
        for index, row in enumerate(expected):
            assert spans(made, workers, index, epoch=epoch) == row
        for rank in workers:
            for later in range(3):
                assignment = ask(made, rank, len(expected) + later, epoch=epoch)
                assert (assignment.end, assignment.count, assignment.group_count) == (True, 0, 0)


def test_an_assignment_includes_the_groups_batch_size() -> None:
    made = coordinator((1, 2), num_samples=12, batch=8)
    full, tail = ask(made, 2, 0), ask(made, 2, 1)
    assert (full.count, full.group_count, full.batch_frac) == (4, 8, 1.0)
    assert (tail.count, tail.group_count, tail.batch_frac) == (2, 4, 1.0), (
        "a tail is a full local batch of what is left"
    )
    assert (full.generation, full.groups) == (0, []), "all know that they begin as one group"


def test_a_tail_below_the_minimum_size_joins_the_previous_batch() -> None:
    """Seventeen samples in batches of eight for two workers of at least two: a last batch of one would be no use."""
    for least, expected in ((1, [(4, 4), (4, 4), (1, 0)]), (2, [(4, 4), (5, 4)])):
        config = RunConfig(partition=PartitionConfig(min_batch_size=least))
        made = Coordinator(config, (1, 2), report=lambda event: None)
        for rank in (1, 2):
            made.on_loader(LoaderOpen(rank=rank, loader=0, num_samples=17, global_batch=8, trains=True))
        assignments = [[ask(made, rank, index) for rank in (1, 2)] for index in range(len(expected))]
        assert [tuple(assignment.count for assignment in pair) for pair in assignments] == expected
        assert ask(made, 1, len(expected)).end


def test_requests_in_advance_get_the_same_batches() -> None:
    made = coordinator((1, 2), num_samples=20, batch=8)
    first = [ask(made, 1, index) for index in range(5)]
    second = [ask(made, 2, index) for index in range(5)]
    assert [assignment.end for assignment in first] == [False, False, False, True, True]
    assert [assignment.start + assignment.count for assignment in first] == [
        assignment.start for assignment in second[:3]
    ] + [0, 0]


def test_a_plan_goes_to_all_workers_and_is_kept_for_those_that_have_not_started() -> None:
    made = coordinator((1, 2), num_samples=400, batch=8)
    assert [(rank, plan.index) for rank, plan in made.on_report(request(1, 2, done=1))] == [(1, 0), (1, 1), (1, 2)]
    assert [(rank, plan.index) for rank, plan in made.on_report(request(2, 0))] == [(2, 0), (2, 1), (2, 2)]
    assert made.on_report(request(2, 2, done=1)) == []
    assert [(rank, plan.start) for rank, plan in made.on_report(request(2, 3, done=2))] == [(1, 24), (2, 28)]
    assert made._loaders[0].passes[0].plans == []


def test_a_late_report_of_an_epoch_that_all_have_ended_is_only_counted() -> None:
    made = coordinator((1, 2), num_samples=8)
    for epoch in (0, 1):
        for rank in (1, 2):
            assert ask(made, rank, 1, epoch=epoch).end
    assert list(made._loaders[0].passes) == [1]
    assert made.on_report(request(1, 1, done=1, leaves=True)) == []


def test_every_worker_has_a_part_in_every_batch_in_any_request_order() -> None:
    """Groups do not wait for each other, yet all scripts count the same batches."""
    made = coordinator((1, 2), num_samples=20, batch=8, mode="async")
    parts: dict[int, list[tuple[int, int]]] = defaultdict(list)
    next_index = {1: 0, 2: 0}
    for rank in (1, 1, 1, 2, 1, 2, 2, 2):
        assignment = ask(made, rank, next_index[rank])
        next_index[rank] += 1
        if not assignment.end:
            parts[rank].append((assignment.start, assignment.count))
            assert (assignment.batch_frac, assignment.generation) == (0.5, 1)
            assert assignment.groups == [[1], [2]]
    assert parts == {1: [(0, 4), (8, 4), (16, 2)], 2: [(4, 4), (12, 4), (18, 2)]}


def test_a_group_without_samples_in_a_tail_has_no_part_of_the_update() -> None:
    made = coordinator((1, 2), num_samples=9, batch=8, mode="async")
    assignments = {rank: [ask(made, rank, index) for index in range(3)] for rank in (1, 2)}
    assert [(assignment.count, assignment.batch_frac) for assignment in assignments[1]] == [
        (4, 0.5),
        (1, 1.0),
        (0, 0.0),
    ]
    assert [(assignment.count, assignment.batch_frac) for assignment in assignments[2]] == [
        (4, 0.5),
        (0, 0.0),
        (0, 0.0),
    ]
    assert [assignment.end for assignment in assignments[2]] == [False, False, True]


@pytest.mark.parametrize(("mode", "told"), [("sync", [2]), ("async", [])])
def test_a_group_is_told_that_a_member_has_left(mode: str, told: list[int]) -> None:
    """Members of a group make each step together; a worker that steps by itself may leave when it likes."""
    made = coordinator((1, 2), num_samples=400, mode=mode)
    for rank in (1, 2):
        made.on_report(request(rank, 3, done=1))
    (rank, end), *notices = made.on_report(request(1, 3, done=2, leaves=True))
    assert (rank, end.end) == (1, True)
    assert notices == [(rank, EarlyExit(loader=0, epoch=0, leaver=1, num_batches=2)) for rank in told]
    assert len(made.on_report(request(2, 3, done=3, leaves=True))) == 1
    assert made.num_batches == 3


def test_all_may_leave_a_loop_at_the_same_batch() -> None:
    made = coordinator((1, 2), num_samples=400)
    for epoch in range(2):
        for rank in (1, 2):
            for index in range(4):
                made.on_request(request(rank, index, done=max(0, index - 1), epoch=epoch))
        for rank in (2, 1):
            _, assignment = made.on_request(request(rank, 4, done=3, leaves=True, epoch=epoch))[-1]
            assert isinstance(assignment, BatchAssignment)
            assert assignment.end


def test_a_worker_whose_control_flow_diverges_is_named() -> None:
    made = ControlFlow(2)
    for rank in (1, 2):
        made.check(ControlFlowCheck(rank=rank, index=0, operation="trains in epoch 1 of loader 0"))
    made.check(ControlFlowCheck(rank=2, index=1, operation="ends the job"))
    message = "cannot continue at rank 1: it trains in epoch 2 of loader 0, while rank 2 ends the job; .* job.any"
    with pytest.raises(DataError, match=message):
        made.check(ControlFlowCheck(rank=1, index=1, operation="trains in epoch 2 of loader 0"))


def test_hybrid_with_prior_speeds_begins_with_groups() -> None:
    made = coordinator((1, 2, 3, 4), batch=8, mode="hybrid", heterogeneous=True, prior=(1.0, 3.0, 3.0, 1.0))
    assignments = {rank: ask(made, rank, 0) for rank in (1, 2, 3, 4)}
    assert assignments[1].groups == [[2, 3], [1, 4]]
    assert {rank: (assignment.start, assignment.count) for rank, assignment in assignments.items()} == {
        2: (0, 3),
        3: (3, 3),
        1: (6, 1),
        4: (7, 1),
    }
    assert [assignments[rank].batch_frac for rank in (1, 2)] == [0.25, 0.75]


def test_hybrid_without_balancing_is_grouped_by_rank() -> None:
    made = coordinator((1, 2, 3, 4), mode="hybrid", group_size=2)
    assert ask(made, 1, 0).groups == [[1, 2], [3, 4]]


def test_warm_up_then_partition_then_groups_at_an_unassigned_batch() -> None:
    """Worker 1 takes 10 ms a sample, worker 2 takes 30, 3 and 4 as 1 and 2; two batches are asked for ahead."""
    events: Events = []
    workers = (1, 2, 3, 4)
    speeds = {1: 0.01, 2: 0.03, 3: 0.01, 4: 0.03}
    made = coordinator(
        workers, num_samples=10_000, batch=40, mode="hybrid", heterogeneous=True, group_size=2, events=events
    )
    assignments = {rank: [ask(made, rank, 0), ask(made, rank, 1)] for rank in workers}
    index = 2
    while assignments[1][-1].generation == 0 and index < 60:
        for rank in workers:
            done = assignments[rank][index - 2]
            assignments[rank].append(ask(made, rank, index, timed=(float(done.count), done.count * speeds[rank])))
        index += 1
    first_of = {rank: [assignment.generation for assignment in assignments[rank]].index(1) for rank in workers}
    assert len(set(first_of.values())) == 1, "all change at the same batch"
    begin = first_of[1]
    assert begin >= 22, "two steps dropped and twenty timed"
    assert assignments[1][begin].groups == [[1, 3], [2, 4]]
    sizes = {rank: {assignment.count for assignment in assignments[rank][:begin]} for rank in workers}
    assert all(len(size) > 1 for size in sizes.values()), "warm-up must show two sizes"
    assert [assignments[rank][begin].count for rank in workers] == [15, 5, 15, 5]
    used = sorted(
        (assignment.start, assignment.start + assignment.count) for rank in workers for assignment in assignments[rank]
    )
    assert used[0][0] == 0
    assert all(before[1] == after[0] for before, after in itertools.pairwise(used))
    assert [name for name, _ in events].count("grouping") == 1
    batch_sizes = [fields for name, fields in events if name == "shares"]
    assert batch_sizes[-1]["counts"] == [15, 5, 15, 5]
    assert made.progress.s_star == pytest.approx(2.0)
    assert made.grouping.generation == 1


def run_steps(made: Coordinator, workers: tuple[int, ...], seconds: dict[int, float], *, begin: int, end: int) -> int:
    """Steps of a sync job; returns the index of the first step with another partition than the first one, or -1."""
    first: list[int] = []
    changed = -1
    timed: dict[int, tuple[float, ...]] = dict.fromkeys(workers, ())
    for index in range(begin, end):
        counts = []
        for rank in workers:
            assignment = ask(made, rank, index, timed=timed[rank])
            counts.append(assignment.count)
            timed[rank] = (float(assignment.count), assignment.count * seconds[rank])
        first = first or counts
        if counts != first and changed < 0:
            changed = index
    return changed


def test_a_worker_that_slows_down_is_found_within_twenty_steps() -> None:
    events: Events = []
    made = coordinator((1, 2), num_samples=100_000, batch=40, heterogeneous=True, events=events)
    run_steps(made, (1, 2), {1: 0.01, 2: 0.01}, begin=0, end=60)
    assert not [name for name, _ in events if name == "change"]
    assert run_steps(made, (1, 2), {1: 0.01, 2: 0.01}, begin=60, end=160) == -1, "a steady worker keeps its batch size"
    changed = run_steps(made, (1, 2), {1: 0.01, 2: 0.03}, begin=160, end=181)
    assert 160 < changed <= 180
    change = [fields for name, fields in events if name == "change"]
    assert [fields["worker"] for fields in change] == [2]
    assert change[0]["ratio"] == pytest.approx(3.0, rel=0.1)
    assert [ask(made, rank, 181).count for rank in (1, 2)] == [30, 10]


def test_evaluation_is_split_equally_in_every_mode() -> None:
    made = coordinator((1, 2), mode="async", trains=False, heterogeneous=True, prior=(3.0, 1.0))
    assert spans(made, (1, 2), 0) == [(0, 4), (4, 4)]
    assert ask(made, 1, 1).generation == 0


def test_a_worker_may_be_passes_ahead_in_evaluation() -> None:
    made = coordinator((1, 2), num_samples=16, batch=8, trains=False)
    assert spans(made, (2,), 0) == [(4, 4)]
    for epoch in range(4):
        assert spans(made, (1,), 0, epoch=epoch) == [(0, 4)]
        assert spans(made, (1,), 1, epoch=epoch) == [(8, 4)]
    assert spans(made, (2,), 1) == [(12, 4)], "its part of the first pass is still its own"


def test_a_new_grouping_does_not_split_an_evaluation() -> None:
    """The groups change while worker 2 is in the middle of a pass over another loader."""
    made = coordinator((1, 2), num_samples=10_000, batch=8, mode="hybrid", heterogeneous=True, group_size=1)
    for rank in (1, 2):
        made.on_loader(opened(rank, num_samples=16, batch=4, trains=False, loader=1))
    before = [ask(made, rank, index, loader=1) for rank in (1, 2) for index in range(2)]
    index = 0
    while made.grouping.generation == 0:
        for rank in (1, 2):
            ask(made, rank, index, timed=(4.0 + (index + rank) % 2, 0.01 * rank * (4.0 + (index + rank) % 2)))
        index += 1
    after = [ask(made, rank, index, loader=1) for rank in (1, 2) for index in range(2, 4)]
    used = [n for assignment in [*before, *after] for n in range(assignment.start, assignment.start + assignment.count)]
    assert sorted(used) == list(range(16))


@pytest.mark.parametrize("message", [opened(2, num_samples=21), opened(2, batch=9)])
def test_workers_with_other_data_are_refused(message: LoaderOpen) -> None:
    made = coordinator((1,))
    with pytest.raises(
        DataError, match="cannot split the batches of loader 0: rank 2 has .*; build the same dataset"
    ) as caught:
        made.on_loader(message)
    assert caught.value.rank == 2


def test_priors_must_be_one_per_worker() -> None:
    with pytest.raises(DataError, match="cannot use capacity.prior: got 3 speeds, need 2"):
        coordinator((1, 2), heterogeneous=True, prior=(1.0, 2.0, 3.0))
    coordinator((1, 2), heterogeneous=False, prior=(1.0, 2.0, 3.0))


def test_a_barrier_opens_for_all_when_the_last_arrives() -> None:
    made = coordinator((1, 2, 3))
    assert made.on_barrier(BarrierEnter(rank=3, index=1)) == []
    assert made.on_barrier(BarrierEnter(rank=1, index=1)) == []
    assert made.on_barrier(BarrierEnter(rank=1, index=1)) == [], "a second call counts once"
    assert made.on_barrier(BarrierEnter(rank=2, index=1)) == [(rank, BarrierLeave(index=1)) for rank in (1, 2, 3)]


def test_progress_adds_up_what_workers_report() -> None:
    made = coordinator((1, 2))
    ask(made, 1, 0)
    ask(made, 2, 0, timed=(4.0, 0.1, 3.0, 0.1))
    progress = made.progress
    assert (progress.num_samples, progress.num_epochs, progress.epoch_total) == (7, 2, 20)
    assert (progress.sums, progress.weights, progress.staleness) == ({"loss": 4.0}, {"loss": 8.0}, 2)


def test_the_first_dropped_step_is_reported_to_the_group() -> None:
    made = coordinator((1, 2, 3))
    first, second = (StepDropped(member=rank, generation=0, number=4) for rank in (2, 3))
    assert made.on_dropped(StepDropped(member=2, generation=7, number=4)) == []
    assert made.on_dropped(first) == [(1, first), (3, first)]
    assert made.on_dropped(second) == []


def test_resuming_within_an_epoch_needs_the_same_data() -> None:
    position = {"num_batches": 4, "num_samples": 0, "first_loader": 0, "loaders": [[1, 8, 20, 0]]}
    made = coordinator((1, 2))
    made.resume_from(position)
    assert (made.num_batches, made.progress.num_samples) == (4, 28)
    with pytest.raises(DataError, match="it has 21 samples, had 20"):
        coordinator((1, 2), num_samples=21).resume_from(position)


def test_the_position_of_a_script_without_a_loader_follows_its_steps() -> None:
    made = coordinator((1, 2), trains=False)
    made.on_epoch(17)
    assert (made.position()["num_batches"], made.position()["first_loader"]) == (17, 1)
