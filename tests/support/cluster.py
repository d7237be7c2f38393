"""A model of the workers of a job and of their coordinator, in simulated time.

Workers look ahead, members of a group make each step together, all change groups together, and some meet at barriers or
leave an epoch early. Nobody may be left waiting. No arrays, no threads.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from hpcps.coordinator.state_machine import Coordinator, Response
from hpcps.protocol.batch_messages import BarrierEnter, BarrierLeave, BatchAssignment, StepReport
from hpcps.worker.epoch import Epoch

__all__ = ["Cluster", "Worker"]


@dataclass
class Worker:
    """Reports and steps as a loader does."""

    rank: int
    unit_s: float
    epoch: int = 0
    plans: Epoch = field(default_factory=lambda: Epoch(0, 0))
    state: str = "begins"
    """begins, wants an assignment, regroups, steps, meets (at a barrier), is done"""
    ready_s: float = 0.0
    compute_s: float = 0.0
    num_steps: int = 0
    generation: int = 0
    groups: list[list[int]] = field(default_factory=list)
    timed: list[float] = field(default_factory=list)
    new_groupings: list[BatchAssignment] = field(default_factory=list)
    """Assignments that announced groups which the worker has not joined yet."""
    seen: list[int] = field(default_factory=list)
    barriers: int = 0

    @property
    def assignment(self) -> BatchAssignment | None:
        return self.plans.end if self.plans.exited else self.plans.next_assignment()

    @property
    def group(self) -> list[int]:
        return next(group for group in self.groups if self.rank in group)


class Cluster:
    """Workers and their coordinator, in simulated time.

    Args:
        made: the coordinator.
        workers: their speeds.
        ahead: batches that each looks ahead.
        num_epochs: of the job.
        rng: for all that is random.
        barrier: workers meet between epochs.
        leave_at: by epoch, batches after which all scripts leave it.
        noise: of a step's time.
        is_timed: reports carry the time, so that plans may cover several batches.
        on_step: called after each step of a group.
    """

    def __init__(
        self,
        made: Coordinator,
        workers: Sequence[Worker],
        *,
        ahead: int,
        num_epochs: int,
        rng: random.Random,
        barrier: bool = False,
        leave_at: Sequence[int] = (),
        noise: float = 0.05,
        is_timed: bool = False,
        on_step: Callable[[Cluster], None] = lambda cluster: None,
    ) -> None:
        self.made, self.ahead, self.num_epochs, self.rng = made, ahead, num_epochs, rng
        self.barrier, self.leave_at = barrier, dict(enumerate(leave_at))
        self.noise, self.on_step, self.is_timed = noise, on_step, is_timed
        self.workers = {worker.rank: worker for worker in workers}
        self.used: dict[int, list[int]] = {epoch: [] for epoch in range(num_epochs)}
        self.lengths: dict[int, set[int]] = {epoch: set() for epoch in range(num_epochs)}
        """Batches that the workers had of each epoch."""
        self.num_steps = self.num_regroupings = self.longest_plan = 0
        for worker in workers:
            worker.groups = [sorted(self.workers)]

    def run(self) -> None:
        while any(worker.state != "is done" for worker in self.workers.values()):
            able = [worker for worker in self.workers.values() if self.can_go(worker)]
            assert able, f"all wait: {[(w.rank, w.state, w.epoch, w.plans.num_done) for w in self.workers.values()]}"
            first = min(able, key=lambda worker: (worker.ready_s, self.rng.random()))
            self.go(first)

    def can_go(self, worker: Worker) -> bool:
        if worker.state == "wants":
            return worker.assignment is not None
        if worker.state == "regroups":
            return all(other.state == "regroups" for other in self.workers.values())
        if worker.state == "steps":
            return all(self.workers[rank].state == "steps" for rank in worker.group)
        return worker.state == "begins"

    def go(self, worker: Worker) -> None:
        if worker.state == "begins":
            worker.state = "wants"
            self.look_ahead(worker)
        elif worker.state == "regroups":
            self.regroup()
        elif worker.state == "steps":
            self.step([self.workers[rank] for rank in worker.group])
        else:
            self.take(worker)

    def take(self, worker: Worker) -> None:
        """An assignment has arrived for the current batch."""
        assignment = worker.assignment
        assert assignment is not None
        assert assignment.end or assignment.generation >= worker.generation, "sent back to an older grouping"
        if worker.new_groupings and (assignment.end or worker.new_groupings[0].generation <= assignment.generation):
            worker.state = "regroups"
        elif assignment.end:
            self.end_pass(worker)
        else:
            worker.state = "steps"
            worker.compute_s = assignment.count * worker.unit_s * self.rng.uniform(1 - self.noise, 1 + self.noise)
            worker.ready_s += worker.compute_s

    def end_pass(self, worker: Worker) -> None:
        self.lengths[worker.epoch].add(worker.num_steps)
        worker.epoch, worker.plans = worker.epoch + 1, Epoch(0, worker.epoch + 1)
        worker.state = "is done" if worker.epoch == self.num_epochs else "begins"
        if self.barrier and worker.state == "begins":
            worker.state = "meets"
            worker.barriers += 1
            self.hand_out(self.made.on_barrier(BarrierEnter(rank=worker.rank, index=worker.barriers)))

    def regroup(self) -> None:
        """All workers have reached their first batch of a new grouping."""
        now_s = max(worker.ready_s for worker in self.workers.values())
        new_groupings = [worker.new_groupings.pop(0) for worker in self.workers.values()]
        assert len({(assignment.generation, str(assignment.groups)) for assignment in new_groupings}) == 1, (
            "workers enter different groupings"
        )
        self.num_regroupings += 1
        for worker in self.workers.values():
            worker.generation, worker.groups = new_groupings[0].generation, new_groupings[0].groups
            worker.state, worker.ready_s = "wants", now_s

    def step(self, members: list[Worker]) -> None:
        """The members of a group make one step together: parts of one batch."""
        self.num_steps += 1
        now_s = max(worker.ready_s for worker in members)
        assignments = [worker.assignment for worker in members]
        assert len({(each.epoch, each.index, each.group_count, each.batch_frac) for each in assignments}) == 1
        ends = [assignment.start + assignment.count for assignment in assignments]
        assert ends[:-1] == [assignment.start for assignment in assignments[1:]], "not one batch"
        assert sum(assignment.count for assignment in assignments) == assignments[0].group_count
        assert (0 < assignments[0].batch_frac <= 1) == (assignments[0].group_count > 0)
        for worker, assignment in zip(members, assignments, strict=True):
            self.used[worker.epoch] += range(assignment.start, assignment.start + assignment.count)
            worker.ready_s = now_s
            worker.plans.num_assigned = worker.plans.num_done = assignment.index + 1
            worker.num_steps += 1
            worker.state = "wants"
            if assignment.count:
                worker.timed += [float(assignment.count), worker.compute_s]
        self.on_step(self)
        for worker in members:
            worker.plans.exited = worker.plans.num_done == self.leave_at.get(worker.epoch)
            self.look_ahead(worker)

    def look_ahead(self, worker: Worker) -> None:
        plans = worker.plans
        index = plans.num_assigned + self.ahead - 1
        if plans.take_report(index) or plans.exited:
            times = {"sent_s": worker.ready_s, "step": [1.0]} if self.is_timed else {}
            place = {"loader": 0, "epoch": worker.epoch, "index": index, "done": plans.num_done, "leaves": plans.exited}
            report = StepReport(rank=worker.rank, timed=worker.timed, **place, **times)
            worker.timed = []
            self.hand_out(self.made.on_report(report))

    def hand_out(self, responses: list[Response]) -> None:
        for rank, response in responses:
            worker = self.workers[rank]
            if isinstance(response, BarrierLeave):
                worker.state = "begins"
            elif isinstance(response, BatchAssignment):
                assert response.epoch == worker.epoch and worker.plans.end is None
                worker.plans.on_plan(response)
                worker.seen += [] if response.end else [response.generation]
                self.longest_plan = max(self.longest_plan, response.num_batches)
                if response.generation > max([worker.generation, *(each.generation for each in worker.new_groupings)]):
                    worker.new_groupings.append(response)
