"""What servers say of their work on rows of embedding tables, until it tells that another cut pays."""

from __future__ import annotations

import time
from collections.abc import Callable

from hpcps.embedding.partition import PartitionRows, RowLoadSample, RowPartition
from hpcps.embedding.protocol import RowResponse
from hpcps.policy.config import RoutingConfig

__all__ = ["RowLoadMonitor"]


class RowLoadMonitor:
    """The first worker's view of the servers.

    Args:
        config: how often to look, and how much a move must gain.
        num_servers: servers of the job.
        clock: seconds, rising.
    """

    def __init__(self, config: RoutingConfig, num_servers: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._interval_steps = config.interval_steps
        self._policy = PartitionRows(config)
        self._clock = clock
        self._said = [RowResponse(number=0, changed=[])] * num_servers
        self.begin()

    def begin(self) -> None:
        """The rows are cut anew."""
        self._looks: list[RowLoadSample] = []
        self._begin_look()

    def _begin_look(self) -> None:
        self._before, self._began_s, self._num_steps = list(self._said), self._clock(), 0

    def hear(self, server: int, answer: RowResponse) -> None:
        """A server answers, and tells what it has done so far."""
        self._said[server] = answer

    @property
    def num_stored(self) -> int:
        """Rows that all servers store."""
        return sum(answer.num_stored for answer in self._said)

    def end_step(self, cut: RowPartition) -> tuple[RowPartition | None, str]:
        """Another step is pushed. Returns a cut that is better than the present one, None: there is none; and why."""
        self._num_steps += 1
        if self._num_steps < self._interval_steps:
            return None, ""
        pairs, steps = list(zip(self._before, self._said, strict=True)), self._num_steps
        self._looks.append(
            RowLoadSample(
                step_s=(self._clock() - self._began_s) / steps,
                busy_s=tuple((after.busy_s - before.busy_s) / steps for before, after in pairs),
                num_rows=tuple((after.num_rows - before.num_rows) / steps for before, after in pairs),
                num_stored=self.num_stored,
            )
        )
        self._looks = self._looks[-PartitionRows.num_looks :]
        self._begin_look()
        return self._policy.decide(cut, self._looks)
