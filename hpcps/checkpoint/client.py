"""What a worker lets the servers keep: the first values, what optimizers remember, checkpoints of all."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from hpcps.checkpoint.config import CheckpointConfig
from hpcps.checkpoint.messages import Paused, Recover, Recovered
from hpcps.checkpoint.shard_upload import RESIDUAL, VALUES, pack_deposit
from hpcps.core.plan import Shard
from hpcps.core.units import MiB
from hpcps.errors import ConfigError
from hpcps.protocol.arrays import packed_bytes, read_arrays, write_arrays
from hpcps.protocol.control import Memory, OptimizerStateRequest
from hpcps.worker.client import Array, WorkerClient

__all__ = [
    "RESIDUAL",
    "VALUES",
    "request_optimizer_state",
    "deposit",
    "send_optimizer_state",
    "load",
    "pause",
    "read_arrays",
    "recall",
    "recover",
    "write_arrays",
]

_DEPOSIT_BYTES = 32 * MiB
"""Of states that a worker sends before it waits for its servers."""


def load(
    client: WorkerClient,
    values: Sequence[Array],
    options: Sequence[tuple[float, ...]],
    memories: Mapping[int, Mapping[str, Array]],
) -> None:
    """Give the servers the first values, and what optimizers remember of some shards, from the first worker.

    Collective over the workers.
    """
    if client.rank == client.roles.workers[0]:
        client.settle(range(len(values)), values, options)
        send_optimizer_state(client, memories)
    client.meet("the servers to take the first values")


def request_optimizer_state(client: WorkerClient, part: int) -> dict[int, dict[str, Array]]:
    """What an optimizer remembers of its shards, by key. This worker alone asks; its own steps are in it."""
    client.wait_responses()
    shards = [shard for shard in client.route.shards if shard.part == part]
    for shard in shards:
        client.control.send_to_server(shard.server, OptimizerStateRequest(rank=client.rank, key=shard.key))
    found = {
        key: read_arrays(body) for key, body in client.control.wait_optimizer_state([s.key for s in shards]).items()
    }
    for arrays in found.values():
        arrays.pop("owed", None)
    return found


def send_optimizer_state(client: WorkerClient, memories: Mapping[int, Mapping[str, Array]]) -> None:
    """Let optimizers remember this of some shards, and wait until they do; all pushes are answered."""
    for key, arrays in memories.items():
        message = Memory(rank=client.rank, key=key, body=write_arrays(arrays))
        client.control.send_to_server(client.route.shards[key].server, message)
    client.control.wait_optimizer_state(memories.keys())


def pause(client: WorkerClient, place: str, own: bytes | None) -> None:
    """Let the servers save what they hold; all steps of this worker are answered. Collective over the workers.

    Args:
        client: this worker's.
        place: folder of the checkpoint.
        own: what this worker says of itself; None: it is in the middle of a step, and nothing can be saved.
    """
    bodies: list[dict[str, Array]] = [{} for _ in client.roles.servers]
    for shard in client.route.shards:
        owed = client.compression.owed(shard) if client.owns(shard.key) and client.compression.may_owe(shard) else None
        if owed is not None:
            bodies[shard.server][f"shards/{shard.key}/owed"] = owed
    bodies[0][f"workers/{client.roles.workers.index(client.rank)}"] = np.frombuffer(own or b"", np.uint8)
    for server, arrays in enumerate(bodies):
        message = Paused(rank=client.rank, place=place, skips=own is None, body=write_arrays(arrays))
        client.control.send_to_server(server, message)
    client.control.wait_held(place)


def recover(client: WorkerClient, config: CheckpointConfig) -> Recovered:
    """Let the servers go on from the newest checkpoint of a folder, if there is one. Collective over the workers.

    Raises:
        ConfigError: it is of another model.
    """
    client.control.send_to_coordinator(
        Recover(
            rank=client.rank,
            folder=config.dir,
            every_steps=config.every_steps,
            every_s=config.every_s,
            keep=config.keep,
        )
    )
    found = client.control.wait_recovered()
    if found.refusal:
        raise ConfigError(found.refusal)
    return found


def recall(client: WorkerClient, shard: Shard, wants: str = "") -> dict[str, Array]:
    """What a shard's server holds of it; see `OptimizerStateRequest`."""
    client.control.send_to_server(shard.server, OptimizerStateRequest(rank=client.rank, key=shard.key, wants=wants))
    return read_arrays(client.control.wait_optimizer_state([shard.key])[shard.key])


def deposit(client: WorkerClient, states: Iterable[tuple[Shard, Mapping[str, Array]]]) -> None:
    """Hand the state of some shards to their servers, and wait until they have it; few are under way at a time."""
    channel, keys, num_bytes = client.channel, [], 0
    for shard, arrays in states:
        rank = client.roles.servers[shard.server]
        body, then = channel.borrow(rank, packed_bytes(arrays))
        channel.bulk(rank, pack_deposit(client.rank, shard.key, arrays, body), body, then=then)
        keys.append(shard.key)
        num_bytes += body.size
        if num_bytes >= _DEPOSIT_BYTES:
            client.control.wait_optimizer_state(keys)
            keys, num_bytes = [], 0
    client.control.wait_optimizer_state(keys)
