"""Decides whether NCCL, gloo or GPU-aware MPI sums for a group, and forms communicators anew for each group.

NCCL over the group    its members have a GPU each, on one host, or on several if NCCL wins the trial or is forced
NCCL within hosts      before two hops, where a host's members have GPUs of one model
gloo over the group    it has won the trial on CPUs, or ``comm.reduce=torch`` finds no NCCL

The gloo group is not registered with ``torch.distributed``, so a script sees only its own process groups. Members
exchange their addresses over MPI, which needs no further port or name resolution.
"""

from __future__ import annotations

import logging
import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from hpcps.core.units import KiB
from hpcps.errors import ChannelError
from hpcps.exchange.endpoint import GetValue, SetValue
from hpcps.exchange.planner import bucket_bytes_of
from hpcps.torch.device.encoder import enter
from hpcps.torch.device.stage import copy_trial
from hpcps.torch.reduce.intra_node_allreduce import IntraNodeAllReduce
from hpcps.transport.base import NO_BYTES
from hpcps.worker.client import Array, RequestHandle, WorkerClient
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.path_trials import Staging, TorchTrial, choose_exchange, choose_nccl, may_choose_nccl

__all__ = ["GroupLibraries", "choose_native_reduction", "mpi_sums_on", "open_gloo"]

logger = logging.getLogger(__name__)

_MIN_GLOO_BYTES = 256 * KiB
"""The trial of a smaller gradient shows only noise, and the step's summary takes as long as its sum."""
_CONNECT_S = 10.0
"""Timeout of the connections. The members have just met, so only a firewall or a failed member takes this long."""
_POLL_S = 0.002
_FOREVER = timedelta(days=20)
"""Timeout of a sum; gloo counts milliseconds in 32 bits. hpcps's own deadline ends a wait, and names the cause."""


class _MpiStore(dist.Store):  # type: ignore[name-defined, misc]
    """The part of torch's key-value store that gloo uses. The group's first member holds the values."""

    def __init__(self, client: WorkerClient, prefix: str) -> None:
        super().__init__()
        self._ask = client.links.ask
        self._holder = client.group.workers[0]
        self._prefix = prefix

    def set(self, key: str, value: Any) -> None:
        self._ask([(self._holder, SetValue(self._prefix + key), np.frombuffer(value, np.uint8))])

    def get(self, key: str) -> bytes:
        end_s = time.monotonic() + _CONNECT_S
        while not (value := self._ask([(self._holder, GetValue(self._prefix + key), NO_BYTES)])[0]).size:
            if time.monotonic() > end_s:
                raise RuntimeError("another member has not started gloo")
            time.sleep(_POLL_S)
        return value.tobytes()

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self.get(key)


class GlooGroup:
    """The gloo connections of one member; see `open_gloo`."""

    def __init__(self, client: WorkerClient, name: str, timeout: timedelta) -> None:
        self._client = client
        members = client.group.workers
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        options._timeout = timeout
        options._devices = [gloo.create_device(interface=each) for each in _interfaces(client)]
        options._devices = options._devices or [gloo.create_default_device()]
        self._store = _MpiStore(client, name)
        self._group = gloo(self._store, members.index(client.rank), len(members), options)
        self._started: queue.SimpleQueue[tuple[Any, Callable[[], None]] | None] = queue.SimpleQueue()
        self._num_open = 0
        self._thread = threading.Thread(target=self._watch, name="hpcps-gloo", daemon=True)
        self._thread.start()

    def all_reduce(self, buffer: Array, done: Callable[[], None]) -> None:
        """See `AllReduce`. Progress thread only; all members must use the same order."""
        self._num_open += 1
        self._started.put((self._group.allreduce([torch.from_numpy(buffer)]), done))

    def trial(self, num_bytes: int, *, bucket_bytes: int) -> Callable[[], None]:
        """See `TorchTrial`. It sums in buckets as training does, because each has a cost that grows with the group."""
        channel = self._client.channel
        buckets = np.array_split(np.zeros(num_bytes // 4, np.float32), max(1, round(num_bytes / bucket_bytes)))

        def run() -> None:
            handles = [RequestHandle() for _ in buckets]
            for bucket, handle in zip(buckets, handles, strict=True):
                channel.transport.call(partial(self.all_reduce, bucket, partial(channel.finish, handle)))
            self._client.control.wait("the speed test of gloo", handles=handles)

        return run

    def close(self) -> None:
        """Close the connections. After an error, a sum that cannot finish keeps them until the process exits."""
        self._started.put(None)
        if not self._num_open:
            self._thread.join()
            self._group = None

    def _watch(self) -> None:
        channel = self._client.channel
        for work, done in iter(self._started.get, None):
            try:
                work.wait()
            except RuntimeError as error:
                # Usually a member has died. The supervisor names it, and ends the job so that it can restart.
                time.sleep(2 * self._client.config.comm.heartbeat_timeout_s)
                channel.interrupt(ChannelError(f"gloo cannot sum gradients: {error}", rank=channel.rank))
                return
            channel.transport.call(partial(self._finish, done))

    def _finish(self, done: Callable[[], None]) -> None:
        self._num_open -= 1
        done()


def open_gloo(client: WorkerClient) -> GlooGroup | None:
    """Connect the members of this worker's group; None on all of them if any fails. Collective over the group."""
    # Before torch 2.9 a group has one timeout for connecting and for its sums, so a short-lived group tries first.
    trial = _connect(client, timedelta(seconds=_CONNECT_S))
    if trial is None:
        return None
    trial.close()
    return _connect(client, _FOREVER)


def _connect(client: WorkerClient, timeout: timedelta) -> GlooGroup | None:
    what = "the group to set up gloo"
    name = f"{client.gather_group([time.monotonic()], what)[0, 0]}/"  # differs from that of every earlier group
    group = None
    try:
        group = GlooGroup(client, name, timeout)
    except (RuntimeError, AttributeError) as error:  # a build of torch may lack gloo
        logger.warning("gloo is not used: %s; set GLOO_SOCKET_IFNAME, or skip gloo with comm.reduce=servers", error)
    if client.gather_group([group is not None], what).all():
        return group
    if group is not None:
        group.close()
    return None


def _interfaces(client: WorkerClient) -> list[str]:
    """Return the user's interfaces, else the one that carries MPI's traffic; empty to use the host's name."""
    if given := os.environ.get("GLOO_SOCKET_IFNAME"):
        return given.split(",")
    if not (client.channel.links and client.crosses_network(client.group.workers)):
        return ["lo"]
    host = client.channel.transport.host_of(client.rank)
    # The first server's host has measured no link of its own, but usually has the same interfaces as the others.
    links = sorted(client.channel.links, key=lambda link: link.host != host)
    names = [link.interface for link in links if link.interface]
    return [name for name in names if os.path.exists(f"/sys/class/net/{name}")][:1]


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
        is_off = config.comm.reduce == "mpi" or exchange.use.is_sharded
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
