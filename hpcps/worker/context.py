"""The per-worker objects that the training loop and the step share. None of them calls the loop or the step."""

from __future__ import annotations

from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.client import WorkerClient
from hpcps.worker.control_flow import ControlFlow
from hpcps.worker.current_batch import CurrentBatch
from hpcps.worker.notices import Notices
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
