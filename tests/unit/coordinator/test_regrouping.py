"""When the coordinator changes groups, and which workers it holds back."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
from asking import Coordinator
from cluster import Cluster, Worker
from regrouping_cases import Events, coordinator, request

from hpcps.core.config import CapacityConfig, GroupingConfig, PartitionConfig, RunConfig
from hpcps.core.events import Event, GroupingEvent
from hpcps.core.layout import Grouping
from hpcps.errors import DataError
from hpcps.policy.grouping import GroupingDecision
from hpcps.protocol.batch_messages import BarrierEnter, BatchAssignment, LoaderOpen, RowMigrationRequest

CHECK_STEPS = 10


def measured(made: Coordinator, num_workers: int, seconds: Callable[[int], float] = lambda rank: 0.01) -> int:
    """Run the warm-up of one group; returns the first batch that nobody has asked for."""
    index = 0
    while not made._speeds.measured:
        for rank in range(1, num_workers + 1):
            made.on_request(request(rank, index, done=index, timed=(2.0, 2.0 * seconds(rank))))
        index += 1
    return index


# --- regrouping by speeds ------------------------------------------------------------------------------


def simulate(
    units: dict[int, float],
    changes: dict[int, dict[int, float]],
    *,
    num_steps: int,
    seed: int = 1,
    **settings: object,
) -> tuple[Cluster, list[tuple[int, list[list[int]]]]]:
    """Workers with these seconds a sample, and others from steps of the first worker on.

    Returns:
        What became of them, and for each new grouping the steps of the worker with the fewest, and the groups.
    """
    found: list[tuple[int, list[list[int]]]] = []
    workers = [Worker(rank, unit_s=unit_s) for rank, unit_s in units.items()]

    def report(event: Event) -> None:
        if isinstance(event, GroupingEvent):
            found.append((min(worker.num_steps for worker in workers), [list(group) for group in event.groups]))

    config = RunConfig(sync_mode="hybrid", heterogeneous=True, **settings)  # type: ignore[arg-type]
    made = Coordinator(config, list(units), report=report)
    batch = 16 * len(units)
    for rank in units:
        made.on_loader(LoaderOpen(rank=rank, loader=0, num_samples=batch * num_steps, global_batch=batch, trains=True))

    def on_step(cluster: Cluster) -> None:
        for step, others in changes.items():
            if cluster.workers[min(units)].num_steps >= step:
                for rank, unit_s in others.items():
                    cluster.workers[rank].unit_s = unit_s

    cluster = Cluster(made, workers, ahead=2, num_epochs=1, rng=random.Random(seed), noise=0.1, on_step=on_step)
    cluster.run()
    assert sorted(cluster.used[0]) == list(range(batch * num_steps))
    return cluster, found


def test_wrong_priors_are_corrected() -> None:
    """Two classes were given, four of two workers each are there."""
    units = {rank: 0.001 * 2 ** ((rank - 1) // 2) for rank in range(1, 9)}
    prior = (2.0,) * 4 + (1.0,) * 4
    _, found = simulate(units, {}, num_steps=150, capacity=CapacityConfig(prior=prior))
    assert [groups for _, groups in found] == [
        [[1, 2, 3, 4], [5, 6, 7, 8]],
        [[1, 2], [3, 4], [5, 6], [7, 8]],
    ]
    assert found[1][0] <= 50 + CHECK_STEPS + 5, "one hold after the start"


@pytest.mark.slow
def test_a_worker_that_changes_class_is_moved_soon() -> None:
    units = {1: 0.001, 2: 0.001, 3: 0.001, 4: 0.002, 5: 0.002}
    _, found = simulate(units, {200: {1: 0.002}}, num_steps=300)
    assert [groups for _, groups in found] == [[[1, 2, 3], [4, 5]], [[2, 3], [1, 4, 5]]]
    assert 180 < found[1][0] <= 200 + 20 + CHECK_STEPS + 5


@pytest.mark.slow
def test_steady_workers_stay_in_their_groups() -> None:
    """Ten percent of noise, one class on the edge between two."""
    units = {1: 0.001, 2: 0.001, 3: 0.00125, 4: 0.00125, 5: 0.0016, 6: 0.0016}
    for seed in range(3):
        _, found = simulate(units, {}, num_steps=500, seed=seed, grouping=GroupingConfig(hold_steps=1))
        assert len(found) == 1


@pytest.mark.slow
def test_initial_groups_stay_if_regrouping_is_off() -> None:
    units = {1: 0.001, 2: 0.001, 3: 0.002, 4: 0.002}
    _, found = simulate(units, {100: {1: 0.004, 2: 0.004}}, num_steps=200, grouping=GroupingConfig(regroup=False))
    assert len(found) == 1


def test_a_worker_alone_in_its_class_steps_alone_if_its_batch_size_is_bounded() -> None:
    units = {1: 0.001, 2: 0.001, 3: 0.003}
    bound = PartitionConfig(min_batch_size=16, max_batch_size=16)
    assert [groups for _, groups in simulate(units, {}, num_steps=60, partition=bound)[1]] == [[[1, 2], [3]]]
    assert [groups for _, groups in simulate(units, {}, num_steps=60)[1]] == []


def test_the_event_reports_the_gain() -> None:
    events: Events = []
    made = coordinator(4, bounds=(2, 2), events=events)
    index = measured(made, 4, lambda rank: 0.01 * (1 + (rank > 2)))
    for rank in range(1, 5):
        made.on_request(request(rank, index))
    (fields,) = (fields for name, fields in events if name == "grouping")
    assert (fields["generation"], fields["groups"]) == (1, [[1, 2], [3, 4]])
    assert fields["before_samples_per_s"] == pytest.approx(8 / 0.04, rel=1e-3)
    assert fields["samples_per_s"] == pytest.approx(4 / 0.02 + 4 / 0.04, rel=1e-3)


def test_one_class_of_workers_stays_one_group() -> None:
    made = coordinator(3)
    index = measured(made, 3)
    responses = [made.on_request(request(rank, index)) for rank in (1, 2, 3)]
    assert made.grouping.generation == 0
    assert all(
        response.generation == 0 for each in responses for _, response in each if isinstance(response, BatchAssignment)
    )


def test_a_row_migration_starts_a_new_generation_of_the_same_groups() -> None:
    events: Events = []
    made = coordinator(2, mode="sync", events=events)
    for rank in (1, 2):
        made.on_request(request(rank, 0))
    made.on_row_migration(RowMigrationRequest(rank=1, generation=7, reason="of other groups"))
    made.on_row_migration(RowMigrationRequest(rank=1, generation=0, reason="one server is slow"))
    assignments = [response for rank in (1, 2) for _, response in made.on_request(request(rank, 1, done=1))]
    assert [
        (assignment.index, assignment.generation, assignment.groups)
        for assignment in assignments
        if isinstance(assignment, BatchAssignment)
    ] == [(1, 1, [[1, 2]])] * 2
    assert ("rows", {"generation": 1, "reason": "one server is slow"}) in events
    for rank in (1, 2):
        made.on_request(request(rank, 2, done=2))
    assert made.grouping.generation == 1


# --- safe points ---------------------------------------------------------------------------------------


class Story:
    """Workers 1 and 2 are twice as fast as 3 and 4; the groups change places as soon as it is safe."""

    def __init__(self, *, num_samples: int = 1000, loaders: int = 1, mode: str = "hybrid") -> None:
        self.events: Events = []
        self.made = coordinator(
            4,
            num_samples=num_samples,
            batch=12,
            mode=mode,
            prior=(2.0, 2.0, 1.0, 1.0),
            loaders=loaders,
            events=self.events,
        )
        self.is_due = False
        if mode == "hybrid":
            self.made._balancing._facts = lambda loader, step: {}
            self.made._regrouping._due = lambda num_steps, measured: self.is_due
            self.made._regrouping._decide = self.change_places

    def change_places(self, *facts: object) -> GroupingDecision:
        present = self.made.grouping
        first, second = map(list, present.ranks)
        first[0], second[0] = second[0], first[0]
        self.is_due = False
        made = Grouping.of([sorted(first), sorted(second)], generation=present.generation + 1)
        return GroupingDecision(grouping=made, reason="changed places")

    def ask(self, rank: int, index: int, **settings: object) -> BatchAssignment:
        ((_, assignment),) = self.made.on_request(request(rank, index, **settings))  # type: ignore[arg-type]
        assert isinstance(assignment, BatchAssignment)
        return assignment

    def begin(self, **settings: object) -> None:
        """Each worker gets a batch, then speeds are other ones."""
        for rank in range(1, 5):
            self.ask(rank, 0, **settings)
        self.is_due = True

    @property
    def groups(self) -> list[tuple[int, ...]]:
        return [group.workers for group in self.made.grouping.groups]

    @property
    def fixed(self) -> list[object]:
        return [fields["reason"] for name, fields in self.events if name == "grouping_fixed"]


def test_all_change_groups_at_the_same_batch_whichever_is_ahead() -> None:
    story = Story()
    for rank, index in ((1, 0), (2, 0), (3, 0), (4, 0), (1, 1), (1, 2)):
        assert story.ask(rank, index).generation == 1
    story.is_due = True
    assert story.ask(4, 1).generation == 1, "made before, so to be stepped through"
    first = story.ask(1, 3)
    assert story.groups == [(2, 3), (1, 4)]
    assert (first.generation, first.groups, first.group_count) == (2, [[2, 3], [1, 4]], 6)
    assert {plan.groups == [] for _, plan in story.made.on_report(request(4, 4))} == {True}, "sent once"
    assert [story.ask(4, index).generation for index in (2, 3)] == [1, 2]
    for rank in (2, 3):
        assert [story.ask(rank, index).generation for index in (1, 2, 3)] == [1, 1, 2]


def test_groups_may_change_before_all_have_reached_the_last_change() -> None:
    story = Story()
    story.begin()
    assert story.ask(1, 1).generation == 2
    assert story.ask(1, 2).generation == 2
    for rank in (2, 3, 4):
        assert story.ask(rank, 1).generation == 2
    story.is_due = True
    assert [story.ask(4, index).generation for index in (2, 3)] == [2, 3]
    assert [story.ask(1, index).generation for index in (3, 4)] == [3, 3]


def test_groups_change_while_some_are_in_the_epoch_before() -> None:
    """Two batches an epoch; the fastest worker is through with the first epoch when others have not begun the last."""
    story = Story(num_samples=24)
    story.begin()
    story.is_due = False
    assert [story.ask(1, index).end for index in (1, 2)] == [False, True]
    story.is_due = True
    assert story.ask(1, 0, epoch=1).generation == 2
    for rank in (2, 3, 4):
        last = story.ask(rank, 1)
        assert (last.generation, last.end, story.ask(rank, 2).end) == (1, False, True)
        assert story.ask(rank, 0, epoch=1).generation == 2


def test_groups_stay_in_an_epoch_that_a_worker_left() -> None:
    """A worker that left would not reach the batch where all wait for all."""
    story = Story(mode="async")
    story.begin()
    assert story.ask(1, 1, done=1, leaves=True).end
    story.made._regrouping.request_restart("rows move")
    assert [story.ask(rank, 1).generation for rank in (2, 3, 4)] == [1, 1, 1]
    assert story.ask(1, 0, epoch=1).generation == 1, "the others would sum with it"
    for rank in (2, 3, 4):
        assert story.ask(rank, 2, done=2, leaves=True).end
    assert story.ask(2, 0, epoch=1).generation == 1, "made before"
    assert story.ask(1, 1, epoch=1).generation == 2


def test_a_peek_at_the_first_batch_has_no_effect() -> None:
    story = Story(num_samples=24, loaders=2, mode="async")
    peeked = [story.ask(1, index, loader=1) for index in range(3)]
    assert [assignment.end for assignment in peeked] == [False, False, True]
    assert story.ask(1, 3, loader=1, leaves=True).end
    story.begin()
    story.made._regrouping.request_restart("rows move")
    assert story.ask(1, 1).generation == 2
    again = story.ask(2, 0, loader=1)
    assert (again.start, again.generation) == (4, 2), "made anew, for the groups of now"
    assert story.ask(1, 0, loader=1).start == 0


def test_a_worker_that_leaves_before_a_new_grouping_still_joins_it() -> None:
    story = Story(mode="async")
    for rank in range(1, 5):
        story.ask(rank, 0)
    story.made._regrouping.request_restart("rows move")
    assert story.ask(2, 1).generation == 2
    assert story.ask(1, 1, done=1, leaves=True).end
    last = story.made._epochs[1, 0, 0].regroupings[-1]
    assert (last.generation, last.groups) == (2, [[1], [2], [3], [4]])


def test_groups_change_between_steps_of_several_batches() -> None:
    story = Story()
    story.begin(batches_per_step=2, done=1)
    assert story.ask(1, 1).generation == 1, "one batch was made: half a step"
    assert story.ask(1, 2).generation == 2
    assert [story.ask(3, index).generation for index in (1, 2)] == [1, 2]


def test_loaders_one_after_the_other_are_fine() -> None:
    story = Story(num_samples=24, loaders=2)
    story.begin()
    story.is_due = False
    assert [story.ask(1, index).end for index in (1, 2)] == [False, True]
    story.is_due = True
    assert story.ask(1, 0, loader=1).generation == 2
    assert story.ask(2, 1).generation == 1
    assert not story.fixed


def test_groups_stay_where_two_loaders_are_read_at_once() -> None:
    story = Story(loaders=2)
    story.begin(done=1)
    assert story.ask(1, 0, loader=1).generation == 1, "it may only peek"
    story.ask(1, 1, loader=1, done=1)
    for index in range(1, 9):
        assert story.ask(1, index).generation == 1
    assert story.fixed == ["the script reads two loaders at once"]


def test_two_loaders_at_once_are_refused_while_groups_are_to_be_found() -> None:
    made = coordinator(2, loaders=2)
    made.on_request(request(1, 0))
    made.on_request(request(1, 0, loader=1))  # it may only peek at one
    made.on_request(request(1, 1, done=1))
    with pytest.raises(DataError, match="cannot train on two loaders at once at rank 1") as caught:
        made.on_request(request(1, 1, loader=1, done=1))
    assert caught.value.rank == 1
    coordinator(2, loaders=2, mode="sync").on_request(request(1, 0))


def test_workers_may_meet_within_an_epoch() -> None:
    """They do so at the same batch, before any of them reaches the new groups."""
    story = Story()
    story.begin()
    for rank in range(1, 5):
        story.made.on_barrier(BarrierEnter(rank=rank, index=1))
    assert [story.ask(rank, 1).generation for rank in range(1, 5)] == [2] * 4
    assert not story.fixed


def test_evaluation_does_not_affect_regrouping() -> None:
    made = coordinator(4, prior=(2.0, 2.0, 1.0, 1.0))
    for rank in range(1, 5):
        made.on_loader(LoaderOpen(rank=rank, loader=1, num_samples=16, global_batch=4, trains=False))
    for rank in range(1, 5):
        ((_, assignment),) = made.on_request(request(rank, 0, loader=1))
        assert isinstance(assignment, BatchAssignment)
        assert (assignment.generation, assignment.groups, assignment.count) == (0, [], 1)
    assert made._regrouping.num_batches == 0
