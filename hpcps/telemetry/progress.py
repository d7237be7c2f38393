"""How far a job is and what holds it back, from what workers tell the first server anyway. Displays show it."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Sequence

from hpcps.coordinator.batch_sizes import Progress
from hpcps.core.config import RunConfig
from hpcps.core.events import ProgressEvent
from hpcps.protocol.control import AssignmentRequest
from hpcps.telemetry.console import Console
from hpcps.telemetry.diagnosis import STEP_FIELDS, Diagnosis, Evidence
from hpcps.telemetry.displays import Display
from hpcps.telemetry.event_log import EventLog

__all__ = ["ProgressMeter"]

KEPT_STEPS = 25
"""Last steps of a worker that the verdict is of."""
KEPT_LINES = 100
"""Last lines by whose pace the end is foretold."""


class ProgressMeter:
    """The progress of one job.

    Args:
        config: the run's settings.
        events: where events go.
        displays: show it; None: plain lines do.

    Attributes:
        evidence: to be told of what else happens.
        due_s: when it is to be shown next.
    """

    def __init__(
        self,
        config: RunConfig,
        events: EventLog,
        *,
        displays: Sequence[Display] | None = None,
    ) -> None:
        self._interval_s = config.log.progress_s
        self._settle_steps = config.capacity.settle_steps
        self._events = events
        self._displays = [Console()] if displays is None else displays
        self.evidence = Evidence(config)
        self.due_s = time.monotonic() + self._interval_s
        self._steps: dict[int, deque[list[float]]] = defaultdict(lambda: deque(maxlen=self._settle_steps + KEPT_STEPS))
        self._num_shown = 0
        self._counts: dict[int, tuple[float, int]] = {}
        """By rank: when it last told of steps, by its own clock, and of how many samples in all."""
        self._marks: dict[int, deque[tuple[float, int]]] = {}
        """By rank: the same when it began, and at the last lines before which it got on. A rate is taken from the end
        of a step to the end of another, so it is right also where a step takes longer than a line."""

    def count(self, request: AssignmentRequest) -> None:
        """A worker told of its steps."""
        rank = request.rank
        if rank not in self._counts:
            self._counts[rank] = request.sent_s, 0
            self._marks[rank] = deque([self._counts[rank]], maxlen=KEPT_LINES)
        if request.num_samples or request.step:
            self._counts[rank] = request.sent_s, self._counts[rank][1] + request.num_samples
        if len(request.step) == len(STEP_FIELDS):
            self._steps[rank].append(request.step)

    def show(self, progress: Progress, *, is_async: bool, guard_level: int, is_last: bool = False) -> None:
        """Show how far the job is, if it got on, and begin the means of the next line."""
        self.due_s = time.monotonic() + self._interval_s
        news = [rank for rank, count in self._counts.items() if count != self._marks[rank][-1]]
        for rank in news:
            self._marks[rank].append(self._counts[rank])
        moved = [marks for marks in self._marks.values() if len(marks) > 1]
        has_more = progress.num_samples != self._num_shown or any(progress.weights.values())
        if not (news or (is_last and moved and has_more)):
            return
        self._num_shown = progress.num_samples
        pace = sum(_rate(marks[1 if len(marks) > 2 else 0], marks[-1]) for marks in moved)  # the start is slower
        total, verdict = progress.num_epochs * progress.epoch_total, self._judge()
        event = ProgressEvent(
            num_samples=progress.num_samples,
            samples_per_s=sum(_rate(marks[-2], marks[-1]) for marks in moved),
            logged={name: progress.sums[name] / weight for name, weight in progress.weights.items() if weight > 0},
            epoch=progress.epoch,
            num_epochs=progress.num_epochs,
            done_frac=min(1.0, progress.num_samples / total) if total else None,
            left_s=(total - progress.num_samples) / pace
            if total > progress.num_samples and pace and not is_last
            else None,
            staleness=progress.staleness if is_async else 0,
            guard_level=guard_level,
            ideal_samples_per_s=verdict.possible_samples_per_s if verdict else 0.0,
            s_star=verdict.s_star if verdict else 1.0,
            verdict=verdict.findings[0].brief if verdict else "",
        )
        progress.sums, progress.weights = dict.fromkeys(progress.sums, 0.0), dict.fromkeys(progress.weights, 0.0)
        progress.staleness = 0
        self._events.write(event)
        for display in self._displays:
            display.show(event, verdict)

    def close(self) -> None:
        """The job is over."""
        displays, self._displays = self._displays, []
        for display in displays:
            display.close()

    def _judge(self) -> Diagnosis | None:
        settled = ((rank, list(steps)[self._settle_steps :]) for rank, steps in sorted(self._steps.items()))
        return self.evidence.judge({rank: steps for rank, steps in settled if steps})


def _rate(first: tuple[float, int], last: tuple[float, int]) -> float:
    return (last[1] - first[1]) / max(last[0] - first[0], 1e-9)
