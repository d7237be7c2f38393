"""NCCL all-reduce by torch's process groups: members with one GPU each sum gradients without a copy to the host.

    a new group    exchanges its hosts and GPUs; it, or its part on each host, tests NCCL with a sum that all check
    each span      of the gradient is summed on a side stream during backward

The process group is not registered with ``torch.distributed``, so a script sees only its own. If NCCL is unusable for
any reason, all members fall back to summing on the host.
"""

from __future__ import annotations

import hashlib
import logging
import os
import socket
import threading
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from hpcps.engine.device.devices import accelerator, gpu_identities
from hpcps.errors import DeadlineError
from hpcps.worker.client import Array, WorkerClient

__all__ = ["NcclGroup", "open_nccl"]

logger = logging.getLogger(__name__)

_TEST_TIMEOUT_S = 60.0
"""Timeout of the test sum: a failing member may leave the others blocked in NCCL, and loading NCCL takes seconds."""
_MAX_TEST_ELEMS = 1 << 23
_POLL_S = 1e-4
"""Initial polling interval. Blocking in CUDA would occupy a core and miss the failure of a rank."""
_FOREVER = timedelta(days=20)
"""torch's timeout of a sum. hpcps's own deadline ends a wait, and names the cause."""
_LOOPBACK = "127.0.0.1"
_SETUP = "the group to set up NCCL"


class NcclGroup:
    """Sums gradients over some members, given by world rank, on their GPUs; see `open_nccl`."""

    def __init__(self, client: WorkerClient, members: Sequence[int], device: torch.device) -> None:
        self.members = members
        self._client = client
        self._device = device
        self._module: Any = accelerator(device)
        self.stream: Any = self._module.Stream(device=device)
        self._backend: Any = None
        self._store: Any = None
        """Outlives a failure on the first member, or the others would try to reach it until their timeout."""

    def sum_(self, gradient: torch.Tensor) -> None:
        """Queue an all-reduce on ``stream`` after the current stream's work. All members must use the same order."""
        self.stream.wait_stream(self._module.current_stream(self._device))
        with self._module.stream(self.stream):
            self._backend.allreduce([gradient]).wait()  # blocks the stream, not the host

    def wait(self) -> None:
        """Wait until the device has finished all sums.

        Raises:
            DeadlineError: ``comm.deadline_s`` has passed.
        """
        channel = self._client.channel
        limit_s = self._client.config.comm.deadline_s
        began_s = time.monotonic()
        channel.waits_for = "NCCL to sum gradients"
        waited_s = 0.0
        while not self._client.control.wait_at_most(_POLL_S + waited_s / 100, self.stream.query):
            waited_s = time.monotonic() - began_s
            if waited_s > limit_s:
                raise DeadlineError(
                    f"cannot continue at rank {self._client.rank}: waited {limit_s:g} s for NCCL to sum gradients;"
                    " check the other ranks' logs for the first error, or set comm.intra_node_reduce to host",
                    rank=self._client.rank,
                )
        channel.waits_for = ""

    def close(self) -> None:
        """Release the communicator without waiting for the other members; sums in flight are discarded."""
        backend, self._backend = self._backend, None
        self._store = None
        if backend is not None:
            (getattr(backend, "abort", None) or backend._shutdown)()  # its name before torch 2.6

    def connect(self, host: str, port: int, listener: int | None, numel: int) -> str:
        """Create and test the communicator on a thread, as NCCL may block forever. Returns why it failed, or "".

        Args:
            host: the address of the first member's store.
            port: its port.
            listener: on the first member, the descriptor of the socket that listens there.
            numel: the size of the test sum.
        """
        size = len(self.members)
        index = self.members.index(self._client.rank)
        problems = ["NCCL does not work on all members"]
        library: Any = dist

        def test() -> None:
            try:
                timeout = timedelta(seconds=_TEST_TIMEOUT_S)
                self._store = library.TCPStore(host, port, None, not index, timeout, master_listen_fd=listener)
                with self._module.device(self._device):
                    self._module.empty_cache()  # NCCL allocates outside torch's cache
                    self._backend = library.ProcessGroupNCCL(self._store, index, size, _FOREVER)
                    values = torch.full((numel,), 1.0 + index, dtype=torch.float32, device=self._device)
                    self.sum_(values)
                    self.stream.synchronize()
                    if bool((values == size * (size + 1) // 2).all()):
                        problems.append("")
            except Exception as error:  # drivers raise arbitrary types
                problems.append(str(error) or repr(error))

        thread = threading.Thread(target=test, name="hpcps-nccl", daemon=True)
        thread.start()
        thread.join(_TEST_TIMEOUT_S)
        return problems[-1]


def open_nccl(
    client: WorkerClient, gradients: Sequence[torch.Tensor], nodes: Sequence[tuple[int, ...]] | None
) -> NcclGroup | None:
    """Connect this worker's group by NCCL, or else its node; None if neither works. Collective over the group.

    Args:
        client: this worker's client.
        gradients: the flat gradients.
        nodes: the members of each node; None to connect the whole group, whatever its hosts and GPU models.
    """
    group = client.group.workers
    devices = {each.device for each in gradients}
    device = devices.pop() if len(devices) == 1 else torch.device("cpu")
    places = dict(zip(group, client.gather_group(_describe(client, device), _SETUP), strict=True))
    whole = _obstacle([places[rank] for rank in group], is_mixed=nodes is None)
    teams = {group: whole}
    if whole and nodes:
        teams = {node: _obstacle([places[rank] for rank in node]) if len(node) > 1 else whole for node in nodes}
    members = next(team for team in teams if client.rank in team)
    why_not = teams[members]
    nccl = None if why_not else NcclGroup(client, members, device)
    if not all(teams.values()):
        why_not = _join(client, nccl, max(each.numel() for each in gradients)) or why_not
    if not why_not:
        logger.info("%d GPUs of this %s sum gradients by NCCL", len(members), "group" if nodes is None else "host")
        return nccl
    if nccl is not None:
        nccl.close()
        logger.warning("the host sums gradients: %s%s", why_not, _binding_hint())
    elif device.type != "cpu":
        logger.info("the host sums gradients: %s", why_not)
    return None


def _describe(client: WorkerClient, device: torch.device) -> list[float]:
    """Return hashes of this worker's host, GPU model and GPU, which floats represent exactly; zeros without NCCL."""
    if device.type == "cpu" or not hasattr(dist, "ProcessGroupNCCL"):
        return [0.0, 0.0, 0.0]
    names = socket.gethostname(), accelerator(device).get_device_name(device), gpu_identities()[device.index]
    return [1.0 + int.from_bytes(hashlib.sha256(name.encode()).digest()[:6], "big") for name in names]


def _obstacle(places: Sequence[Array], *, is_mixed: bool = False) -> str:
    """Return why workers with these results of `_describe` cannot use NCCL together, or "" if they can."""
    hosts, kinds, gpus = zip(*places, strict=True)
    reasons = {
        "a member has no NCCL": not all(hosts),
        "the group spans several hosts": len(set(hosts)) > 1 and not is_mixed,
        "the group has different GPU models": len(set(kinds)) > 1 and not is_mixed,
        "members share a GPU": len(set(zip(hosts, gpus, strict=True))) < len(places),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _join(client: WorkerClient, nccl: NcclGroup | None, numel: int) -> str:
    """Return why the communicator does not work on all its members, or "". A worker without one only gathers."""
    members = nccl.members if nccl is not None else ()
    rows = [client.group.workers.index(rank) for rank in members]
    is_local = len(client.channel.host_names) < 2 or not client.crosses_network(members)
    port, listener = 0, None
    if client.rank in members[:1]:  # torch's own socket would listen on all interfaces, also for one host
        server = socket.create_server((_LOOPBACK if is_local else "", 0))
        port, listener = server.getsockname()[1], server.detach()
    ports = client.gather_group([port], _SETUP)[rows, 0]
    problem = ""
    if nccl is not None:
        host = _LOOPBACK if is_local else client.channel.transport.host_of(members[0])
        problem = nccl.connect(host, int(ports[0]), listener, min(numel, _MAX_TEST_ELEMS))
    works = client.gather_group([not problem], _SETUP)[rows].all()
    return "" if works else problem or "NCCL does not work on all members"


def _binding_hint() -> str:
    """The remedy for a failed test sum if Slurm may have hidden the other members' GPUs; else empty."""
    if "SLURM_JOB_ID" not in os.environ or len(gpu_identities()) != 1:
        return ""
    return (
        "; Slurm shows this task only its own GPU, so NCCL may not reach the others: submit with --gpu-bind=none, or"
        " skip this test with comm.intra_node_reduce=host"
    )
