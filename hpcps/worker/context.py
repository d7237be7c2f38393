"""The per-worker objects that the training loop and the step share. None of them calls the loop or the step."""

from __future__ import annotations

import logging

from hpcps.core.config import RunConfig
from hpcps.core.events import ScriptEvent
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.client import WorkerClient
from hpcps.worker.collectives import WorkerCollectives
from hpcps.worker.control_flow import ControlFlow
from hpcps.worker.current_batch import CurrentBatch
from hpcps.worker.step_metrics import StepMetrics

__all__ = ["WorkerContext"]


class WorkerContext:
    """One worker's identity, settings, client, notices, current batch, metrics and control-flow checker."""

    def __init__(
        self, client: WorkerClient, config: RunConfig, *, roles: Roles, events: EventLog, emulated: Device | None
    ) -> None:
        self.client = client
        self.config = config
        self.roles = roles
        self.rank = client.rank
        self.num_workers = len(roles.workers)
        self.worker_index = roles.workers.index(client.rank)
        self.notices = Notices(client)
        self.batch = CurrentBatch()
        num_servers = 0 if roles.is_single_process else len(roles.servers)
        self.metrics = StepMetrics(client, events, self.batch, num_servers=num_servers, device=emulated)
        self.flow = ControlFlow(client, self.batch, self.metrics)
        self.registered: dict[str, object] = {}
        """The objects that the script has passed to ``job.checkpoint``, by name."""

    @property
    def batch_frac(self) -> float:
        """The group's fraction of the global batch; outside a loader's loop, its fraction of the workers."""
        assignment = self.batch.assignment
        return assignment.batch_frac if assignment is not None else len(self.client.group.workers) / self.num_workers


# --- notices -----------------------------------------------------------------------------------------
# What the user is told about a run: each notice once, by the first worker.


logger = logging.getLogger(__name__)


class Notices:
    """The notices of one worker.

    Attributes:
        warnings: the warnings so far.
    """

    def __init__(self, client: WorkerCollectives) -> None:
        self.warnings: list[str] = []
        self._client = client
        self._given: set[str] = set()

    def say(self, text: str, *, key: str = "") -> None:
        """Log a decision on the console and in the events, unless one with the same text or ``key`` has been logged."""
        if self._is_new(key or text):
            self._client.report(ScriptEvent(text=text))

    def warn(self, text: str, *, key: str = "", is_local: bool = False) -> None:
        """Log a warning, unless one with the same text or ``key`` has been logged. Any worker logs a local one."""
        if self._is_new(key or text):
            self.warnings.append(text)
            self._client.report(ScriptEvent(text=text, warning=key or "other"))
            if is_local or self._client.rank == self._client.roles.workers[0]:
                logger.warning("%s", text)

    def warn_unbalanced(self, text: str) -> None:
        """Log why no work moves. The progress line and the diagnosis repeat it."""
        self.warn(text, key=f"even: {text}")

    def _is_new(self, key: str) -> bool:
        is_new = key not in self._given
        self._given.add(key)
        return is_new
