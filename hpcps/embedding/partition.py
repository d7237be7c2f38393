"""Partitions embedding rows over the servers in proportion to the throughput that their links allow.

Ids are hashed into slots, each of which belongs to one server. The policy that migrates shards also migrates slots.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import msgspec
import numpy as np
import numpy.typing as npt

from hpcps.core.config import RoutingConfig
from hpcps.embedding.protocol import RowResponse
from hpcps.kernels.reference.rows import Ids
from hpcps.policy.rebalance import Rebalance, ServerSpeed, ShardLoad
from hpcps.policy.routing import even_rates

__all__ = ["RowRouter", "hash_to", "initial_partition", "owners_of"]

_SLOTS_PER_SERVER = 64
_HASH_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
_HALF = np.uint64(32)
_MIN_GAIN_FRAC = 0.2
"""Rows need a larger gain than shards, because all workers pause while they migrate."""
_MOVED_BYTES = 2
"""The size of a slot per byte of its stored rows. Moving a row takes about 16 times as long as serving it."""


def initial_partition(rates: Sequence[float]) -> Ids:
    """The server of each slot before any load is measured; ``rates`` has their throughputs, in any unit."""
    totals = list(itertools.accumulate(even_rates(rates), initial=0.0))
    ends = [round(_SLOTS_PER_SERVER * len(rates) * total / totals[-1]) for total in totals]
    return np.repeat(np.arange(len(rates)), np.diff(ends))


def owners_of(ids: Ids, partition: Ids) -> Ids:
    """The index of the server that owns each id, given that of each slot."""
    return partition[hash_to(partition.size, ids.astype(np.uint64), _HASH_MULTIPLIER)]


def hash_to(size: int, keys: npt.NDArray[np.uint64], multiplier: np.uint64) -> Ids:
    """Hash keys uniformly to [0, size), whatever their pattern. Different odd multipliers give unrelated results."""
    return ((keys * multiplier >> _HALF) * np.uint64(size) >> _HALF).view(np.int64)


class RowRouter:
    """Samples the servers' load from their responses to the first worker, and proposes partitions.

    Args:
        config: the sampling interval, and the gain that a migration must bring.
        rates: the servers' throughputs, in bytes per second.
        partition: the one in use.
        row_bytes: the size of a row.

    Attributes:
        responses: the latest of each server, whose counters grow. The caller stores them.
    """

    def __init__(self, config: RoutingConfig, rates: Sequence[float], partition: Ids, *, row_bytes: int) -> None:
        self.responses = [RowResponse(number=0)] * len(rates)
        self._interval_steps = config.interval_steps
        self._row_bytes = row_bytes
        config = msgspec.structs.replace(config, min_gain_frac=max(config.min_gain_frac, _MIN_GAIN_FRAC))
        owners = enumerate(partition.tolist())
        slots = [ShardLoad(key=key, num_bytes=0, load=0.0, server=server) for key, server in owners]
        self._policy = Rebalance(config, [ServerSpeed(byte_s=1 / rate) for rate in rates], slots, unit="slot")
        self._num_steps = 0
        self._start = 0.0, self.responses

    @property
    def stored_bytes(self) -> int:
        """The size of the rows on all servers."""
        return self._row_bytes * sum(response.num_stored for response in self.responses)

    def end_step(self, now_s: float) -> tuple[Ids, str] | None:
        """Count a step, and return any better partition with the reason. It must be in use before the next call."""
        steps = self._num_steps
        if not steps:
            self._start = now_s, list(self.responses)
        self._num_steps += 1
        if steps < self._interval_steps:
            return None
        self._num_steps = 0
        policy = self._policy
        began_s, earlier = self._start
        for index, (server, before, after) in enumerate(zip(policy.servers, earlier, self.responses, strict=True)):
            load = self._row_bytes * (after.num_rows - before.num_rows) / steps
            busy_s = (after.busy_s - before.busy_s) / steps
            if load > 0 and busy_s > 0:
                server.add_sample(busy_s=busy_s, load=load, step_s=(now_s - began_s) / steps)
            slots = [slot for slot in policy.shards if slot.server == index]
            for slot in slots:
                slot.load = load / len(slots)
                slot.num_bytes = _MOVED_BYTES * self._row_bytes * after.num_stored // len(slots)
        policy.num_polls += 1
        decision = policy.decide()
        for move in decision.moves:
            policy.arrive(move)
        partition = np.array([slot.server for slot in policy.shards])
        split = ", ".join(f"{count / partition.size:.0%}" for count in np.bincount(partition, minlength=len(earlier)))
        return (partition, f"{decision.reason}; the new split is {split}") if decision.moves else None
