"""A server's shards, once the workers have registered their layout: handles every frame, and migrates shards.

    source    handles received frames, hands over | shard | waiting pushes | later frames, as they arrive ...
    target                                        | holds | handles them and responds
                                                  ------------ in the order sent by the source ------------>

A server forwards the frames of a migrated shard indefinitely, so they follow the shard's chain of servers. The
coordinator, not this module, decides where shards go.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from hpcps.comm.channel import Message
from hpcps.core.codecs import Codec
from hpcps.core.layout import Shard, TensorSpec
from hpcps.errors import ProtocolError, version_error
from hpcps.kernels import checksum
from hpcps.policy.staleness import StalenessPolicy
from hpcps.policy.window import WindowPolicy
from hpcps.protocol.arrays import pack_arrays, write_arrays
from hpcps.protocol.control import EndOfData, Move, Moved, Register, StateResponse
from hpcps.protocol.control_base import Finite, Natural
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.layout_wire import route_from_json, tensors_from_json
from hpcps.protocol.messages import VALUES, BulkKind, Download, Pull, PushHeader, Upload, WithArrays, read_head
from hpcps.protocol.update_rule import Rule, RuleSpec, make_or_store
from hpcps.server.context import ServerContext
from hpcps.server.shard_state import KeyState
from hpcps.server.shard_store import ReceivedPush, ShardStore, WindowContents
from hpcps.server.state_machine import ServerProtocol
from hpcps.server.stats import ServerStats

__all__ = ["MakeRule", "ServerParts", "ShardTransfer"]

MakeRule: TypeAlias = Callable[[Shard, RuleSpec, Sequence[TensorSpec]], Rule]
"""Creates the optimizer of a shard."""


class ShardTransfer(WithArrays, frozen=True, kw_only=True):
    """A migrating shard, with the arrays of `ShardStore.export_shard`.

    Args:
        epoch: route epoch in which the receiver takes it over.
        spent_s: seconds that the source server spent before sending it.
        state: the state machine's part.
        contents: the store's part.
    """

    epoch: Natural
    spent_s: Finite
    state: KeyState
    contents: WindowContents


_FRAMES = PushHeader | Pull | Upload | Download | ShardTransfer


class ServerParts:
    """The shards of one server. It registers its handlers.

    Args:
        context: the server.
        registration: the first worker's, which carries the shard layout.
        new_rule: creates the optimizer of a shard.
        stats: the server's counters.

    Attributes:
        route: the initial route.
        tensors: the model.
        protocol: the state machine of this server's shards.
        store: their arrays.
        on_saved: takes the uploads for a checkpoint, and must release them.
    """

    def __init__(self, context: ServerContext, registration: Register, *, new_rule: MakeRule, stats: ServerStats):
        self.registration = registration
        self.route = route_from_json(registration.route)
        self.tensors = tensors_from_json(registration.tensors)
        self.on_saved: Callable[[Upload, Message], None] = lambda _, message: message.release()
        self._context = context
        self._channel = context.channel
        self._new_rule = new_rule
        self._stats = stats
        self._specs = [RuleSpec.from_json(rule) for rule in registration.rules]
        self._targets: dict[int, int] = {}
        """The world rank to which each shard has migrated from here."""
        self.store = ShardStore(context, self._specs, self.tensors, stats)
        own = self.route.shards_of(context.index)
        for shard in own:
            self.store.add(shard, self._make_rule(shard))
        smallest = {shard.part: shard for shard in sorted(self.route.shards, key=lambda shard: -shard.numel)}
        self.protocol = ServerProtocol(
            own,
            window=WindowPolicy(context.config.window, max_delay_frac=context.config.merge.max_delay_frac),
            staleness=StalenessPolicy(context.config.staleness),
            num_workers=len(context.roles.workers),
            adaptive={part for part, shard in smallest.items() if self._make_rule(shard).adaptive},
        )
        context.handlers.on_bulk(BulkKind.FRAME, self._on_frame)
        context.handlers.on_control(EndOfData, self._on_end_of_data)
        context.handlers.on_control(Move, self._send_shard)

    def poll(self) -> bool:
        """Close the windows that are due, and return whether there were any. Called after the frames of a turn."""
        deadline_s = self.protocol.next_deadline_s
        is_due = deadline_s is not None and deadline_s <= self._context.clock()
        if is_due:
            self.store.execute(self.protocol.on_timer(now_s=self._context.clock()))
        self.store.settle()
        return is_due

    def _make_rule(self, shard: Shard) -> Rule:
        make = partial(self._new_rule, shard, self._specs[shard.part], self.tensors)
        if self.registration.on_workers:
            return make_or_store(make, shard, self._specs[shard.part])
        rule = make()
        rule.prepare()
        return rule

    def _on_end_of_data(self, end: EndOfData) -> None:
        now_s = self._context.clock()
        self.store.execute(self.protocol.on_end(end.group, end.clocks, generation=end.generation, now_s=now_s))

    # --- frames ------------------------------------------------------------------------------------

    def _on_frame(self, head: bytes, message: Message) -> None:
        frame = read_head(head, _FRAMES)
        key = frame.key
        is_here = key in self.store.keys
        if isinstance(frame, ShardTransfer) and not is_here and key < len(self.route.shards):
            self._receive_shard(frame, message)
        elif isinstance(frame, ShardTransfer) or not (is_here or key in self._targets):
            raise ProtocolError(
                f"cannot accept a {type(frame).__name__} of shard {key} from rank {frame.sender}: rank"
                f" {self._channel.rank} holds {sorted(self.store.keys)} of {len(self.route.shards)} shards; build the"
                " same model on every rank",
                rank=self._channel.rank,
                key=key,
            )
        elif not is_here:
            self._forward(key, message)
        elif isinstance(frame, PushHeader):
            self._on_push(frame, message)
        elif isinstance(frame, Upload) and frame.location:
            self.on_saved(frame, message)
        else:
            self._serve(frame, message)
            message.release()

    def _on_push(self, header: PushHeader, message: Message) -> None:
        shard = self.route.shards[header.key]
        spec = self._specs[shard.part]
        size = message.body.size
        num_options = 0 if header.is_change else len(spec.option_names) * len(spec.options)
        got = header.numel, header.payload_bytes, len(header.presence), len(header.options)
        need = shard.numel, size, len(shard.pieces), num_options
        problem = ""
        if got != need or size > shard.num_bytes or (size < shard.num_bytes and header.codec is Codec.NONE):
            problem = (
                f"its elements, bytes, pieces and options are {got}, need {need} and at most {shard.num_bytes} bytes;"
                " build the same model and optimizer on every rank"
            )
        elif header.checksum and checksum(message.body) != header.checksum:
            problem = "its checksum does not fit its payload; check for faulty memory or network hardware"
        if problem:
            text = f"cannot accept a push of shard {shard.key} from rank {header.sender}: {problem}"
            raise ProtocolError(text, rank=self._channel.rank, key=shard.key, op="push")
        self._stats.count_push(header, raw_bytes=shard.num_bytes)
        self.store.responses.note_push(header)
        self.store.execute(self.protocol.on_push(header, ReceivedPush(header, message), now_s=self._context.clock()))

    def _serve(self, frame: Pull | Upload | Download, message: Message) -> None:
        key = frame.key
        body = b""
        if isinstance(frame, Pull):
            self.store.pull(frame)
            return
        if isinstance(frame, Download):
            body = write_arrays(self.store.download(key, frame.wants))
        elif VALUES in (arrays := frame.arrays(message.body)):
            version = self.protocol.renew(key, is_held=frame.is_held)
            self.store.load(key, arrays[VALUES], version=version, adopts=frame.is_held and self._channel.shares_memory)
        else:
            self.store.set_optimizer_state(key, arrays)
        self._channel.send(frame.sender, encode_control(StateResponse(key=key, body=body)))

    # --- migration ---------------------------------------------------------------------------------

    def _forward(self, key: int, message: Message) -> None:
        self._stats.num_relayed += 1
        self._channel.bulk(self._targets[key], message.head, message.body, then=message.release)

    def _send_shard(self, move: Move) -> None:
        key = move.key
        index = self._context.index
        if key not in self.store.keys or move.target == index or move.target >= self.route.num_servers:
            raise version_error(
                f"cannot migrate shard {key} to server {move.target}: server {index} of {self.route.num_servers} holds"
                f" {sorted(self.store.keys)}",
                key=key,
            )
        began_s = self._context.clock()
        contents, arrays = self.store.export_shard(key)
        state, waiting = self.protocol.hand_over(key, now_s=began_s)
        described, body = pack_arrays(arrays)
        spent_s = self._context.clock() - began_s
        transfer = ShardTransfer(
            key=key,
            sender=self._channel.rank,
            described=described,
            epoch=move.epoch,
            spent_s=spent_s,
            state=state,
            contents=contents,
        )
        self._targets[key] = self._channel.servers[move.target]
        self._channel.bulk(self._targets[key], transfer.pack(), body)
        self._stats.num_moves += 1
        self._stats.moved_bytes += body.nbytes
        self._stats.moving_s += spent_s
        for push in waiting:
            self._stats.count_push(push.header, raw_bytes=self.route.shards[key].num_bytes, times=-1)
            self._forward(key, push.message)

    def _receive_shard(self, transfer: ShardTransfer, message: Message) -> None:
        context = self._context
        began_s = context.clock()
        shard = self.route.shards[transfer.key]
        arrays = transfer.arrays(message.body)
        self.store.import_shard(shard, self._make_rule(shard), transfer.contents, arrays, transfer.state.version)
        message.release()
        self.store.execute(self.protocol.take_over(transfer.state, now_s=context.clock()))
        spent_s = context.clock() - began_s
        self._stats.moving_s += spent_s
        seconds = transfer.spent_s + spent_s
        size = message.body.nbytes
        moved = Moved(key=shard.key, epoch=transfer.epoch, server=context.index, num_bytes=size, seconds=seconds)
        context.send_to_coordinator(moved)
