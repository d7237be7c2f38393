"""Migrates shards between servers during training, and forwards frames to a shard's new server.

    source    processes received frames, hands over | shard | waiting frames | later frames, as they arrive ...
    target                                          | holds | applies them and responds
                                                    ------------ in the order sent by the source ------------>

A server forwards the frames of a migrated shard indefinitely, so they follow the shard's chain of servers. The
coordinator, not this module, decides where shards go.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import KW_ONLY, InitVar, dataclass

from hpcps.comm.channel import Bytes, Channel, Message
from hpcps.core.layout import Route, Shard
from hpcps.errors import ProtocolError, version_error
from hpcps.protocol.control import Move, Moved
from hpcps.protocol.update_rule import Rule
from hpcps.server.actions import Action
from hpcps.server.bulk_messages import ShardTransfer, pack_frame, pack_shard, unpack_shard
from hpcps.server.frames import Frame
from hpcps.server.shard_store import ShardStore
from hpcps.server.state_machine import ServerProtocol
from hpcps.server.stats import ServerStats

__all__ = ["Migration"]


@dataclass(eq=False, repr=False)
class Migration:
    """The shard migrations of one server.

    Args:
        channel: the server's channel.
        route: the initial route.
        server: index of this server.
        protocol: the server's state machine.
        store: its shards.
        make_rule: creates the optimizer of a shard.
        stats: the server's counters.
        clock: returns monotonic seconds.
    """

    channel: Channel
    _: KW_ONLY
    route: InitVar[Route]
    server: int
    protocol: ServerProtocol
    store: ShardStore
    make_rule: Callable[[Shard], Rule]
    stats: ServerStats
    clock: Callable[[], float]

    def __post_init__(self, route: Route) -> None:
        self._num_servers = route.num_servers
        self._shards = {shard.key: shard for shard in route.shards}
        self._targets: dict[int, int] = {}

    def target(self, key: int) -> int | None:
        """Return the server that a shard migrated to; None if this server holds it or never did."""
        return self._targets.get(key)

    def send_shard(self, move: Move, *, began_s: float) -> None:
        """Send a shard to another server, followed by its waiting frames.

        Args:
            move: the coordinator's command.
            began_s: when the command arrived.

        Raises:
            ProtocolError: the shard is not here, or the target is not another server.
        """
        key = move.key
        target = move.target
        if not self.protocol.holds(key) or target == self.server or not 0 <= target < self._num_servers:
            raise version_error(
                f"cannot migrate shard {key} to server {target}: server {self.server} of {self._num_servers} holds"
                f" {sorted(self.store.keys)}",
                rank=self.channel.rank,
                key=key,
                op="move",
            )
        given = self.store.export_shard(key)
        state, waiting = self.protocol.hand_over(key, now_s=self.clock())
        spent_s = self.clock() - began_s
        head, body = pack_shard(ShardTransfer(key=key, epoch=move.epoch, spent_s=spent_s, state=state, data=given))
        self._targets[key] = target
        self.channel.bulk(self.channel.servers[target], head, body)
        self.stats.num_moves += 1
        self.stats.moved_bytes += body.nbytes
        frames: list[Frame] = waiting
        for frame in frames:
            self.store.uncount(frame, self._shards[key])
            self.forward(key, frame.head, frame.message)

    def forward(self, key: int, head: bytes, message: Message) -> None:
        """Forward a frame of a migrated shard to its new server."""
        self.stats.num_relayed += 1
        target = self.channel.servers[self._targets[key]]
        self.channel.bulk(target, pack_frame(head), message.body, then=message.release)

    def receive_shard(self, head: bytes, body: Bytes, *, began_s: float) -> tuple[Moved, list[Action]]:
        """Take over a shard that arrived in a bulk message.

        Args:
            head: the message header, without the kind byte.
            body: the message body.
            began_s: when the message arrived.

        Returns:
            The report for the coordinator, and the actions to execute before sending it.

        Raises:
            ProtocolError: the message does not match the shard layout.
        """
        bulk = unpack_shard(head, body)
        before = self._shards.get(bulk.key)
        if before is None or self.protocol.holds(bulk.key):
            raise ProtocolError(
                f"cannot take over shard {bulk.key}: the route has {len(self._shards)} shards, and"
                f" {sorted(self.store.keys)} are here; build the same model on every rank",
                rank=self.channel.rank,
                key=bulk.key,
                op="move",
            )
        shard = dataclasses.replace(before, server=self.server, epoch=bulk.epoch)
        self.store.import_shard(shard, self.make_rule(shard), bulk.data, version=bulk.state.version)
        actions = self.protocol.take_over(shard, bulk.state, now_s=self.clock())
        self._targets.pop(bulk.key, None)
        moved = Moved(
            key=bulk.key,
            epoch=bulk.epoch,
            server=self.server,
            num_bytes=body.nbytes,
            seconds=bulk.spent_s + self.clock() - began_s,
        )
        return moved, actions
