"""When the coordinator forms groups with local steps, and when a DDP script's workers merge."""

from __future__ import annotations

import pytest
from asking import Coordinator

from hpcps.coordinator.pauses import Pauses
from hpcps.core.settings import nested_layer, resolve
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.cost_model import ClusterFacts
from hpcps.protocol.batch_messages import LoaderOpen, LocalStepsSupport, Pause, StepReport

WORKERS = (1, 2, 3, 4)
ONE, RACKS = [WORKERS], [(1, 2), (3, 4)]
SITES = ClusterFacts(
    hosts=((1,), (2,), (3,), (4,), (0,)),
    num_nodes=4,
    rates=tuple(HostRates(link_bytes_per_s=1e9, rack=rack, uplink_bytes_per_s=1e6) for rack in (0, 0, 1, 1, 0)),
    servers=(0,),
    raw_bytes=1e6,
    push_bytes=1e6,
    response_bytes=1e6,
)


class Job:
    def __init__(self, cluster=SITES, *, position=None, **settings):
        config = resolve([nested_layer("test", {"sync_mode": "hybrid", **settings})]).config
        self.coordinator = Coordinator(config, WORKERS, report=lambda event: None)
        self.coordinator.update_facts(lambda _: cluster)
        self.index = 0
        self.periods = set()
        for rank in WORKERS:
            self.coordinator.on_loader(LoaderOpen(rank=rank, loader=0, num_samples=10**6, global_batch=8, trains=True))
        if position is not None:
            self.coordinator.resume_from(position)

    @property
    def groups(self):
        return sorted(group.workers for group in self.coordinator.grouping.groups)

    def request(self, rank, *, step_s=0.1, **fields):
        request = StepReport(
            rank=rank, loader=0, epoch=0, index=self.index, num_epochs=1, timed=[2.0, step_s] * bool(self.index),
            logged=[], sums=[], weights=[], staleness=0, done=self.index, **fields,
        )  # fmt: skip
        return self.coordinator.on_request(request)

    def run(self, num_steps, **fields):
        for _ in range(num_steps):
            for rank in WORKERS:
                self.periods |= {response.period for _, response in self.request(rank, **fields)}
            self.index += 1
        return self.groups

    def support(self, is_supported):
        self.coordinator.on_local_steps(LocalStepsSupport(rank=1, is_supported=is_supported))


def test_groups_behind_a_slow_uplink_form_long_before_the_warm_up_ends_and_then_stay():
    job = Job()
    assert job.run(2) == ONE
    assert job.run(4) == RACKS
    assert job.run(150) == RACKS
    assert (job.coordinator.grouping.generation, job.periods) == (1, {0, 16})


STEPPED = [1.0]


def test_across_an_uplink_the_second_batch_waits_for_all_reports_and_has_the_groups():
    job = Job()
    job.run(1)
    responses = [job.request(rank, step=STEPPED) for rank in WORKERS]
    assert [len(each) for each in responses] == [0, 0, 0, 4]
    assert all(sorted(map(tuple, response.groups)) == RACKS for _, response in responses[-1])


@pytest.mark.parametrize(("cluster", "step"), [(ClusterFacts(), STEPPED), (SITES, [])], ids=["no uplink", "no step"])
def test_without_an_uplink_the_second_batch_does_not_wait(cluster, step):
    job = Job(cluster)
    job.run(1)
    assert len(job.request(1, step=step)) == 1


def test_a_first_step_that_compiles_delays_the_split_by_a_few_steps():
    job = Job()
    assert job.run(2, step_s=30.0, step=STEPPED) == ONE
    assert job.run(3, step=STEPPED) == RACKS


@pytest.mark.parametrize("is_script", [False, True])
def test_a_period_that_a_slow_first_step_suggested_is_corrected_within_the_same_generation(is_script):
    job = Job(ddp=is_script)
    job.support(True)
    assert job.run(2, step_s=0.3, step=STEPPED) == RACKS
    assert job.coordinator.grouping.period == 8
    job.run(6)
    assert (job.coordinator.grouping.generation, job.coordinator.grouping.period) == (1, 16)


@pytest.mark.slow
def test_a_period_doubles_without_a_regrouping_while_the_groups_wait_for_responses():
    job = Job()
    job.run(100, merge_wait_s=0.002)
    assert job.coordinator.grouping.period == 16
    job.run(40, merge_wait_s=0.05)
    job.run(200)
    assert (job.coordinator.grouping.generation, job.coordinator.grouping.period) == (1, 32)
    fixed = Job(local_steps=16)
    fixed.run(100, merge_wait_s=0.05)
    assert fixed.periods == {0, 16}


@pytest.mark.parametrize("settings", [{}, {"capacity": {"prior": [3, 3, 1, 1]}}, {"heterogeneous": False}])
def test_one_host_stays_one_group(settings):
    assert Job(ClusterFacts(), **settings).run(80) == ONE


def test_async_mode_makes_local_steps_only_if_asked():
    assert Job(sync_mode="async", local_steps=5).coordinator.grouping.period == 5
    assert Job(sync_mode="async").coordinator.grouping.period == 0


def test_workers_that_need_the_servers_optimizer_are_grouped_as_for_gradients():
    job = Job(ClusterFacts(), capacity={"prior": [3, 3, 1, 1]})
    job.support(False)
    assert (job.groups, job.coordinator.grouping.period) == (RACKS, 0)
    late = Job(sync_group_size=2, capacity={"prior": [3, 3, 1, 1]})
    late.support(False)
    assert late.run(80) == RACKS


def test_a_ddp_script_splits_only_while_it_supports_local_steps():
    job = Job(ddp=True)
    assert job.run(30) == ONE
    job.support(True)
    assert job.run(2) == RACKS
    job.support(False)
    assert job.run(2) == ONE


def test_a_resumed_job_starts_with_its_groups_unless_the_settings_differ():
    job = Job()
    job.run(10)
    position = job.coordinator.position()
    assert (position["groups"], position["period"]) == ([[0, 1], [2, 3]], 16)
    assert Job(position=position).groups == RACKS
    assert Job(position=position, local_steps=4).coordinator.grouping.period == 4
    for settings in ({"sync_mode": "sync"}, {"local_steps": "off"}, {"sync_group_size": 3}):
        assert Job(position=position, **settings).groups == ONE


def responses(*messages):
    """Each message is a rank, a step, an index, and whether it passes, waits or reads."""
    pauses = Pauses(2)
    sent = [
        Pause(rank=rank, step=step, place=[index], waits=what != "passes", wants_merge=what == "reads")
        for rank, step, index, what in messages
    ]
    return [[(rank, response.merges) for rank, response in pauses.on_pause(each)] for each in sent]


def test_workers_merge_only_if_all_stand_at_one_step_and_one_reads():
    assert responses((1, 5, 0, "reads"), (2, 5, 0, "waits")) == [[], [(1, True), (2, True)]]
    assert responses((1, 5, 0, "waits"), (2, 5, 0, "waits")) == [[], [(1, False), (2, False)]]
    assert responses((1, 5, 0, "reads"), (2, 6, 0, "waits")) == [[], [(1, False), (2, False)]]


def test_no_worker_waits_at_a_point_that_another_has_passed():
    assert responses((1, 5, 1, "reads"), (2, 5, 0, "passes"), (2, 5, 1, "passes")) == [[], [], [(1, False)]]
    assert responses((2, 7, 0, "passes"), (1, 5, 0, "passes"), (1, 6, 0, "reads")) == [[], [], [(1, False)]]
