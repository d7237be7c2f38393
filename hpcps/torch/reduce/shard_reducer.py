"""Gradient reduction within one of several groups, or for an optimizer on the servers: MPI or a ring sums each shard.

The buckets are the shards in reverse order. Every member gets the sums, or with sharded gradients only the owner.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch

from hpcps.core.layout import TensorSpec
from hpcps.torch.device.arrays import as_array
from hpcps.torch.device.devices import record_event
from hpcps.torch.model.flat import FlatTensors
from hpcps.torch.reduce.device_collectives import mpi_sums_on
from hpcps.torch.reduce.group_decisions import ShardedDecisions
from hpcps.torch.reduce.intra_node_allreduce import IntraNodeAllReduce
from hpcps.torch.reduce.reducer import Reducer
from hpcps.worker.buckets import Buckets
from hpcps.worker.client import RequestHandle
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_state import GroupSum

__all__ = ["ShardReducer", "group_reducer"]


class ShardReducer(Reducer):
    """Sums each shard over the group. The constructor is collective over the workers.

    Args:
        flat: the model's flat buffers.
        worker: this worker.
        owned: whether gradients are sharded, so that only the member that pushes a shard gets its sum.

    Attributes:
        shards: the flat gradient of every shard, by key.
        sums: the handles of this step's sums, by key.
        pushes: the pushes that may still read the flat gradients.
    """

    def __init__(self, flat: FlatTensors, worker: WorkerContext, *, owned: bool) -> None:
        super().__init__(flat.params, worker.client)
        self.shards = flat.shard_grads()
        self.sums: dict[int, RequestHandle] = {}
        self.pushes: list[RequestHandle] = []
        self._flat = flat
        self._metrics = worker.metrics
        self._sharded = owned
        self._push_wait_s = 0.0
        self._is_read_by_mpi = False
        """Whether MPI sums in device memory."""
        self._last = len(self.shards) - 1
        self.buckets = Buckets(len(self.shards), [self._last - max(keys, default=-1) for keys in flat.keys_of])
        self.decisions: ShardedDecisions = ShardedDecisions(worker.client, flat, self.shards)
        config = worker.config
        keys = range(len(self.shards))
        on_hosts = owned or config.fault_tolerant or config.comm.intra_node_reduce == "host" or worker.num_workers == 1
        self._on_device = [] if on_hosts else [flat.device_gradient(key) for key in keys]
        self._intra_node = IntraNodeAllReduce(worker.client, [] if config.comm.reduce == "mpi" else self._on_device)

    @property
    def may_overlap(self) -> bool:
        return self._intra_node.has_chosen

    @property
    def has_inflight_pushes(self) -> bool:
        """Whether a push may still read the gradients."""
        return not all(handle.done for handle in self.pushes)

    def view(self, index: int) -> torch.Tensor:
        return self._flat.grad_views[index]

    def visible_gradient(self, index: int) -> torch.Tensor:
        if not self._flat.holds_values:  # the script's own optimizer may need the parameter's strides
            return super().visible_gradient(index)
        param = self.params[index]
        return self.view(index).to(param.device, param.dtype)

    def prepare(self, arrivals: Sequence[int]) -> None:
        if not self._intra_node.has_chosen:
            self._intra_node.choose()
            devices = {each if each is None else each.device for each in self._on_device}
            client = self._client
            device = devices.pop() if len(devices) == 1 and len(client.group.workers) > 1 else None
            by_mpi = not self._intra_node.is_used and client.sums_by_mpi("servers")
            self._is_read_by_mpi = by_mpi and device is not None and mpi_sums_on(client, device)

    def start(self, begin: int, stop: int) -> None:
        for key in range(self._last - begin, self._last - stop, -1):
            if self._intra_node.is_used:
                self.sums[key] = self._intra_node.begin(key)
            elif self._is_read_by_mpi:
                gradient = self._flat.device_gradient(key)
                assert gradient is not None  # ensured by `prepare`
                is_done = record_event(gradient.device)  # MPI is not stream-aware
                self.sums[key] = self._client.sum(key, as_array(gradient), all_members=True, is_ready=is_done)
            else:
                is_ready = self._flat.start_download(key)
                self.sums[key] = self._client.sum(
                    key, self.shards[key], all_members=not self._sharded, is_ready=is_ready
                )

    def clear(self, begin: int) -> None:
        for key in range(len(self.shards) - begin):
            self._flat.clear_gradient(key)

    def is_finite(self) -> bool:
        return self._flat.has_finite_gradients()

    def wait(self, handles: Sequence[RequestHandle] = ()) -> bool:
        sums = () if self._sharded else self.sums.values()
        super().wait([*sums, *handles])
        self._intra_node.wait()
        return bool(sums)

    def finish(self, summed: GroupSum, *, computed: bool) -> Sequence[bool]:
        divisors = [summed.divisor_of(self._last - key) for key in range(len(self.shards))]
        if self._sharded:
            self.decisions.expect(self.sums, divisors)
            return summed.present
        gradients: Sequence[Any] = self._on_device if self._intra_node.is_used or self._is_read_by_mpi else self.shards
        for gradient, divisor in zip(gradients, divisors, strict=True):
            if divisor != 1.0:
                gradient /= divisor
        if self.sums:
            self._flat.upload_gradients()
        return summed.present

    def wait_idle(self) -> None:
        self._intra_node.wait()
        super().wait(list(self.sums.values()))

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
        self._flat.invalidate_gradients()
        self.sums = {}

    def close(self) -> None:
        self._intra_node.close()


def group_reducer(
    worker: WorkerContext, params: Sequence[torch.nn.Parameter], specs: Sequence[TensorSpec]
) -> ShardReducer:
    """Return the reducer of a group that steps the script's optimizer. Collective over the workers."""
    client = worker.client
    flat = FlatTensors(params, specs, route=client.route, allocate=client.allocate, holds_values=False)
    return ShardReducer(flat, worker, owned=False)
