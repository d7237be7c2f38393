"""The `ChunkReducer` for an optimizer on the servers: its segments are the flat gradients that the pushes read."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterable, Sequence

import torch

from hpcps.core.layout import Shard, Space, TensorSpec
from hpcps.engine.device.arrays import AS_TORCH, as_array
from hpcps.engine.device.devices import accelerator
from hpcps.engine.device.stage import GradientBuffer
from hpcps.engine.model.flat import shaped
from hpcps.engine.reduce.chunk_reducer import ChunkReducer
from hpcps.engine.reduce.reducer import ShardedDecisions
from hpcps.worker.client import RequestHandle
from hpcps.worker.context import WorkerContext
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.exchange_control import SegmentRule
from hpcps.worker.paths import ExchangeUse
from hpcps.worker.step_state import GroupSum

__all__ = ["ShardReducer"]


class ShardReducer(ChunkReducer):
    """Lays the gradients out as the shards, and keeps track of the pushes that read them.

    Args:
        worker: this worker.
        params: the trainable parameters.
        specs: their descriptions.
        sharded: only the member that pushes a shard gets its sum.

    Attributes:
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
        self.params = list(params)
        self.num_shared = len(self.params)
        self.views = [shaped(None, 0, 0, param) if not param.numel() else param for param in params]
        self._buffers: dict[Space, GradientBuffer] = {}
        for space, rule in rules.items():
            indices = [index for index, spec in enumerate(specs) if spec.space == space and spec.numel]
            bounds = list(itertools.accumulate((specs[index].numel for index in indices), initial=0))
            device = self._device_of([params[index] for index in indices])
            if worker.roles.is_single_process and not sharded:  # nothing is sent
                buffer = GradientBuffer(torch.zeros(rule.numel, dtype=AS_TORCH[rule.dtype], device=device or "cpu"))
            else:
                buffer = GradientBuffer(torch.from_numpy(exchange.segment(len(self._segments), rule)), device)
            self._buffers[space] = buffer
            self._add_segment(rule, indices, bounds, buffer)
        self._num_planned = len(rules)
        self.shards = [as_array(self._buffers[shard.space].host[_range(shard)]) for shard in client.route.shards]
        self.pushes: list[RequestHandle] = []
        self.decisions = ShardedDecisions(client, len(params), self.shards)
        self._metrics = worker.metrics
        self._push_wait_s = 0.0

    @property
    def may_have_residuals(self) -> bool:
        """Whether the sums of a group of all workers may be compressed; the same on all of them."""
        is_lossy = any(segment.rule.codec != "none" for segment in self._segments)
        return is_lossy and len(self._client.grouping.groups) == 1

    @property
    def device(self) -> torch.device | None:
        """The device that holds gradients in addition to the host."""
        return None if self._transfers is None else self._transfers.device

    def device_gradient(self, shard: Shard) -> torch.Tensor | None:
        """Return a shard's gradient on `device`, if it has one there."""
        buffer = self._buffers[shard.space]
        return None if buffer.local is buffer.host else buffer.local[_range(shard)]

    def download(self, shards: Iterable[Shard]) -> None:
        """Copy some shards' gradients from `device` to ``shards``."""
        mirrored = [shard for shard in shards if self.device_gradient(shard) is not None]
        for shard in mirrored:
            self._buffers[shard.space].download(_range(shard))
        if mirrored and self.device is not None:
            accelerator(self.device).current_stream(self.device).synchronize()

    def finish(self, summed: GroupSum) -> Sequence[bool]:
        if self._exchange.use.is_sharded and self._is_alone:
            self.download(self._client.route.shards)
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

    def _device_of(self, params: Sequence[torch.Tensor]) -> torch.device | None:
        """Return the accelerator for the flat gradient of some parameters; None if it is only on the host.

        Complex values need even offsets, and shards have no padding.
        """
        device = self.device or params[0].device
        fits = all(param.device == device and not param.is_complex() for param in params)
        return device if fits and device.type != "cpu" else None


def _range(shard: Shard) -> slice:
    return slice(shard.begin, shard.begin + shard.numel)


def _segment_rules(worker: WorkerContext, specs: Sequence[TensorSpec]) -> dict[Space, SegmentRule]:
    """Describe each flat space as a segment."""
    client = worker.client
    # With several optimizers, as in a GAN, a gradient that no step uses would enter a residual.
    is_single = not any(spec.part for spec in specs)
    has_two_hops = worker.config.sync_mode != "async" and worker.config.comm.reduce in ("auto", "servers")
    may_compress = is_single and has_two_hops and client.crosses_network(worker.roles.workers)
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
