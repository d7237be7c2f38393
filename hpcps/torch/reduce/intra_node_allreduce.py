"""NCCL all-reduce: group members with one GPU each sum gradients without a copy, within a host or across hosts.

    a new group    exchanges its hosts and GPUs; it, or its part on each host, tests NCCL with a sum that all check
    each span      of the gradient is summed on a side stream during backward

If NCCL is unusable for any reason, all members fall back to summing on the host.
"""

from __future__ import annotations

import hashlib
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.errors import DeadlineError
from hpcps.kernels.gpu.nccl import UNIQUE_ID_BYTES, Communicator, load_nccl, new_unique_id
from hpcps.torch.device.arrays import as_array
from hpcps.torch.device.devices import accelerator, gpu_identities
from hpcps.worker.client import Array, WorkerClient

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
        gradients: the device gradient of every segment, or None.

    Collective: the group.
    """

    def __init__(self, client: WorkerClient, gradients: Sequence[torch.Tensor | None]) -> None:
        self.gradients = gradients
        self._client = client
        self._communicator: Communicator | None = None
        self._members: tuple[int, ...] = ()
        """The ranks of the group, or of this worker's node within it."""
        self._problem = ""
        """Why NCCL is unavailable on this worker."""
        devices = {each.device if each is not None else torch.device("cpu") for each in gradients}
        self.device = devices.pop() if len(devices) == 1 else torch.device("cpu")
        self._module: Any = accelerator(self.device) if self.device.type != "cpu" else None
        self.stream: Any = self._module.Stream(device=self.device) if self._module is not None else None
        self._locations = client.gather_group(self._describe(), "the other workers' devices") if gradients else None

    @property
    def is_used(self) -> bool:
        """Whether this group sums by NCCL."""
        return self._communicator is not None

    @property
    def num_members(self) -> int:
        """The size of the NCCL communicator; 0 if there is none."""
        return len(self._members) if self.is_used else 0

    def choose(self, nodes: Sequence[tuple[int, ...]] = (), *, across_hosts: bool = False) -> None:
        """Find out whether NCCL can be used, before a group's first sum. Collective over the group.

        Args:
            nodes: subsets of the group, each of which may use NCCL on its own if the whole group cannot.
            across_hosts: the group may have several hosts and GPU models.
        """
        group = self._client.group.workers
        self.close()
        if self._locations is None or len(group) == 1:
            return
        whole = self._obstacle(group, across_hosts=across_hosts)
        teams = {team: self._obstacle(team) if len(team) > 1 else whole for team in nodes} if whole else {}
        teams = teams or {group: whole}
        self._members = next(team for team in teams if self._client.rank in team)
        why_not = self._problem or teams[self._members]
        is_expected = not why_not
        if not all(teams.values()):
            why_not = self._join(why_not)
        if not why_not and across_hosts:
            logger.info("NCCL connects the %d GPUs of this group", len(group))
        elif not why_not:
            logger.info("%d GPUs of this host sum gradients by NCCL", len(self._members))
        elif is_expected:
            logger.warning("the host sums gradients: %s%s", why_not, _binding_hint())
        elif self._module is not None:
            logger.info("the host sums gradients: %s", why_not)

    def sum_(self, gradient: torch.Tensor) -> None:
        """Queue an all-reduce on ``stream`` after the current stream's work. All members must use the same order."""
        assert self._communicator is not None  # ensured by `choose`
        self._sum(self._communicator, gradient)

    def trial(self, num_bytes: int) -> Callable[[], None]:
        """See `TorchTrial`."""
        values = torch.zeros(num_bytes // 4, dtype=torch.float32, device=self.device)

        def run() -> None:
            self.sum_(values)
            self.wait()

        return run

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
                kind = self._module.get_device_name(self.device)
                return [_hash(each) for each in (socket.gethostname(), kind, gpu_identities()[self.device.index])]
            except Exception as error:  # drivers and CuPy raise arbitrary types
                self._problem = str(error)
        return [0.0, 0.0, 0.0]

    def _obstacle(self, team: Sequence[int], *, across_hosts: bool = False) -> str:
        """Return why these workers cannot use NCCL together, or "" if they can."""
        assert self._locations is not None  # ensured by `choose`
        places = self._locations[[self._client.group.workers.index(rank) for rank in team]]
        hosts, kinds, gpus = places.T.tolist()
        reasons = {
            "a member has no NCCL": not places.all(),
            "the group spans several hosts": len(set(hosts)) > 1 and not across_hosts,
            "the group has different GPU models": len(set(kinds)) > 1 and not across_hosts,
            "members share a GPU": len(set(zip(hosts, gpus, strict=True))) < len(places),
        }
        return next((reason for reason, holds in reasons.items() if holds), "")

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
                with self._module.device(self.device):
                    self._module.empty_cache()  # NCCL allocates outside torch's cache
                    made.append(Communicator(name, size=size, index=index))
                    trial = torch.full((most,), 1.0 + index, dtype=torch.float32, device=self.device)
                    self._sum(made[0], trial)
                    self.stream.synchronize()
                    if bool((trial == size * (size + 1) // 2).all()):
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
        self.stream.wait_stream(self._module.current_stream(self.device))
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
