"""A worker reads and writes what servers hold per shard: parameter values, optimizer state and residuals."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from hpcps.core.layout import Shard
from hpcps.core.units import MiB
from hpcps.protocol.arrays import pack_arrays, packed_bytes, read_arrays, write_arrays
from hpcps.protocol.control import OptimizerStateMessage, OptimizerStateRequest
from hpcps.protocol.shard_upload import upload_head
from hpcps.worker.client import Array, WorkerClient

__all__ = ["download_shard", "init_servers", "request_optimizer_state", "send_optimizer_state", "upload_shards"]

_MAX_INFLIGHT_BYTES = 32 * MiB
"""Shard state that a worker uploads before it waits for the servers."""


def init_servers(
    client: WorkerClient,
    values: Sequence[Array],
    options: Sequence[tuple[float, ...]],
    states: Mapping[int, Mapping[str, Array]],
) -> None:
    """Send the first worker's initial values and optimizer state, by shard key. Collective over the workers."""
    if client.rank == client.roles.workers[0]:
        client.overwrite_and_wait(dict(enumerate(values)), options)
        send_optimizer_state(client, states)
    client.wait_for_workers("the servers to take the first values")


def request_optimizer_state(client: WorkerClient, optimizer_index: int) -> dict[int, dict[str, Array]]:
    """Return an optimizer's state by shard key; it includes all steps of this worker. Not collective."""
    client.wait_responses()
    shards = [shard for shard in client.route.shards if shard.part == optimizer_index]
    for shard in shards:
        client.control.send_to_server(shard.server, OptimizerStateRequest(rank=client.rank, key=shard.key))
    bodies = client.control.wait_optimizer_state([shard.key for shard in shards])
    states = {key: read_arrays(body) for key, body in bodies.items()}
    for arrays in states.values():
        arrays.pop("owed", None)
    return states


def send_optimizer_state(client: WorkerClient, states: Mapping[int, Mapping[str, Array]]) -> None:
    """Replace the optimizer state of some shards and wait for the servers. No push may be outstanding."""
    for key, arrays in states.items():
        message = OptimizerStateMessage(rank=client.rank, key=key, body=write_arrays(arrays))
        client.control.send_to_server(client.route.shards[key].server, message)
    client.control.wait_optimizer_state(states.keys())


def download_shard(client: WorkerClient, shard: Shard, wants: str) -> dict[str, Array]:
    """Return the arrays that a server holds for a shard; `OptimizerStateRequest` describes ``wants``."""
    client.control.send_to_server(shard.server, OptimizerStateRequest(rank=client.rank, key=shard.key, wants=wants))
    return read_arrays(client.control.wait_optimizer_state([shard.key])[shard.key])


def upload_shards(client: WorkerClient, states: Iterable[tuple[Shard, Mapping[str, Array]]]) -> None:
    """Send the arrays of some shards to their servers, a few at a time, and wait until all have arrived."""
    channel = client.channel
    keys = []
    num_bytes = 0
    for shard, arrays in states:
        rank = client.roles.servers[shard.server]
        body, then = channel.borrow(rank, packed_bytes(arrays))
        pack_arrays(arrays, body)
        channel.bulk(rank, upload_head(client.rank, shard.key, arrays), body, then=then)
        keys.append(shard.key)
        num_bytes += body.size
        if num_bytes >= _MAX_INFLIGHT_BYTES:
            client.control.wait_optimizer_state(keys)
            keys = []
            num_bytes = 0
    client.control.wait_optimizer_state(keys)
