"""The real coordinator, for tests that follow single batches: a worker names one, and gets its slice of the plan."""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from hpcps.coordinator import state_machine
from hpcps.coordinator.state_machine import Response
from hpcps.protocol.batch_messages import BarrierEnter, BatchAssignment, StepReport
from hpcps.worker.epoch import Epoch


class Coordinator(state_machine.Coordinator):
    """Keeps each worker's plans as its `Epoch` does. Reports without times get plans of one batch."""

    def __init__(self, *args, **options) -> None:
        super().__init__(*args, **options)
        self._epochs: dict[tuple[int, int, int], Epoch] = defaultdict(lambda: Epoch(0, 0))
        self._asked: list[StepReport] = []

    def on_request(self, report: StepReport) -> list[Response]:
        """Report, and return the assignments that workers have asked for and that are published now."""
        self._asked.append(report)
        return self._answer(self.on_report(report))

    def on_barrier(self, message: BarrierEnter) -> list[Response]:
        return self._answer(super().on_barrier(message))

    def set_ssp(self, steps: int) -> list[Response]:
        return self._answer(super().set_ssp(steps))

    def _answer(self, sent: list[Response]) -> list[Response]:
        answers = []
        for rank, message in sent:
            if isinstance(message, BatchAssignment):
                self._epochs[rank, message.loader, message.epoch].on_plan(message)
            else:
                answers.append((rank, message))
        asked, self._asked = self._asked, []
        for report in asked:
            name = report.rank, report.loader, report.epoch
            epoch = self._epochs[name]
            epoch.num_assigned = report.index
            if assignment := epoch.end if report.leaves else epoch.next_assignment():
                answers.append((report.rank, replace(assignment, index=report.index)))
            else:
                self._asked.append(report)
            if report.leaves and not report.done:
                del self._epochs[name]
        return answers
