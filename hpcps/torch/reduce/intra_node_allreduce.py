"""Intra-node all-reduce: group members with one GPU each on the same host sum gradients by NCCL, without a copy.

    all workers    exchange their host and GPU, once
    a new group    (or its part on one host) with distinct GPUs of one model tests NCCL with a sum that all check
    each shard     is summed on a side stream during backward

If NCCL is unusable for any reason, all members fall back to summing on the host.
"""

from __future__ import annotations

import hashlib
import logging
import os
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from hpcps.errors import DeadlineError
from hpcps.kernels.gpu.nccl import UNIQUE_ID_BYTES, Communicator, load_nccl, new_unique_id
from hpcps.torch.device.arrays import as_array
from hpcps.torch.device.devices import accelerator, gpu_identities
from hpcps.worker.client import Array, RequestHandle, WorkerClient

__all__ = ["IntraNodeAllReduce"]

logger = logging.getLogger(__name__)

_TRIAL_TIMEOUT_S = 60.0
"""Timeout of the test sum: a failing member may leave the others blocked in NCCL, and loading NCCL takes seconds."""
_MAX_TRIAL_ELEMS = 1 << 23
_POLL_S = 1e-4
"""Initial polling interval. Blocking in CUDA would occupy a core and miss the failure of a rank."""


class IntraNodeAllReduce:
    """Sums gradients on the GPUs if this worker's group supports it.

    Args:
        client: this worker's client.
        gradients: the device gradient of every shard, or None; pass an empty list on all workers to sum on the host.

    Collective: all workers.
    """

    def __init__(self, client: WorkerClient, gradients: Sequence[torch.Tensor | None]) -> None:
        self.gradients = gradients
        self._client = client
        self._communicator: Communicator | None = None
        self._generation = -1
        """The generation of the grouping for which ``choose`` last ran."""
        self._members: tuple[int, ...] = ()
        """The ranks of that group, or of this worker's node within it."""
        self._problem = ""
        """Why NCCL is unavailable on this worker."""
        devices = {each.device if each is not None else torch.device("cpu") for each in gradients}
        self._device = devices.pop() if len(devices) == 1 else torch.device("cpu")
        self._module: Any = accelerator(self._device) if self._device.type != "cpu" else None
        self.stream: Any = self._module.Stream(device=self._device) if self._module is not None else None
        self._locations = client.gather(self._describe(), "the other workers' devices") if gradients else None

    @property
    def is_used(self) -> bool:
        """Whether this group sums by NCCL."""
        return self._communicator is not None

    @property
    def has_chosen(self) -> bool:
        """Whether ``choose`` has been called for the current group."""
        return self._generation == self._client.grouping.generation

    @property
    def num_members(self) -> int:
        """The size of the NCCL communicator; 0 if there is none."""
        return len(self._members) if self.is_used else 0

    def choose(self, nodes: Sequence[tuple[int, ...]] = ()) -> None:
        """Find out whether NCCL can be used, before a group's first sum. Collective over the group.

        Args:
            nodes: subsets of the group, each of which may use NCCL on its own if the whole group cannot.
        """
        if self.has_chosen:
            return
        self._generation = self._client.grouping.generation
        group = self._client.group.workers
        if self.is_used and group == self._members:
            return
        self.close()
        if self._locations is None or len(group) == 1:
            return
        whole = self._obstacle(group)
        teams = {team: self._obstacle(team) if len(team) > 1 else whole for team in nodes} if whole else {}
        teams = teams or {group: whole}
        self._members = next(team for team in teams if self._client.rank in team)
        why_not = self._problem or teams[self._members]
        is_expected = not why_not
        if not all(teams.values()):
            why_not = self._join(why_not)
        if not why_not:
            logger.info("%d GPUs of this host sum gradients by NCCL", len(self._members))
        elif is_expected:
            logger.warning("the host sums gradients: %s%s", why_not, _binding_hint())
        elif self._module is not None:
            logger.info("the host sums gradients: %s", why_not)

    def sum_(self, gradient: torch.Tensor) -> None:
        """Queue an all-reduce on ``stream`` after the current stream's work. All members must use the same order."""
        assert self._communicator is not None  # ensured by `choose`
        self._sum(self._communicator, gradient)

    def begin(self, key: int) -> RequestHandle:
        """Start summing a shard whose gradient is complete. All members must use the same order.

        Returns: a completed handle, because the host is not involved; ``wait`` waits for all sums.
        """
        gradient = self.gradients[key]
        assert gradient is not None  # ensured by `choose`
        self.sum_(gradient)
        handle = RequestHandle()
        handle.done = True
        return handle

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
        while self.is_used and not self._client.control.wait_at_most(_POLL_S + waited_s / 100, self.stream.query):
            waited_s = time.monotonic() - began_s
            if waited_s > limit_s:
                raise DeadlineError(
                    f"cannot continue at rank {self._client.rank}: waited {limit_s:g} s for NCCL to sum gradients;"
                    " check the other ranks' logs for the first error, or set comm.intra_node_reduce to host",
                    rank=self._client.rank,
                )
        channel.waits_for = ""

    def close(self) -> None:
        """Release the communicator. All members must have finished their sums."""
        if self._communicator is not None:
            self._communicator.abort()
            self._communicator = None

    def _describe(self) -> list[float]:
        """Return hashes of this worker's host, GPU model and GPU, or zeros if it has no NCCL."""
        if self._module is not None:
            try:
                load_nccl()
                kind = self._module.get_device_name(self._device)
                return [_hash(each) for each in (socket.gethostname(), kind, gpu_identities()[self._device.index])]
            except Exception as error:  # drivers and CuPy raise arbitrary types
                self._problem = str(error)
        return [0.0, 0.0, 0.0]

    def _obstacle(self, team: Sequence[int]) -> str:
        assert self._locations is not None  # ensured by `choose`
        return _obstacle(self._locations[[self._client.roles.workers.index(rank) for rank in team]])

    def _join(self, obstacle: str) -> str:
        """Create the NCCL communicator. Returns the reason for a failure, or "" if it works on all members.

        The whole group calls this; a member with an ``obstacle`` only takes part in the gathers.
        """
        problems = [obstacle or "NCCL does not work on all members"]
        places = [self._client.group.workers.index(rank) for rank in self._members]
        name = bytes(UNIQUE_ID_BYTES)
        if self._client.rank == self._members[0] and not obstacle:
            try:
                name = new_unique_id()
            except Exception as error:
                problems.append(str(error))
        name = bytes(self._gather([*name])[places[0]].astype(np.uint8))
        found = self._try(name, problems) if any(name) else None
        if self._gather([found is not None])[places].all():
            self._communicator = found
            return ""
        if found is not None:
            found.abort()
        return problems[-1]

    def _try(self, name: bytes, problems: list[str]) -> Communicator | None:
        """Return a communicator that passed a test sum, or None. Uses a thread, because NCCL may block forever."""
        members = self._members
        size = len(members)
        index = members.index(self._client.rank)
        most = max(each.numel() for each in self.gradients if each is not None)  # NCCL treats small sums differently
        most = min(most, _MAX_TRIAL_ELEMS)
        made: list[Communicator] = []
        is_correct = threading.Event()

        def sum_trial() -> None:
            try:
                with self._module.device(self._device):
                    self._module.empty_cache()  # NCCL allocates outside torch's cache
                    made.append(Communicator(name, size=size, index=index))
                    trial = torch.full((most,), 2.0**index, dtype=torch.float32, device=self._device)
                    self._sum(made[0], trial)
                    self.stream.synchronize()
                    if bool((trial == 2**size - 1).all()):
                        is_correct.set()
            except Exception as error:
                problems.append(str(error))

        thread = threading.Thread(target=sum_trial, name="hpcps-nccl", daemon=True)
        thread.start()
        thread.join(_TRIAL_TIMEOUT_S)
        if is_correct.is_set():
            return made[0]
        for each in made:
            each.abort()
        return None

    def _sum(self, communicator: Communicator, gradient: torch.Tensor) -> None:
        self.stream.wait_stream(self._module.current_stream(self._device))
        communicator.all_reduce_(as_array(gradient), self.stream.cuda_stream)

    def _gather(self, row: Sequence[float]) -> Array:
        return self._client.gather(row, "the group to set up NCCL", everyone=False)


def _binding_hint() -> str:
    """The remedy for a failed test sum if Slurm may have hidden the other members' GPUs; else empty."""
    if "SLURM_JOB_ID" not in os.environ or len(gpu_identities()) != 1:
        return ""
    return (
        "; Slurm shows this task only its own GPU, so NCCL may not reach the others: submit with --gpu-bind=none, or"
        " skip this test with comm.intra_node_reduce=host"
    )


def _hash(text: str) -> float:
    """Hash a string to a positive integer that a float represents exactly."""
    return 1.0 + int.from_bytes(hashlib.sha256(text.encode()).digest()[:6], "big")


def _obstacle(places: Array) -> str:
    """Return why workers with these `_describe` rows cannot use NCCL together, or "" if they can."""
    num_hosts, num_kinds, num_gpus = (len(set(column)) for column in places.T.tolist())
    reasons = {
        "a member has no NCCL": not places.all(),
        "the group spans several hosts": num_hosts > 1,
        "the group has different GPU models": num_kinds > 1,
        "members share a GPU": num_gpus < len(places),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")
