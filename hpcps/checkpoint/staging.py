"""A worker's copy of the shards that it saves. Training pauses for the copy only; the upload runs beside later steps.

The first write to a page costs about ten copies of it, so later checkpoints reuse the buffers of the first
one. A server on the same host writes its file straight from these buffers.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcps.checkpoint.reader import Parts
from hpcps.core.layout import Shard
from hpcps.core.units import MiB
from hpcps.protocol.arrays import Array, Bytes, describe_arrays, pack_arrays, padded_bytes
from hpcps.protocol.messages import RESIDUAL, Upload
from hpcps.worker.client import WorkerClient

__all__ = ["ShardStage"]

_MAX_THREADS = 4
"""One core cannot saturate the memory bus."""
_SLICE_BYTES = 2 * MiB
"""What a thread copies at a time."""


class _Upload(NamedTuple):
    frame: Upload
    body: Bytes
    then: Callable[[], None] | None


class ShardStage:
    """The staged uploads of one worker.

    Attributes:
        location: the location of the checkpoint that is being staged.
        has_values: the workers upload the parameters, so the servers' own are out of date.
        has_optimizer: the same for the optimizer state.
    """

    def __init__(self, client: WorkerClient) -> None:
        self.location = ""
        self.has_values = False
        self.has_optimizer = False
        self._client = client
        self._free: defaultdict[int, list[Bytes]] = defaultdict(list)
        """By size, the buffers that no server is reading."""
        self._uploads: list[_Upload] = []

    @property
    def keys(self) -> list[int]:
        """The shard of each staged upload."""
        return [upload.frame.key for upload in self._uploads]

    def begin(self, location: str) -> None:
        """Start to stage a checkpoint."""
        self.location = location
        self.has_values = False
        self.has_optimizer = False

    def add(self, shard: Shard, name: str, parts: Parts) -> None:
        """Copy a per-element array of a shard, which has this name in the file."""
        channel = self._client.channel
        num_bytes = padded_bytes(shard.num_bytes)
        if name.startswith(RESIDUAL):  # not worth a lasting buffer
            body, then = channel.borrow(channel.servers[shard.server], num_bytes)
            body.fill(0)
        else:
            free = self._free[num_bytes]
            body = free.pop() if free else channel.allocate(num_bytes)
            then = partial(free.append, body)
        whole = body[: shard.num_bytes].view(shard.dtype)
        _copy(whole, parts)
        self._append(shard, {name: whole}, body, then)

    def add_small(self, shard: Shard, arrays: Mapping[str, Array]) -> None:
        """Copy other arrays of a shard, by their names in the file."""
        if arrays:
            self._append(shard, arrays, pack_arrays(arrays)[-1], None)

    def send(self) -> None:
        """Start the staged uploads, and return at once."""
        for upload in self._uploads:
            self._client.send_frame(*upload)
        self._uploads = []

    def _append(self, shard: Shard, arrays: Mapping[str, Array], body: Bytes, then: Callable[[], None] | None) -> None:
        frame = Upload(
            key=shard.key, sender=self._client.rank, described=describe_arrays(arrays), location=self.location
        )
        self._uploads.append(_Upload(frame, body, then))


def _copy(whole: Array, parts: Parts) -> None:
    step = _SLICE_BYTES // whole.itemsize
    slices = [(offset + at, part[at : at + step]) for offset, part in parts for at in range(0, part.size, step)]

    def copy_every(stride: int, first: int) -> None:
        for offset, values in slices[first::stride]:
            np.copyto(whole[offset : offset + values.size], values)

    num_threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)), whole.size // step)
    if num_threads < 2:
        copy_every(1, 0)
        return
    with ThreadPoolExecutor(num_threads) as pool:
        list(pool.map(partial(copy_every, num_threads), range(num_threads)))
