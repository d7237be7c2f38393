"""Pushes a shard as soon as its sum is complete, while backward still runs, and finds out in the step if that holds.

The script may still clip, scale or discard the gradient, or set the learning rate. The server therefore only holds the
payload (``comm/early_payloads.py``). The step compares the gradient with what was sent, and then sends either just the
frame's header or the whole push again. So an early push never changes a result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from hpcps.exchange.plan import ExchangePlan
from hpcps.worker.client import Array, Bytes, WorkerClient

__all__ = ["EarlyPushes"]

_MAX_PAUSE = 64
"""Gradients without early pushes after a wasted one. The pause doubles up to this, as when every step clips."""


class EarlyPushes:
    """The early pushes of one worker. ``gradients`` holds the host gradient of every shard, by key."""

    def __init__(self, client: WorkerClient, gradients: Sequence[Array]) -> None:
        self._client = client
        self._gradients = gradients
        self._keys: list[int] = []
        """The shard of each chunk."""
        self._num_missing: Counter[int] = Counter()
        self._sent: dict[int, tuple[int, Bytes]] = {}
        """By key: the server's index and the payload."""
        self._pause = 0
        self._num_paused = 0

    def begin(self, plan: ExchangePlan, *, backward_s: float) -> bool:
        """Prepare for a gradient, and return whether to call `on_sum`. ``backward_s`` is that of the last gradient."""
        client = self._client
        if self._sent:  # no step has used them, as when the script accumulates without no_sync
            self._sent = {}
            self._back_off()
        self._num_paused += 1
        # Otherwise the pushes overlap with the next step anyway.
        is_awaited = len(client.grouping.groups) == 1 and not client.config.overlap
        if not (client.config.comm.pipeline and is_awaited) or self._num_paused <= self._pause:
            return False
        if plan.busy_s + self._push_s(len(plan.nodes)) > backward_s:  # they would delay the sum, which is more urgent
            return False
        self._keys = [chunk.shard for chunk in plan.chunks]
        self._num_missing = Counter(self._keys)
        return True

    def on_sum(self, number: int) -> None:
        """Count a summed chunk, and push its shard if that is complete. Runs on the progress thread."""
        client = self._client
        shard = client.route.shards[self._keys[number]]
        self._num_missing[shard.key] -= 1
        # A codec would change its residual, and a server on this host reads the gradient in place.
        if self._num_missing[shard.key] or shard.codec != "none" or not client.owns(shard.key):
            return
        if client.crosses_network((client.rank, client.roles.servers[shard.server])):
            payload = self._gradients[shard.key].view(np.uint8).copy()
            self._sent[shard.key] = shard.server, payload
            client.channel.push_early(shard.server, shard.key, payload)

    def take_unchanged(self, optimizer_index: int) -> set[int]:
        """Return the keys of an optimizer's shards whose servers hold exactly the present gradient."""
        shards = self._client.route.shards
        sent = {key: self._sent.pop(key) for key in list(self._sent) if shards[key].part == optimizer_index}
        unchanged = {
            key
            for key, (server, payload) in sent.items()
            if server == shards[key].server
            and np.array_equal(payload.view(np.uint32), self._gradients[key].view(np.uint32))
        }
        if unchanged:
            self._pause = 0
        elif sent:
            self._back_off()
        return unchanged

    def _back_off(self) -> None:
        self._pause = min(_MAX_PAUSE, max(1, 2 * self._pause))
        self._num_paused = 0

    def _push_s(self, num_nodes: int) -> float:
        """Return how long the pushes occupy the links that the sum uses too."""
        rate = self._client.channel.slowest_link_bytes_per_s
        if num_nodes == 1 or not rate:
            return 0.0
        return sum(each.nbytes for each in self._gradients) / rate / min(num_nodes, len(self._client.roles.servers))
