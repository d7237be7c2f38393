"""A worker reads and replaces what servers hold per shard: parameter values, optimizer state and residuals.

Each function returns once the servers have responded. None of the group's pushes may be outstanding.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from hpcps.core.units import MiB
from hpcps.protocol.arrays import describe_arrays, pack_arrays, read_arrays
from hpcps.protocol.messages import VALUES, Download, Upload
from hpcps.worker.client import Array, WorkerClient

__all__ = ["download_shards", "upload_states", "upload_values"]

_MAX_INFLIGHT_BYTES = 32 * MiB
"""Values that a worker uploads before it waits for the servers."""


def download_shards(client: WorkerClient, keys: Collection[int], wants: str = "") -> dict[int, dict[str, Array]]:
    """Return the arrays that the servers hold for some shards; `Download` describes ``wants``."""
    for key in keys:
        client.send_frame(Download(key=key, sender=client.rank, wants=wants))
    return {key: read_arrays(body) for key, body in client.control.wait_states(keys).items()}


def upload_states(client: WorkerClient, states: Mapping[int, Mapping[str, Array]]) -> None:
    """Replace the optimizer state of some shards, by key."""
    for key, arrays in states.items():
        described, body = pack_arrays(arrays)
        client.send_frame(Upload(key=key, sender=client.rank, described=described), body)
    client.control.wait_states(states)


def upload_values(client: WorkerClient, values: Iterable[tuple[int, Array]], *, is_held: bool = False) -> None:
    """Replace the values of some shards, a few at a time. `Upload` describes ``is_held``."""
    sizes: dict[int, int] = {}
    for key, each in values:
        described = describe_arrays({VALUES: each})
        client.send_frame(Upload(key=key, sender=client.rank, described=described, is_held=is_held), each)
        sizes[key] = each.nbytes
        if sum(sizes.values()) >= _MAX_INFLIGHT_BYTES:
            client.control.wait_states(sizes)
            sizes = {}
    if sizes:
        client.control.wait_states(sizes)
