"""Lets ``optimizer.step()`` return before the servers have responded, so that the pull overlaps with the next forward.

Each parameter waits for its own shards at its first use (``torch/model/pending_parameter.py``), so the script sees the
values that it would have seen after a complete step. The step itself waits for a parameter that the script could read
unnoticed: through another tensor, or by an address.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any

import torch

from hpcps.errors import DeadlineError
from hpcps.torch.device.devices import accelerator
from hpcps.torch.intercept.addresses import address_of, is_exposed, watch_addresses, watch_captures, watch_extensions
from hpcps.torch.intercept.compiler import count_graphs
from hpcps.torch.model.flat import FlatTensors
from hpcps.torch.model.pending_parameter import PendingParameter, count_aliases, watch_aliasing
from hpcps.worker.context import WorkerContext
from hpcps.worker.weight_edits import WeightEdits

__all__ = ["PipelinedPull"]

logger = logging.getLogger(__name__)

_NUM_VIEW_ALIASES = 2
"""Tensors by which `FlatTensors` refers to a parameter that lives in its buffer: the view, and the view's base."""
_POLL_S = 0.001
_open: weakref.WeakSet[PipelinedPull] = weakref.WeakSet()


class PipelinedPull:
    """The pull of one worker's last step.

    Args:
        worker: this worker.
        flat: the model's flat buffers.
        edits: records each shard's values as they arrive.
    """

    def __init__(self, worker: WorkerContext, flat: FlatTensors, edits: WeightEdits) -> None:
        self._worker = worker
        self._client = worker.client
        self._flat = flat
        self._values = flat.shard_values()
        self._edits = edits
        self._lock = threading.RLock()
        self._thread = threading.current_thread()
        self._streams: dict[torch.device, Any] = {}
        self._clock = 0
        self._watched: Collection[int] = ()
        self._missing: set[int] = set()
        """Keys of the shards whose responses have not been taken."""
        self._outdated: set[int] = set()
        """Indices of the parameters that lack their new values."""
        self._pending: dict[int, PendingParameter] = {}
        self._used: set[int] = set()
        """The parameters that the script has used through torch during a pull. Native code may read the others."""
        self._wait_s = 0.0
        config = self._client.config
        roles = self._client.roles
        is_remote = self._client.crosses_network((*roles.servers, *roles.workers))
        self._is_on = config.comm.pipeline and not config.overlap and is_remote and count_graphs() is None
        if self._is_on:  # the parameters have just moved into the flat buffers, so nobody knows their addresses yet
            watch_addresses()
            watch_aliasing()
            watch_captures(partial(_stop, "a captured graph"))
            _open.add(self)
            watch_extensions(_stop)

    def is_possible(self) -> bool:
        """Whether the step would wait for a network, and no compiled or captured code reads the parameters."""
        return self._is_on and len(self._client.grouping.groups) == 1 and count_graphs() is None

    def max_inflight(self) -> int:
        """Return how many shards keep every link and server busy, or 0 if their order does not matter."""
        roles = self._client.roles
        num_hosts = len(set(map(self._client.channel.transport.host_of, roles.workers)))
        # With fewer hosts, responses are forwarded at most once and keep their order.
        return num_hosts + 2 * len(roles.servers) if num_hosts > 2 and self.is_possible() else 0

    def begin(self, optimizer_index: int, *, watched: Collection[int]) -> None:
        """Begin the pull of the step that was just pushed; this worker reports the edits of the ``watched`` shards."""
        flat = self._flat
        self._thread = threading.current_thread()
        self._clock = self._client.protocol.clocks[optimizer_index]
        devices = {param.device for param in flat.params if not param.is_cpu}
        self._streams = {device: accelerator(device).current_stream(device) for device in devices}
        self._watched = watched
        self._missing = {shard.key for shard in self._client.route.shards if shard.part == optimizer_index}
        self._edits.note(key for key in watched if key not in self._missing)
        self._outdated = set(range(len(flat.params)))
        for index, param in enumerate(flat.params):
            pending = PendingParameter(param, wait=partial(self._on_use, index))
            if self._may_defer(index) and pending.swap_in():
                self._pending[index] = pending
        for index, param in enumerate(flat.params):
            if index not in self._pending:
                self._install(index, param)
            elif index not in self._used:
                self._install(index, self._pending[index].tensor)

    def complete(self) -> None:
        """Wait for all parameters."""
        for index, pending in self._pending.items():
            self._wait_for(index, pending)
        self.abandon()

    def abandon(self) -> None:
        """Give all parameters their tensors back, without waiting."""
        for pending in self._pending.values():
            pending.close()
        self._pending = {}
        self._outdated = set()

    def take_wait_s(self) -> float:
        """Return the time that the script has waited for parameters since the last call."""
        seconds = self._wait_s
        self._wait_s = 0.0
        return seconds

    def _may_defer(self, index: int) -> bool:
        param = self._flat.params[index]
        return (
            not self._missing.isdisjoint(self._flat.keys_of[index])
            # Any other storage may be older than the watch of addresses.
            and address_of(param) == address_of(self._flat.value_views[index])
            and not is_exposed(param)
            and count_aliases(param) == _NUM_VIEW_ALIASES
        )

    def _on_use(self, index: int, pending: PendingParameter) -> None:
        self._used.add(index)
        self._wait_for(index, pending)

    def _wait_for(self, index: int, pending: PendingParameter) -> None:
        if index in self._outdated:
            began_s = time.monotonic()
            is_own_thread = threading.current_thread() is self._thread
            with self._worker.metrics.waiting() if is_own_thread else contextlib.nullcontext():
                self._install(index, pending.tensor)
            self._wait_s += time.monotonic() - began_s

    def _install(self, index: int, tensor: torch.Tensor) -> None:
        with self._lock:
            if index not in self._outdated:
                return
            take = partial(self._take, self._flat.keys_of[index])
            if threading.current_thread() is self._thread:
                self._client.control.wait(f"the pull responses to step {self._clock}", until=take)
            else:
                self._poll_until(take)
            # The copies are no part of the script's computation, which a mode or a transform may be recording.
            with (
                torch._C.DisableTorchFunction(),
                torch._C._DisableTorchDispatch(),
                torch._C._DisableFuncTorch(),
                self._on_step_stream(tensor.device),
            ):
                self._flat.install_parameter(index, tensor)
            self._outdated.discard(index)

    @contextlib.contextmanager
    def _on_step_stream(self, device: torch.device) -> Iterator[None]:
        """Queue work where a complete step would have, and let a script that is on another stream wait for it."""
        stream = self._streams.get(device)
        if stream is None:
            yield
            return
        module = accelerator(device)
        with module.stream(stream):
            yield
        if module.current_stream(device) != stream:
            module.current_stream(device).wait_stream(stream)

    def _poll_until(self, has_arrived: Callable[[], bool]) -> None:
        """Wait on another thread, which must leave the channel's wait and its other events to the script's."""
        limit_s = self._client.config.comm.deadline_s
        end_s = time.monotonic() + limit_s
        while not has_arrived():
            if time.monotonic() > end_s:
                raise DeadlineError(
                    f"cannot continue at rank {self._worker.rank}: waited {limit_s:g} s for the pull responses to step"
                    f" {self._clock}; check the other ranks' logs for the first error, or raise comm.deadline_s",
                    rank=self._worker.rank,
                )
            time.sleep(_POLL_S)
            self._client.control.process_responses()

    def _take(self, keys: Iterable[int]) -> bool:
        for key in self._missing.intersection(keys):
            if self._client.responses.take(key, self._values[key], clock=self._clock):
                self._missing.discard(key)
                if key in self._watched:
                    self._edits.add(key)
        return self._missing.isdisjoint(keys)


def _stop(reader: str) -> None:
    for pull in list(_open):
        if pull._is_on:
            logger.info("optimizer.step() waits for all parameters, because %s may read them by address", reader)
            pull._is_on = False
            pull.complete()


def _complete_before_fork() -> None:
    """A child process, such as a DataLoader worker, cannot receive the values."""
    for pull in list(_open):
        if pull._thread is threading.current_thread():
            pull.complete()


os.register_at_fork(before=_complete_before_fork)
