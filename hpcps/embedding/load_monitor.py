"""Samples the servers' embedding load from their responses, and proposes a new row partition when it pays off."""

from __future__ import annotations

import time

from hpcps.core.config import RoutingConfig
from hpcps.embedding.partition import PartitionRows, RowLoadSample, RowPartition
from hpcps.embedding.protocol import RowResponse

__all__ = ["RowLoadMonitor"]


class RowLoadMonitor:
    """Runs on the first worker.

    Args:
        config: the sampling interval, and the gain that a migration must bring.
        num_servers: servers of the job.
    """

    def __init__(self, config: RoutingConfig, num_servers: int) -> None:
        self._interval_steps = config.interval_steps
        self._policy = PartitionRows(config)
        self._responses = [RowResponse(number=0, changed=[])] * num_servers
        self.reset()

    def reset(self) -> None:
        """Discard all samples; called when the partition changes."""
        self._samples: list[RowLoadSample] = []
        self._start_sample()

    def _start_sample(self) -> None:
        self._before, self._began_s, self._num_steps = list(self._responses), time.monotonic(), 0

    def on_response(self, server: int, response: RowResponse) -> None:
        """Record the load counters in a server's response."""
        self._responses[server] = response

    @property
    def num_stored(self) -> int:
        """Rows stored on all servers together."""
        return sum(response.num_stored for response in self._responses)

    def end_step(self, partition: RowPartition) -> tuple[RowPartition | None, str]:
        """Count a pushed step. Returns a better partition than the current one or None, and the reason."""
        self._num_steps += 1
        if self._num_steps < self._interval_steps:
            return None, ""
        pairs = list(zip(self._before, self._responses, strict=True))
        steps = self._num_steps
        self._samples.append(
            RowLoadSample(
                step_s=(time.monotonic() - self._began_s) / steps,
                busy_s=tuple((after.busy_s - before.busy_s) / steps for before, after in pairs),
                num_rows=tuple((after.num_rows - before.num_rows) / steps for before, after in pairs),
                num_stored=self.num_stored,
            )
        )
        self._samples = self._samples[-PartitionRows.num_samples :]
        self._start_sample()
        return self._policy.decide(partition, self._samples)
