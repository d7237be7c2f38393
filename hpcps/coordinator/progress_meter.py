"""Computes a job's progress and bottleneck from the workers' reports to the first server, and feeds the displays."""

from __future__ import annotations

import logging
import struct
import time
from collections import defaultdict, deque
from collections.abc import Sequence

import numpy as np

from hpcps.coordinator.batch_sizes import Progress
from hpcps.core.config import RunConfig
from hpcps.core.events import ProgressEvent
from hpcps.protocol.batch_messages import StepReport
from hpcps.telemetry.console import Console
from hpcps.telemetry.diagnosis import BALANCED_FRAC, Evidence
from hpcps.telemetry.displays import Display
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.findings import STEP_FIELDS, Diagnosis, Finding

__all__ = ["ProgressMeter"]

logger = logging.getLogger(__name__)

KEPT_STEPS = 25
"""Number of recent steps per worker in the diagnosis."""
KEPT_LINES = 100
"""Number of recent progress lines whose throughput gives the ETA."""
_ROW = struct.Struct(f"{len(STEP_FIELDS)}d")
_WORKERS_PER_LINE, _MAX_REUSES = 64, 16
"""A diagnosis reads the steps of all workers, so it serves one line for every 64 of them, up to 16 lines."""


class ProgressMeter:
    """Tracks the progress of one job.

    Args:
        config: the run's settings.
        events: receives the progress events.
        displays: where progress is shown; None: plain lines on stderr.

    Attributes:
        evidence: input of the diagnosis; the caller passes other events to it.
        due_s: monotonic time of the next progress line.
    """

    def __init__(
        self,
        config: RunConfig,
        events: EventLog,
        *,
        displays: Sequence[Display] | None = None,
    ) -> None:
        self._interval_s = config.log.progress_s
        self._events = events
        self._displays = [Console()] if displays is None else displays
        self.evidence = Evidence(config)
        self.due_s = time.monotonic() + self._interval_s
        self._num_unsettled: dict[int, int] = defaultdict(lambda: config.capacity.settle_steps)
        self._steps: dict[int, deque[bytes]] = defaultdict(lambda: deque(maxlen=KEPT_STEPS))
        self._num_shown = self._num_reuses = 0
        self._has_explained_even = False
        self._diagnosis: Diagnosis | None = None
        self._counts: dict[int, tuple[float, int]] = {}
        """By rank: the time of its last report, on its own clock, and its total number of samples."""
        self._marks: dict[int, deque[tuple[float, int]]] = {}
        """By rank: the same at its start and at each recent line before which it progressed. Throughput is measured
        between ends of steps, so it is correct even if a step takes longer than the progress interval.
        """

    def count(self, request: StepReport) -> None:
        """Record the steps that a worker reported."""
        rank = request.rank
        if rank not in self._counts:  # the time that its samples took is unknown
            self._counts[rank] = request.sent_s, 0
            self._marks[rank] = deque([self._counts[rank]], maxlen=KEPT_LINES)
        elif request.num_samples or request.step:
            self._counts[rank] = request.sent_s, self._counts[rank][1] + request.num_samples
        if len(request.step) == len(STEP_FIELDS):
            self._num_unsettled[rank] -= max(1, len(request.timed) // 2)  # after a lease, the last of several steps
            if self._num_unsettled[rank] < 0:
                self._steps[rank].append(_ROW.pack(*request.step))

    def show(self, progress: Progress, *, is_async: bool, is_last: bool = False) -> None:
        """Show the progress, if there was any, and reset the averages for the next line."""
        self.due_s = time.monotonic() + self._interval_s
        advanced = [rank for rank, count in self._counts.items() if count != self._marks[rank][-1]]
        for rank in advanced:
            self._marks[rank].append(self._counts[rank])
        moved = [marks for marks in self._marks.values() if len(marks) > 1]
        has_more = progress.num_samples != self._num_shown or any(progress.weights.values())
        if not (advanced or (is_last and moved and has_more)):
            return
        self._num_shown = progress.num_samples
        # skip the slow first interval
        mean_rate = sum(_rate(marks[1 if len(marks) > 2 else 0], marks[-1]) for marks in moved)
        total = progress.num_epochs * progress.epoch_total
        diagnosis = self._diagnose(is_last=is_last)
        event = ProgressEvent(
            num_samples=progress.num_samples,
            # the last interval may be short, and include the script's final work
            samples_per_s=mean_rate if is_last else sum(_rate(marks[-2], marks[-1]) for marks in moved),
            logged={name: progress.sums[name] / weight for name, weight in progress.weights.items() if weight > 0},
            epoch=progress.epoch,
            num_epochs=progress.num_epochs,
            done_frac=min(1.0, progress.num_samples / total) if total else None,
            left_s=(total - progress.num_samples) / mean_rate
            if total > progress.num_samples and mean_rate and not is_last
            else None,
            staleness=progress.staleness if is_async else 0,
            ideal_samples_per_s=diagnosis.possible_samples_per_s if diagnosis else 0.0,
            s_star=diagnosis.s_star if diagnosis else 1.0,
            verdict=diagnosis.findings[0].brief if diagnosis else "",
        )
        progress.sums, progress.weights = dict.fromkeys(progress.sums, 0.0), dict.fromkeys(progress.weights, 0.0)
        progress.staleness = 0
        self._events.write(event)
        if diagnosis is not None:
            self._explain_even(diagnosis.findings[0])
        for display in self._displays:
            display.show(event, diagnosis)

    def close(self) -> None:
        """Close the displays."""
        displays = self._displays
        self._displays = []
        for display in displays:
            display.close()

    def _explain_even(self, finding: Finding) -> None:
        """Log once what equal batches cost, with the reason and the remedy, for which the progress line has no room."""
        if finding.kind == "even" and finding.lost_frac >= BALANCED_FRAC and not self._has_explained_even:
            self._has_explained_even = True
            logger.info("%s", finding)

    def _diagnose(self, *, is_last: bool) -> Diagnosis | None:
        self._num_reuses -= 1
        if self._num_reuses <= 0 or is_last or self._diagnosis is None:
            rows = {rank: np.frombuffer(b"".join(steps)) for rank, steps in sorted(self._steps.items())}
            tables = {rank: own.reshape(-1, len(STEP_FIELDS)) for rank, own in rows.items()}
            self._diagnosis = self.evidence.diagnose(tables)
            self._num_reuses = min(_MAX_REUSES, len(self._steps) // _WORKERS_PER_LINE)
        return self._diagnosis


def _rate(first: tuple[float, int], last: tuple[float, int]) -> float:
    return (last[1] - first[1]) / max(last[0] - first[0], 1e-9)
