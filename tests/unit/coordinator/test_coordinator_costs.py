"""Sample costs at the coordinator: the terms sent to members, mismatched costs, and weights learned from steps."""

from __future__ import annotations

import numpy as np
import pytest
from asking import Coordinator
from ranks import as_read

from hpcps.coordinator.balancing import Costs
from hpcps.core.config import CapacityConfig, PartitionConfig, RunConfig
from hpcps.errors import DataError
from hpcps.policy.assign import assign_samples
from hpcps.protocol.batch_messages import BatchAssignment, LoaderOpen, StepReport

Events = list[tuple[str, dict[str, object]]]
FITS = ((0.5, 0.1), (0.0, 0.3))


def opened(rank: int, *, costs: str = "", num_features: int = 0, loader: int = 0, trains: bool = True) -> LoaderOpen:
    return LoaderOpen(
        rank=rank,
        loader=loader,
        num_samples=10_000,
        global_batch=8,
        trains=trains,
        costs=costs,
        num_features=num_features,
    )


def request(
    rank: int,
    index: int = 0,
    *,
    timed: tuple[float, ...] = (),
    features: tuple[float, ...] = (),
    loader: int = 0,
) -> StepReport:
    return StepReport(
        rank=rank,
        loader=loader,
        epoch=0,
        index=index,
        num_epochs=1,
        timed=list(timed),
        features=list(features),
        logged=[],
        sums=[],
        weights=[],
        staleness=0,
    )


def costs_of(*workers: int, events: Events | None = None, **capacity: int) -> Costs:
    log: Events = [] if events is None else events
    config = CapacityConfig(**capacity)
    return Costs(config, workers, report=lambda event: log.append(as_read(event)))


# --- terms -------------------------------------------------------------------------------------------

# counts, fits, caps; fixed seconds, unit seconds, caps as sent
TERMS = [
    ("speeds unknown: as the counts differ", (10, 6), (), (0, 0), [0.0, 0.0], [0.1, 1 / 6], []),
    ("nothing for one: it comes last", (1, 0), (), (0, 0), [0.0, 0.0], [1.0, 2.0], []),
    ("the curves", (10, 6), FITS, (0, 0), [0.5, 0.0], [0.1, 0.3], []),
    ("a cap on one", (10, 6), FITS, (12, 0), [0.5, 0.0], [0.1, 0.3], [12, 0]),
    ("a cap below what it has to take", (10, 6), FITS, (8, 7), [0.5, 0.0], [0.1, 0.3], [10, 7]),
]


@pytest.mark.parametrize(("name", "counts", "fits", "caps", "fixed_s", "unit_s", "sent"), TERMS)
def test_terms(
    name: str,
    counts: tuple[int, ...],
    fits: tuple[tuple[float, float], ...],
    caps: tuple[int, ...],
    fixed_s: list[float],
    unit_s: list[float],
    sent: list[int],
) -> None:
    terms = costs_of(1, 2).terms("abc", counts, fits=fits, caps=caps)
    assert terms is not None
    assert (terms.fixed_s, terms.unit_s, terms.caps, terms.weights) == (fixed_s, unit_s, sent, []), name


def test_no_terms_where_all_samples_cost_the_same() -> None:
    assert costs_of(1, 2).terms("", (4, 4), fits=FITS, caps=(0, 0)) is None


# --- loaders -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("first", "other"), [("abc", "abd"), ("abc", ""), ("", "abc")])
def test_workers_that_disagree_on_costs_get_an_error(first: str, other: str) -> None:
    made = Coordinator(RunConfig(), (1, 2), report=lambda event: None)
    made.on_loader(opened(1, costs=first))
    message = rf"rank 2 has costs {other or 'none'}, others {first or 'none'}; give the same cost= on every worker"
    with pytest.raises(DataError, match=message) as caught:
        made.on_loader(opened(2, costs=other))
    assert caught.value.rank == 2


def test_costs_of_one_dataset_are_learned() -> None:
    """A recreated loader may have the same features, or given costs; other features are refused."""
    made = Coordinator(RunConfig(), (1,), report=lambda event: None)
    made.on_loader(opened(1, costs="abc", num_features=3))
    made.on_loader(opened(1, costs="abc", num_features=3, loader=1))
    made.on_loader(opened(1, costs="given", loader=2))
    with pytest.raises(DataError, match="cannot learn the costs of loader 3 too: its features are abd, those of"):
        made.on_loader(opened(1, costs="abd", num_features=3, loader=3))


# --- assignments-------------------------------------------------------------------------------------


def assignments(made: Coordinator, ranks: tuple[int, ...], index: int, *, loader: int = 0) -> list[BatchAssignment]:
    found = []
    for rank in ranks:
        [(to, assignment)] = made.on_request(request(rank, index, loader=loader))
        assert to == rank
        assert isinstance(assignment, BatchAssignment)
        found.append(assignment)
    return found


def test_an_assignment_names_the_group_and_its_speeds() -> None:
    """Speeds 3 : 1 and batches of 8: the members' own samples are theirs to find, the same terms tell both how."""
    config = RunConfig(
        heterogeneous=True,
        capacity=CapacityConfig(prior=(3.0, 1.0)),
        partition=PartitionConfig(max_batch_size=7, caps=(0, 5)),
    )
    made = Coordinator(config, (1, 2), report=lambda event: None)
    for rank in (1, 2):
        made.on_loader(opened(rank, costs="abc"))
    for index in range(3):
        one, two = assignments(made, (1, 2), index)
        assert (one.start, one.group_count) == (two.start, two.group_count) == (8 * index, 8)
        assert (one.member, two.member) == (0, 1)
        assert one.fixed_s == two.fixed_s == [0.0, 0.0]
        assert one.unit_s == two.unit_s
        assert one.unit_s[1] / one.unit_s[0] == pytest.approx(3.0)
        assert one.caps == two.caps == [7, 5]
        assert one.cost_weights == []


def test_an_assignment_without_costs_is_unchanged() -> None:
    made = Coordinator(RunConfig(), (1, 2), report=lambda event: None)
    for rank in (1, 2):
        made.on_loader(opened(rank))
    one, two = assignments(made, (1, 2), 0)
    assert (one.start, one.count, two.start, two.count) == (0, 4, 4, 4)
    assert (two.fixed_s, two.unit_s, two.caps) == ([], [], [])


def test_evaluation_is_split_by_cost_over_equal_members() -> None:
    config = RunConfig(heterogeneous=True, capacity=CapacityConfig(prior=(3.0, 1.0)))
    made = Coordinator(config, (1, 2), report=lambda event: None)
    for rank in (1, 2):
        made.on_loader(opened(rank, costs="abc", trains=False))
    one, two = assignments(made, (1, 2), 0)
    assert one.unit_s == two.unit_s == [0.25, 0.25]


def test_members_see_different_sizes_in_a_probe() -> None:
    made = Coordinator(
        RunConfig(heterogeneous=True, capacity=CapacityConfig(probe=True)),
        (1, 2),
        report=lambda event: None,
    )
    for rank in (1, 2):
        made.on_loader(opened(rank, costs="abc"))
    seen = set()
    for index in range(4):
        assignment = assignments(made, (1, 2), index)[0]
        members = assign_samples(np.ones(8), assignment.fixed_s, assignment.unit_s)
        seen.add(tuple(np.bincount(members, minlength=2).tolist()))
    assert seen == {(5, 3), (3, 5)}


# --- learning ----------------------------------------------------------------------------------------


def test_work_is_taken_as_reported_where_costs_are_given() -> None:
    made = costs_of(1, 2)
    made.on_loader(opened(1, costs="given"), "given")
    assert made.record(request(1, timed=(2.5, 0.5, 0.0, 0.1))) == [2.5, 0.5, 0.0, 0.1]
    assert not made.learn()


def test_steps_before_a_worker_opened_its_loader_and_on_other_data_count_as_reported() -> None:
    made = costs_of(1)
    made.on_loader(opened(1, costs="abc", num_features=3), "abc")
    steps = made.record(request(1, timed=(4.0, 0.5)))
    assert steps[::2] == [4.0]
    steps = made.record(request(1, timed=(4.0, 0.5, 3.0, 0.2, 0.0, 0.1), features=(0, 0, 0, 2, 5, 9, 0, 0, 0)))
    assert steps[::2] == [4.0, 2.0, 0.0], "the second by its features: two samples"
    assert made.steps()[2] == [1]


def feed(made: Costs, lengths: np.ndarray, *, power: int, speeds: tuple[float, ...], num_steps: int) -> list[int]:
    """Steps of all workers whose time goes with a power of the length; the steps after which weights were new."""
    rng = np.random.default_rng(3)
    table = np.stack([np.ones(len(lengths)), lengths / lengths.mean(), lengths**2 / (lengths**2).mean()], axis=1)
    renewed = []
    for step in range(num_steps):
        for rank, speed in enumerate(speeds, start=1):
            chosen = rng.integers(0, len(lengths), 6 + 4 * ((step + rank) % 2))
            sums = tuple(table[chosen].sum(axis=0).tolist())
            seconds = sums[power] / speed * (1 + 0.01 * rng.normal())
            assert len(made.record(request(rank, timed=(1.0, seconds), features=sums))) == 2
        if made.learn():
            renewed.append(step)
    return renewed


def test_weights_are_learned_once_and_again_when_the_cost_changes() -> None:
    events: Events = []
    made = costs_of(1, 2, 3, events=events, interval_steps=30)
    made.on_loader(opened(1, costs="abc", num_features=3), "abc")
    lengths = np.random.default_rng(1).lognormal(0, 0.8, 2000)
    assert made.weights == []
    assert feed(made, lengths, power=1, speeds=(3.0, 1.0, 1.0), num_steps=100) == [21], "2 dropped and 20 timed"
    assert made.weights == pytest.approx((0.0, 1.0, 0.0), abs=0.05)
    terms = made.terms("abc", (4, 4, 4), fits=(), caps=(0, 0, 0))
    assert terms is not None
    assert terms.weights == list(made.weights)
    other = made.terms("given", (4, 4, 4), fits=(), caps=(0, 0, 0))
    assert other is not None
    assert other.weights == [], "given costs have no weights"
    work, seconds, _ = made.steps()
    for rates in seconds / work:
        assert np.std(rates) / np.mean(rates) < 0.05, "reported in the unit that is learned"
    again = feed(made, lengths, power=2, speeds=(3.0, 1.0, 1.0), num_steps=150)
    assert 1 <= len(again) <= 2, "once among steps of both kinds, and once more among the new"
    assert made.weights == pytest.approx((0.0, 0.0, 1.0), abs=0.05)
    assert {name for name, _ in events} == {"costs"}
    assert events[0][1]["weights"] != events[1][1]["weights"]


def test_learning_without_a_result_is_retried_at_the_interval() -> None:
    """Times by count: weights stay, none is sent."""
    made = costs_of(1, 2, interval_steps=30)
    made.on_loader(opened(1, costs="abc", num_features=3), "abc")
    lengths = np.random.default_rng(1).lognormal(0, 0.8, 2000)
    assert feed(made, lengths, power=0, speeds=(1.0, 1.0), num_steps=120) == []
    assert made.weights == []


def test_too_few_steps_of_one_worker_change_no_weights() -> None:
    made = costs_of(1, 2)
    made.on_loader(opened(1, costs="abc", num_features=3), "abc")
    rng = np.random.default_rng(1)
    for _ in range(100):
        length = float(rng.lognormal())
        made.record(request(1, timed=(1.0, length), features=(1.0, length, length**2)))
        assert not made.learn()


def test_samples_with_zero_predicted_cost_count_as_some_work() -> None:
    made = costs_of(1, interval_steps=30)
    made.on_loader(opened(1, costs="abc", num_features=3), "abc")
    feed(made, np.random.default_rng(1).lognormal(0, 0.8, 2000), power=1, speeds=(1.0,), num_steps=60)
    assert made.weights[0] < 0.05
    steps = made.record(request(1, timed=(1.0, 1.0), features=(1e-9, 0.0, 0.0)))
    assert steps[0] == pytest.approx(1e-3)


def test_a_job_learns_costs_and_partitions_by_speed() -> None:
    """Worker 1 is twice as fast as worker 2 on samples whose time goes with their length."""
    config = RunConfig(heterogeneous=True, capacity=CapacityConfig(interval_steps=30))
    events: Events = []
    made = Coordinator(config, (1, 2), report=lambda event: events.append(as_read(event)))
    lengths = np.random.default_rng(1).lognormal(0, 0.8, 10_000)
    table = np.stack([np.ones(10_000), lengths / lengths.mean(), lengths**2 / (lengths**2).mean()], axis=1)
    for rank in (1, 2):
        made.on_loader(opened(rank, costs="abc", num_features=3))
    reports: dict[int, tuple[tuple[float, ...], tuple[float, ...]]] = {1: ((), ()), 2: ((), ())}
    assignment = None
    ends, sent = [], []
    for index in range(120):
        work = []
        for rank in (1, 2):
            timed, features = reports[rank]
            [(_, assignment)] = made.on_request(request(rank, index, timed=timed, features=features))
            assert isinstance(assignment, BatchAssignment)
            rows = table[assignment.start : assignment.start + assignment.group_count]
            costs = rows @ np.array(assignment.cost_weights) if assignment.cost_weights else np.ones(len(rows))
            own = rows[assign_samples(costs, assignment.fixed_s, assignment.unit_s) == assignment.member].sum(axis=0)
            seconds = float(own[1]) * rank
            reports[rank] = ((float(own[0]), seconds), tuple(own.tolist()))
            work.append(seconds)
        sent.append((bool(assignment.cost_weights), assignment.unit_s))
        ends.append(max(work) * (1 + 1 / 2) / (work[0] + work[1] / 2))  # slowest over an even end
    assert assignment is not None
    assert assignment.cost_weights == pytest.approx([0.0, 1.0, 0.0], abs=0.05)
    first = next(unit_s for learned, unit_s in sent if learned)
    assert first[1] / first[0] == pytest.approx(2.0, rel=0.05), "speeds are known at once in the new unit"
    assert np.mean(ends[-60:]) < 1.25 < np.mean(ends[:20]), "batches of 8 samples end evenly but for the last sample"
    assert [name for name, _ in events].count("costs") == 1


def test_a_lone_worker_needs_ten_steps_per_weight() -> None:
    made = costs_of(1)
    made.on_loader(opened(1, costs="abc", num_features=3), "abc")
    assert feed(made, np.random.default_rng(1).lognormal(0, 0.8, 2000), power=1, speeds=(1.0,), num_steps=50) == [41]
