"""Serves workers' requests to read or replace the optimizer state of shards.

A request follows a migrating shard: the old server forwards it, and the new one holds it until the shard arrives.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field

from hpcps.comm.channel import BulkMessage, Channel
from hpcps.protocol.arrays import read_arrays, write_arrays
from hpcps.protocol.control import OptimizerStateMessage, OptimizerStateRequest
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.shard_upload import RESIDUAL, VALUES, unpack_upload
from hpcps.server.shard_store import ShardStore

__all__ = ["OptimizerStateService"]


@dataclass(eq=False)
class OptimizerStateService:
    """The optimizer state requests and uploads of one server.

    Args:
        channel: the server's channel.
        store: its shards.
        servers: world ranks of the servers.
        target: returns the index of the server that a shard migrated to, or None.
        renew: called when a shard's values are replaced; returns their version.
    """

    channel: Channel
    store: ShardStore
    _: KW_ONLY
    servers: Sequence[int]
    target: Callable[[int], int | None]
    renew: Callable[[int], int]
    _waiting: list[OptimizerStateRequest | OptimizerStateMessage | BulkMessage] = field(default_factory=list)

    def enqueue(self, message: OptimizerStateRequest | OptimizerStateMessage | BulkMessage) -> None:
        """Queue a request or a state upload until its shard is on this server."""
        self._waiting.append(message)

    def serve(self) -> None:
        """Serve or forward the queued messages that are ready."""
        waiting = self._waiting
        self._waiting = []
        for message in waiting:
            if not (self._serve_upload(message) if isinstance(message, BulkMessage) else self._serve_request(message)):
                self._waiting.append(message)

    def _serve_request(self, message: OptimizerStateRequest | OptimizerStateMessage) -> bool:
        key = message.key
        store = self.store
        target = self.target(message.key)
        if key not in store.keys:
            if target is not None:
                self.channel.send(self.servers[target], encode_control(message))
            return target is not None
        body = b""
        if isinstance(message, OptimizerStateMessage):
            store.set_optimizer_state(key, read_arrays(message.body))
        elif message.wants.startswith(RESIDUAL):
            body = write_arrays(store.restored_residual(key, message.wants))
        else:
            values = {VALUES: store.values(key)} if message.wants == VALUES else {}
            body = write_arrays({**store.optimizer_state(key), **store.restored_residual(key), **values})
        self.channel.send(message.rank, encode_control(OptimizerStateMessage(rank=message.rank, key=key, body=body)))
        return True

    def _serve_upload(self, bulk: BulkMessage) -> bool:
        rank, key, _, arrays = unpack_upload(bulk.head[1:], bulk.body)
        if key not in self.store.keys:
            if (target := self.target(key)) is not None:
                self.channel.bulk(self.servers[target], bulk.head, bulk.body, then=bulk.release)
            return target is not None
        self.store.resume_from(key, arrays[VALUES], None, version=self.renew(key))
        bulk.release()
        self.channel.send(rank, encode_control(OptimizerStateMessage(rank=rank, key=key, body=b"")))
        return True
