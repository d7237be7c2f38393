"""Members of a group that have a GPU each on one host sum their gradients there, by NCCL: none crosses for it.

    all workers    say where they train, once
    a new group    or its part on one host, with as many GPUs of one kind: tries NCCL by a sum that all members check
    each shard     is summed on a stream of its own, beside the backward

Whatever is in the way, the hosts sum, on all members alike.
"""

from __future__ import annotations

import hashlib
import logging
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from hpcps.errors import DeadlineError
from hpcps.kernels.gpu.nccl import NAME_BYTES, Communicator, load_nccl, new_name
from hpcps.torch.arrays import as_array
from hpcps.torch.devices import accelerator, gpu_identities
from hpcps.worker.client import Array, RequestHandle, WorkerClient

__all__ = ["IntraNodeAllReduce"]

logger = logging.getLogger(__name__)

_TRY_S = 60.0
"""A member that fails may leave the others waiting in NCCL; to load it takes some seconds."""
_MOST_TRIAL_ELEMS = 1 << 23
_LOOK_S = 1e-4
"""Between the first looks at the device: to wait in CUDA would take a core, and not hear of a rank that is lost."""


class IntraNodeAllReduce:
    """Sums on GPUs, where this worker's group can.

    Args:
        client: this worker's end.
        gradients: of every shard, where they are on a device; empty on all workers: the hosts are to sum them.

    Collective: all workers.
    """

    def __init__(self, client: WorkerClient, gradients: Sequence[torch.Tensor | None]) -> None:
        self.gradients = gradients
        self._client = client
        self._communicator: Communicator | None = None
        self._generation = -1
        """Of the grouping that it has chosen for."""
        self._members: tuple[int, ...] = ()
        """Of that group, or of this worker's part of it."""
        self._problem = ""
        """Why this worker has no NCCL."""
        devices = {each.device if each is not None else torch.device("cpu") for each in gradients}
        self._device = devices.pop() if len(devices) == 1 else torch.device("cpu")
        self._module: Any = accelerator(self._device) if self._device.type != "cpu" else None
        self.stream: Any = self._module.Stream(device=self._device) if self._module is not None else None
        self._places = (
            client.gather(self._describe(), "the other workers to say where they train") if gradients else None
        )

    @property
    def is_used(self) -> bool:
        """True if the GPUs of this group sum."""
        return self._communicator is not None

    @property
    def has_chosen(self) -> bool:
        """True once ``choose`` was called for this group."""
        return self._generation == self._client.grouping.generation

    @property
    def num_members(self) -> int:
        """Workers whose GPUs sum with this one's, itself included; 0: none do."""
        return len(self._members) if self.is_used else 0

    def choose(self, nodes: Sequence[tuple[int, ...]] = ()) -> None:
        """Before the first sum of a group: find out whether its GPUs can. Collective over the group.

        Args:
            nodes: parts of the group, each of which may sum by itself where the whole cannot.
        """
        if self.has_chosen:
            return
        self._generation = self._client.grouping.generation
        group = self._client.group.workers
        if self.is_used and group == self._members:
            return
        self.close()
        if self._places is None or len(group) == 1:
            return
        whole = self._obstacle(group)
        teams = {team: self._obstacle(team) if len(team) > 1 else whole for team in nodes} if whole else {}
        teams = teams or {group: whole}
        self._members = next(team for team in teams if self._client.rank in team)
        why_not = self._problem or teams[self._members]
        if not all(teams.values()):
            why_not = self._join(why_not)
        if not why_not:
            logger.info("%d GPUs of this host sum gradients by NCCL", len(self._members))
        elif self._module is not None:
            logger.info("the host sums gradients: %s", why_not)

    def sum_(self, gradient: torch.Tensor) -> None:
        """Queue a sum on ``stream``, behind all that the current stream has to do; the same order on all members."""
        assert self._communicator is not None  # `choose` saw to it
        self._sum(self._communicator, gradient)

    def begin(self, key: int) -> RequestHandle:
        """Sum a shard, whose gradient is whole; all members begin their sums in the same order.

        Returns: a ticket that is done, for the host has no part in it; ``wait`` waits for all sums.
        """
        gradient = self.gradients[key]
        assert gradient is not None  # `choose` saw to it
        self.sum_(gradient)
        handle = RequestHandle()
        handle.done = True
        return handle

    def wait(self) -> None:
        """Wait until the device is through with all sums.

        Raises:
            DeadlineError: it took too long.
        """
        channel, limit_s = self._client.channel, self._client.config.comm.deadline_s
        began_s = time.monotonic()
        channel.waits_for = "NCCL to sum gradients"
        waited_s = 0.0
        while self.is_used and not self._client.control.wait_a_little(_LOOK_S + waited_s / 100, self.stream.query):
            waited_s = time.monotonic() - began_s
            if waited_s > limit_s:
                raise DeadlineError(
                    f"cannot go on at rank {self._client.rank}: waited {limit_s:g} s for NCCL to sum gradients; look at"
                    " the other ranks' logs for the first error, or set comm.sums to host",
                    rank=self._client.rank,
                )
        channel.waits_for = ""

    def close(self) -> None:
        """Leave the GPUs of the last group, all of which are through with their sums."""
        if self._communicator is not None:
            self._communicator.abort()
            self._communicator = None

    def _describe(self) -> list[float]:
        """Numbers for this worker's host, kind of GPU and GPU; zeros: it has no NCCL."""
        if self._module is not None:
            try:
                load_nccl()
                kind = self._module.get_device_name(self._device)
                return [_number(each) for each in (socket.gethostname(), kind, gpu_identities()[self._device.index])]
            except Exception as error:  # whatever a driver or CuPy may raise
                self._problem = str(error)
        return [0.0, 0.0, 0.0]

    def _obstacle(self, team: Sequence[int]) -> str:
        assert self._places is not None  # `choose` saw to it
        return _obstacle(self._places[[self._client.roles.workers.index(rank) for rank in team]])

    def _join(self, obstacle: str) -> str:
        """Meet the other members in NCCL. Returns: why it does not work; empty: it does, on all of them.

        All of the group come here; who knows of an obstacle only lets the others talk.
        """
        problems = [obstacle or "NCCL does not work on all members"]
        places = [self._client.group.workers.index(rank) for rank in self._members]
        name = bytes(NAME_BYTES)
        if self._client.rank == self._members[0] and not obstacle:
            try:
                name = new_name()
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
        """A communicator that has given the right sum; in a thread, for NCCL may wait for ever."""
        members = self._members
        size, index = len(members), members.index(self._client.rank)
        most = max(each.numel() for each in self.gradients if each is not None)  # NCCL has other ways for small sums
        most = min(most, _MOST_TRIAL_ELEMS)
        made: list[Communicator] = []
        is_right = threading.Event()

        def sum_trial() -> None:
            try:
                with self._module.device(self._device):
                    self._module.empty_cache()  # NCCL takes memory beside torch's
                    made.append(Communicator(name, size=size, index=index))
                    trial = torch.full((most,), 2.0**index, dtype=torch.float32, device=self._device)
                    self._sum(made[0], trial)
                    self.stream.synchronize()
                    if bool((trial == 2**size - 1).all()):
                        is_right.set()
            except Exception as error:
                problems.append(str(error))

        thread = threading.Thread(target=sum_trial, name="hpcps-nccl", daemon=True)
        thread.start()
        thread.join(_TRY_S)
        if is_right.is_set():
            return made[0]
        for each in made:
            each.abort()
        return None

    def _sum(self, communicator: Communicator, gradient: torch.Tensor) -> None:
        self.stream.wait_stream(self._module.current_stream(self._device))
        communicator.all_reduce_(as_array(gradient), self.stream.cuda_stream)

    def _gather(self, row: Sequence[float]) -> Array:
        return self._client.gather(row, "the group to choose who sums gradients", everyone=False)


def _number(text: str) -> float:
    """One that other texts do not have, above 0, and whole as a float."""
    return 1.0 + int.from_bytes(hashlib.sha256(text.encode()).digest()[:6], "big")


def _obstacle(places: Array) -> str:
    """Why GPUs of some workers cannot sum, by what each said of itself; empty: they can."""
    num_hosts, num_kinds, num_gpus = (len(set(column)) for column in places.T.tolist())
    reasons = {
        "a member has no NCCL": not places.all(),
        "the group has several hosts": num_hosts > 1,
        "its GPUs are of several kinds": num_kinds > 1,
        "members share a GPU": num_gpus < len(places),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")
