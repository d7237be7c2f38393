"""Decides whether NCCL, gloo or GPU-aware MPI sums for a group, and forms communicators anew for each group.

NCCL over the group    its members have a GPU each, on one host, or on several if NCCL wins the trial or is forced
NCCL within hosts      before two hops, where a host's members have GPUs of one model
gloo over the group    it has won the trial on CPUs, or ``comm.reduce=torch`` finds no NCCL
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import torch

from hpcps.core.units import KiB
from hpcps.exchange.planner import bucket_bytes_of
from hpcps.torch.device.encoder import enter
from hpcps.torch.device.stage import copy_trial
from hpcps.torch.reduce.gloo_group import GlooGroup, open_gloo
from hpcps.torch.reduce.intra_node_allreduce import IntraNodeAllReduce
from hpcps.worker.client import WorkerClient
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.path_trials import Staging, TorchTrial, choose_exchange, choose_nccl, may_choose_nccl

__all__ = ["GroupLibraries", "choose_native_reduction", "mpi_sums_on"]

_MIN_GLOO_BYTES = 256 * KiB
"""The trial of a smaller gradient shows only noise, and the step's summary takes as long as its sum."""


def choose_native_reduction(client: WorkerClient, params: Sequence[torch.Tensor], *, place: str) -> None:
    """Run `choose_exchange` for a native script, with gloo among the candidates. Collective over the workers."""
    model_bytes = sum(param.nbytes for param in params)
    with ExitStack() as stack:

        def open_trial() -> TorchTrial | None:
            uses_tcp = any(link.interface for link in client.channel.links)  # gloo cannot beat RDMA
            if model_bytes < _MIN_GLOO_BYTES or not uses_tcp:
                return None
            group = open_gloo(client)
            if group is not None:
                stack.callback(group.close)
            works = client.gather([group is not None], "the other groups to set up gloo").all()
            bucket_bytes = bucket_bytes_of(model_bytes, client.config.comm.shard_bytes)
            return partial(group.trial, bucket_bytes=bucket_bytes) if group is not None and works else None

        on_gpu = any(not param.is_cpu for param in params)
        choose_exchange(client, model_bytes, on_gpu=on_gpu, open_gloo=open_trial, place=place)


class GroupLibraries:
    """The communicators of one reducer.

    Attributes:
        nccl: sums over this worker's node or group; None if NCCL is not used.
    """

    def __init__(self, client: WorkerClient, exchange: GroupExchange) -> None:
        self.nccl: IntraNodeAllReduce | None = None
        self._client = client
        self._exchange = exchange
        self._gloo: GlooGroup | None = None

    @property
    def stays_on_devices(self) -> bool:
        """Whether NCCL sums over the whole group."""
        return self.nccl is not None and self.nccl.num_members == len(self._client.group.workers)

    def open(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Form the communicators, given each segment's gradient if it is on a device. Collective over the group."""
        self.close()
        self.nccl = self._open_nccl(gradients)
        if self.nccl is None and self._exchange.reduction == "torch":
            self._gloo = open_gloo(self._client)
            self._exchange.all_reduce = None if self._gloo is None else self._gloo.all_reduce

    def close(self) -> None:
        """Release them, once this member has finished its sums."""
        for each in (self.nccl, self._gloo):
            if each is not None:
                each.close()
        self.nccl = None
        self._gloo = None
        self._exchange.all_reduce = None

    def _open_nccl(self, gradients: Sequence[torch.Tensor | None]) -> IntraNodeAllReduce | None:
        client = self._client
        config = client.config
        exchange = self._exchange
        is_forced = exchange.reduction == "torch"
        is_off = config.fault_tolerant or config.comm.reduce == "mpi" or exchange.use.is_sharded
        if is_off or (not is_forced and (config.comm.intra_node_reduce == "host" or exchange.is_separate)):
            return None
        nccl = IntraNodeAllReduce(client, gradients)
        if is_forced or may_choose_nccl(client):
            nccl.choose(across_hosts=True)
            if nccl.is_used and not is_forced and not self._is_faster(nccl):
                nccl.close()
        if not nccl.is_used and exchange.reduction == "servers":
            nccl.choose(exchange.nodes)
        return nccl if nccl.is_used else None

    def _is_faster(self, nccl: IntraNodeAllReduce) -> bool:
        return choose_nccl(
            self._client,
            sum(each.nbytes for each in nccl.gradients if each is not None),
            trial=nccl.trial,
            staging=Staging(trial=partial(copy_trial, nccl.device)),
            place=self._exchange.use.optimizer_on,
        )


def mpi_sums_on(client: WorkerClient, device: torch.device) -> bool:
    """Whether this worker uses GPU-aware MPI; group members may differ. The first call may take seconds."""
    return client.config.comm.gpu_aware and client.channel.reduces_on_device(partial(enter, device))
