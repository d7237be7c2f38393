"""The `ChunkReducer` for an optimizer on the servers: its segments are the flat gradients that the pushes read."""

from __future__ import annotations

import itertools
import time
from collections.abc import Sequence

import torch

from hpcps.core.layout import Space, TensorSpec
from hpcps.torch.model.flat import FlatTensors
from hpcps.torch.reduce.chunk_reducer import ChunkReducer
from hpcps.torch.reduce.group_decisions import ShardedDecisions
from hpcps.worker.client import Array, RequestHandle
from hpcps.worker.context import WorkerContext
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.exchange_control import ExchangeUse, SegmentRule
from hpcps.worker.step_state import GroupSum

__all__ = ["ShardReducer"]


class ShardReducer(ChunkReducer):
    """Moves the parameters into flat buffers, and keeps track of the pushes that read their gradients.

    Args:
        worker: this worker.
        params: the trainable parameters.
        specs: their descriptions.
        sharded: only the member that pushes a shard gets its sum.

    Attributes:
        flat: the model's flat buffers.
        shards: the flat gradient of every shard, by key.
        pushes: the pushes that may still read the flat gradients.
    """

    def __init__(
        self, worker: WorkerContext, params: Sequence[torch.nn.Parameter], specs: Sequence[TensorSpec], *, sharded: bool
    ) -> None:
        client = worker.client
        exchange = GroupExchange(client, ExchangeUse(optimizer_on="servers", is_sharded=sharded))
        super().__init__([], [], client, exchange)
        rules = _segment_rules(worker, specs)
        hosts: dict[Space, Array] | None = None
        if sharded or not worker.roles.is_single_process:
            hosts = {space: exchange.segment(number, rule) for number, (space, rule) in enumerate(rules.items())}
        self.flat = FlatTensors(params, specs, route=client.route, host_gradients=hosts)
        self.params = self.flat.params
        self.num_shared = len(self.params)
        self._views = self.flat.grad_views
        for space, rule in rules.items():
            indices = [index for index, spec in enumerate(specs) if spec.space == space and spec.numel]
            bounds = list(itertools.accumulate((specs[index].numel for index in indices), initial=0))
            self._add_segment(rule, indices, bounds, self.flat.gradients[space])
        self._num_planned = len(rules)
        self.shards = self.flat.shard_grads()
        self.pushes: list[RequestHandle] = []
        self.decisions = ShardedDecisions(client, self.flat, self.shards)
        self._metrics = worker.metrics
        self._push_wait_s = 0.0

    @property
    def has_inflight_pushes(self) -> bool:
        """Whether a push may still read the gradients."""
        return not all(handle.done for handle in self.pushes)

    @property
    def may_have_residuals(self) -> bool:
        """Whether the sums of a group of all workers may be compressed; the same on all of them."""
        is_lossy = any(segment.rule.codec != "none" for segment in self._segments)
        return is_lossy and len(self._client.grouping.groups) == 1

    def visible_gradient(self, index: int) -> torch.Tensor:
        param = self.params[index]
        return self.view(index).to(param.device, param.dtype)

    def finish(self, summed: GroupSum) -> Sequence[bool]:
        is_sharded = self._exchange.use.is_sharded
        if is_sharded and self._is_alone:
            self.flat.fetch_gradients(range(len(self.shards)))
        transfers = self._transfers
        is_on_host = transfers is not None and transfers.is_sum_on_host and self._libraries.nccl is None
        if not (is_sharded or self._is_alone):
            self.flat.note_summed(is_host_current=is_on_host and summed.divisor == 1.0)
        return super().finish(summed)

    def wait_free(self) -> None:
        began_s = time.monotonic()
        with self._metrics.waiting():
            self._client.control.wait("the last push to release its buffers", handles=self.pushes)
        self._push_wait_s += time.monotonic() - began_s

    def take_push_wait_s(self) -> float:
        """Return the time spent waiting for pushes since the last call."""
        seconds = self._push_wait_s
        self._push_wait_s = 0.0
        return seconds

    def reset(self, *, discarded: bool) -> None:
        super().reset(discarded=discarded)
        self.flat.invalidate_gradients()


def _segment_rules(worker: WorkerContext, specs: Sequence[TensorSpec]) -> dict[Space, SegmentRule]:
    """Describe each flat space as a segment."""
    client = worker.client
    # With several optimizers, as in a GAN, a gradient that no step uses would enter a residual.
    may_compress = not any(spec.part for spec in specs) and client.crosses_network(worker.roles.workers)
    may_compress &= worker.config.sync_mode != "async" and worker.config.comm.reduce in ("auto", "servers")
    rules = {}
    for space in dict.fromkeys(shard.space for shard in client.route.shards):
        shards = [shard for shard in client.route.shards if shard.space == space]
        rules[space] = SegmentRule(
            numel=sum(shard.numel for shard in shards),
            dtype=shards[0].dtype,
            codec=shards[0].codec if may_compress else "none",
            shards=shards,
        )
    return rules
