"""The arrays of the shards that a server holds: payloads into sums, sums into updates, values into answers.

Carries out, for one shard at a time, what the protocol decided. Decides nothing, and knows no route but the shards that
it was given.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

import numpy as np

from hpcps.comm.channel import Array, Bytes, Channel, Message, RequestHandle
from hpcps.compression.replies import Body, ReplyStreams
from hpcps.compression.spec import Codec
from hpcps.core.emulation import EmulatedDevice, Pace
from hpcps.core.plan import Shard
from hpcps.core.update_rule import Rule
from hpcps.errors import ProtocolError
from hpcps.kernels import checksum
from hpcps.protocol.messages import HEADER_BYTES, FrameShape, Kind, PushHeader, ResponseHeader
from hpcps.server.accumulator import Accumulator
from hpcps.server.actions import Accumulate, Close, Load, Refuse, Reply
from hpcps.server.agreement import AgreementMeter
from hpcps.server.load import LoadMeter
from hpcps.server.lookahead import Lookahead, has_momentum
from hpcps.server.stats import ServerStats

__all__ = ["Frame", "ShardArrays", "ShardStore"]

logger = logging.getLogger(__name__)

_PAGE_BYTES = 4096
"""Shards of a route are alike but for an element: so each fits where another one was."""
_VALUES = "values"
_SUM = "sum"
_RULE = "rule/"
"""Names of what goes with a shard; the rule's own names follow the last."""

_WARN_DROPPED = (8, 64, 512, 4096)
"""Pushes of a group dropped in a row that are worth a warning: few, and then ever fewer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """A checked frame: the protocol's token.

    Args:
        header: its header.
        head: the header and the options as they came.
        options: numbers of the optimizer.
        presence: a byte a piece.
        message: that it came in, whose body is the payload.
    """

    header: PushHeader
    head: bytes
    options: tuple[float, ...]
    presence: bytes
    message: Message

    @property
    def payload(self) -> Bytes:
        """The gradient, as its codec wrote it."""
        return self.message.body


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardArrays:
    """All of a shard that the protocol does not know, as it goes to another server.

    Args:
        arrays: the values, what the rule remembers, and the sum of the open window if there is one.
        presence: of the open window, a number a piece.
        options: newest numbers of the optimizer.
        options_clock: clock of the push that brought them, -1 for none.
        window_bytes: gradient bytes in the open window, as they would be without a codec.
    """

    arrays: Mapping[str, Array]
    presence: list[int]
    options: list[float]
    options_clock: int
    window_bytes: int


@dataclass(slots=True)
class _Held:
    """Arrays of one shard, and what its open window has gathered."""

    shard: Shard
    rule: Rule
    total: Accumulator
    version: int = -1
    readers: list[RequestHandle] = field(default_factory=list)
    """Answers that still read the values."""
    memory: Bytes = field(default_factory=lambda: np.empty(0, np.uint8))
    """Where the values lie."""
    pending: list[Frame] = field(default_factory=list)
    """Frames whose payloads the accumulator still refers to."""
    presence: bytearray = field(default_factory=bytearray)
    options: tuple[float, ...] = ()
    options_clock: int = -1
    window_bytes: int = 0
    is_new: bool = False
    """A window has closed, and its replies have not left yet."""
    lookahead: Lookahead = field(default_factory=Lookahead)
    predicted: Array | None = None
    """What those replies carry in place of the values."""


class ShardStore:
    """Shards of one server.

    Args:
        channel: the server's channel.
        num_options: numbers in one row of a rule's options, by optimizer.
        stats: where counts go.
        meter: told what came and what was let in.
        device: the emulated device, None: the real one.
        replies: compresses them; None: all have full values.
        option_names: of each optimizer, to compensate staleness where it has momentum; empty: it is not.
    """

    def __init__(
        self,
        channel: Channel,
        *,
        num_options: Sequence[int],
        stats: ServerStats,
        meter: LoadMeter,
        device: EmulatedDevice | None = None,
        replies: ReplyStreams | None = None,
        option_names: Sequence[Sequence[str]] = (),
    ) -> None:
        self._replies = replies
        self._option_names = option_names
        self._channel = channel
        self._num_options = num_options
        self._stats = stats
        self._meter = meter
        self._device = device
        self._pace = Pace()
        self._states: dict[int, _Held] = {}
        self._owed: dict[int, dict[str, Array]] = {}
        self._deposited: dict[int, dict[str, Array]] = {}
        self._newest = -1
        self._left: list[tuple[Bytes, list[RequestHandle]]] = []
        """Memory that shards left, and the answers that read it, or did."""
        self._agreement = AgreementMeter()
        self.before_change: Callable[[int], None] = lambda key: None
        """Told of a shard whose values, or what its rule remembers, are about to change."""

    def add(self, shard: Shard, rule: Rule) -> None:
        """Hold a shard; its values are the rule's."""
        state = _Held(shard, rule, rule.accumulator(), presence=bytearray(len(shard.pieces)))
        if not self._channel.shares_memory:
            self._settle_in(state)
        self._states[shard.key] = state
        self._watch()

    @property
    def keys(self) -> Collection[int]:
        """Keys of the shards that are here, in no order."""
        return self._states.keys()

    @property
    def newest(self) -> int:
        """Newest version of any shard that is here, -1 for none."""
        return self._newest

    def totals(self, codec: str) -> list[Accumulator]:
        """The accumulators of the shards under a codec rule."""
        return [state.total for state in self._states.values() if state.shard.codec == codec]

    # --- frames ------------------------------------------------------------------------------------

    def frame(self, header: PushHeader, head: bytes, message: Message, *, shape: FrameShape) -> Frame:
        """Check a frame of a shard that is here, and cut it up.

        Raises:
            ProtocolError: its sizes do not fit the shard, or its checksum does not fit its payload.
        """
        payload = message.body
        if self._replies is not None:
            self._replies.note_push(header)
        if header.kind is Kind.ASK:
            message.release()
            return Frame(header=header, head=head, options=(), presence=b"", message=message)
        whole = self._states[header.key].shard.num_bytes
        encoded = header.codec is not Codec.NONE and header.kind is Kind.GRADIENT
        fits = header.payload_bytes <= whole if encoded else header.payload_bytes == whole
        if header.payload_bytes != payload.size or not fits:
            raise self._refused(
                header,
                f"{payload.size} payload bytes of codec {header.codec.name.lower()}, header says"
                f" {header.payload_bytes}, need {'at most ' if encoded else ''}{whole}; run the same plan on every"
                " rank",
            )
        if header.checksum and checksum(payload) != header.checksum:
            raise self._refused(
                header, "its checksum does not fit its payload; look for faulty memory or network hardware"
            )
        options, presence = shape.unpack_meta(head[HEADER_BYTES:])
        if header.kind is Kind.GRADIENT:
            self._stats.count_push(header, raw_bytes=whole)
            self._meter.arrived(header.key, whole)
        return Frame(header=header, head=head, options=options, presence=presence, message=message)

    def hand_on(self, frame: Frame, shard: Shard) -> None:
        """A frame that was counted here goes to another server with its shard, and counts there."""
        self._stats.count_push(frame.header, raw_bytes=shard.num_bytes, times=-1)
        self._meter.arrived(shard.key, shard.num_bytes, times=-1)

    def _refused(self, header: PushHeader, got: str) -> ProtocolError:
        return ProtocolError(
            f"cannot accept a push of shard {header.key} from rank {header.sender}: {got}",
            rank=self._channel.rank,
            key=header.key,
            op="push",
        )

    def load(self, action: Load) -> None:
        """Take values from a worker."""
        self.before_change(action.key)
        state, frame = self._states[action.key], action.token
        values = frame.payload.view(state.shard.dtype)
        if self._channel.shares_memory:
            state.rule.adopt(values)
        else:
            self._leave_to_readers(state)
            state.rule.load(values)
        frame.message.release()
        self._note(state, action.version)

    def accumulate(self, action: Accumulate) -> None:
        """Add a payload to the open window."""
        state, frame = self._states[action.key], action.token
        header = frame.header
        self._stats.count_applied(header, staleness=action.staleness, weight=action.weight)
        self._meter.admitted(staleness=action.staleness, offset_s=action.offset_s, late=action.late)
        state.lookahead.note_push(action.staleness, num_groups=header.num_groups)
        if header.clock > state.options_clock:
            state.options, state.options_clock = frame.options, header.clock
        if action.weight == 0:
            frame.message.release()
            return
        state.window_bytes += state.shard.num_bytes
        for index, present in enumerate(frame.presence):
            state.presence[index] |= present
        state.total.add(frame.payload, action.weight, codec=header.codec)
        if state.total.num_pending == 1:
            self._free_pending(state)
        state.pending.append(frame)
        self._agreement.add(header, frame.payload)

    def close(self, action: Close) -> None:
        """Update the shard; a window without weight only counts on."""
        state = self._states[action.key]
        began_s = time.monotonic()
        self._stats.num_windows += 1
        self._owed.pop(action.key, None)
        agreement = self._agreement.close(action.key)
        if agreement is not None:
            self._meter.compared(agreement)
        if action.total_weight > 0:
            self.before_change(action.key)
            self._leave_to_readers(state)
            gradient = state.total.mean(action.total_weight)
            width = self._num_options[state.shard.part]
            rows = [state.options[at : at + width] for at in range(0, len(state.options), width)]
            present = [bool(byte) for byte in state.presence]
            ahead = state.lookahead.updates_ahead(action.step_frac) if self._option_names else 0.0
            predicts = ahead > 0 and has_momentum(self._option_names[state.shard.part], rows)
            before = state.rule.values.copy() if predicts else None
            state.rule.step(gradient, present=present, hyper=rows, step_frac=action.step_frac)
            state.predicted = None if before is None else Lookahead.predict(before, state.rule.values, ahead)
        else:
            self._stats.num_skipped += 1
        if self._device is not None:
            self._pace.fill(began_s, self._device.seconds(action.version, state.window_bytes))
        self._free_pending(state)
        state.window_bytes, state.is_new = 0, True
        state.presence = bytearray(len(state.shard.pieces))
        self._note(state, action.version)
        self._channel.timeline.add("apply", began_s, what=f"shard {action.key}")

    def reply(self, action: Reply) -> None:
        """Send the values to those who wait for them."""
        state = self._states[action.key]
        values = state.rule.values[:0] if action.kind is Kind.INIT else state.rule.values
        predicted, state.predicted = state.predicted, None
        values = values if predicted is None else predicted
        state.readers = [handle for handle in state.readers if not handle.done]
        for rank, clock in action.to:
            body = Body(values)
            if self._replies is not None and action.kind is Kind.GRADIENT:
                body = self._replies.encode(action.key, rank, values, version=action.version, is_new=state.is_new)
            header = ResponseHeader(
                kind=action.kind,
                key=action.key,
                clock=clock,
                version=action.version,
                codec=body.codec,
                base_version=body.base_version,
                is_predicted=predicted is not None,
            )
            handle = self._channel.answer(rank, header.pack(), body.data)
            if body.data is values and predicted is None:
                state.readers.append(handle)
        state.is_new = False

    def refuse(self, action: Refuse) -> None:
        """Free a frame without use."""
        header = action.token.header
        if header.kind is Kind.GRADIENT:
            self._stats.num_refused += 1
            self._stats.refused_weight += header.weight
        quiet = action.dropped_in_a_row > 0 or math.isclose(header.weight, 0.0)
        level = logging.DEBUG if quiet else logging.WARNING
        logger.log(level, "refused a push of shard %d from rank %d: %s", header.key, header.sender, action.reason)
        if action.dropped_in_a_row in _WARN_DROPPED:
            logger.warning(
                "nothing that rank %d pushed counted any more: its last %d pushes were dropped, the last for %s; raise"
                " staleness.cap, or set staleness.over_cap to clamp",
                header.sender,
                action.dropped_in_a_row,
                action.reason,
            )
        action.token.message.release()

    def settle(self) -> None:
        """Decode what this turn brought and no window has closed on, so that its memory is free for the next."""
        for state in self._states.values():
            if state.pending:
                began_s = time.monotonic()
                state.total.settle()
                self._free_pending(state)
                self._channel.timeline.add("apply", began_s, what=f"a sum of shard {state.shard.key}")

    # --- what the optimizer remembers --------------------------------------------------------------

    def shard(self, key: int) -> Shard:
        """A shard as it is cut."""
        return self._states[key].shard

    def values(self, key: int) -> Array:
        """The parameters of a shard, as they are until the next update."""
        return self._states[key].rule.values

    def memory(self, key: int) -> Mapping[str, Array]:
        """What the rule of a shard remembers; the arrays are its own, as they are until the next update."""
        return self._states[key].rule.state()

    def remember(self, key: int, arrays: Mapping[str, Array]) -> None:
        """Let the rule of a shard go on from what another one remembered.

        Raises:
            ProtocolError: an array does not fit the shard; nothing was changed.
        """
        self.before_change(key)
        self._states[key].rule.restore(arrays)

    def resume_from(
        self,
        key: int,
        values: Array,
        memory: Mapping[str, Array],
        *,
        owed: Mapping[str, Array] = MappingProxyType({}),
        version: int,
    ) -> None:
        """Let a shard go on from another state; ``owed`` are residuals of a checkpoint, by name, for who asks."""
        self.before_change(key)
        state = self._states[key]
        self._leave_to_readers(state)
        state.rule.load(values)
        state.rule.restore(memory)
        self._reset_replies(key)
        self._owed[key] = {name: residual for name, residual in owed.items() if residual.any()}
        self._note(state, version)

    def owed(self, key: int, name: str = "owed") -> dict[str, Array]:
        """Until the first update, a residual of the checkpoint that the job resumed from; ``owed`` is their sum."""
        return {name: self._owed[key][name]} if name in self._owed.get(key, {}) else {}

    def deposit_residuals(self, key: int, residuals: Mapping[str, Array]) -> None:
        """Keep residuals of the two-hop exchange, by name, for the next checkpoint."""
        self.before_change(key)
        self._deposited.setdefault(key, {}).update(residuals)

    def take_residuals(self, key: int) -> dict[str, Array]:
        """Those that were deposited; they are kept no longer."""
        return self._deposited.pop(key, {})

    # --- moving ------------------------------------------------------------------------------------

    def take_out(self, key: int) -> ShardArrays:
        """Give up a shard, and all frames of it; its arrays stay as they are until the store is used again."""
        state = self._states.pop(key)
        self._reset_replies(key)
        self._left.append((state.memory, state.readers))
        self._newest = max((each.version for each in self._states.values()), default=-1)
        self._watch()
        total = state.total.take_sum()
        self._free_pending(state)
        arrays: dict[str, Array] = {_VALUES: state.rule.values}
        arrays |= {_RULE + name: array for name, array in state.rule.state().items()}
        if total is not None:
            arrays[_SUM] = total
        return ShardArrays(
            arrays=arrays,
            presence=list(state.presence),
            options=list(state.options),
            options_clock=state.options_clock,
            window_bytes=state.window_bytes,
        )

    def put_in(self, shard: Shard, rule: Rule, given: ShardArrays, *, version: int) -> None:
        """Hold a shard as another server gave it up.

        Args:
            shard: as it is here.
            rule: a new one.
            given: what `take_out` gave; the arrays are copied.
            version: of the values, -1: there are none yet.

        Raises:
            ProtocolError: an array is missing, unknown or does not fit; nothing was changed.
        """
        arrays = dict(given.arrays)
        values, total = arrays.pop(_VALUES, None), arrays.pop(_SUM, None)
        stray = [name for name in arrays if not name.startswith(_RULE)]
        fits = values is not None and (values.shape, values.dtype) == (rule.values.shape, rule.values.dtype)
        if values is None or not fits or stray or len(given.presence) != len(shard.pieces):
            raise ProtocolError(
                f"cannot take over shard {shard.key}: got {sorted(given.arrays)} and {len(given.presence)} marks of"
                f" presence, need values of {shard.numel} {shard.dtype} and {len(shard.pieces)} marks; run the same"
                " hpcps on every rank",
                rank=self._channel.rank,
                key=shard.key,
                op="move",
            )
        state = _Held(shard, rule, rule.accumulator())
        if total is not None:
            state.total.put_sum(total)
        rule.restore({name[len(_RULE) :]: array for name, array in arrays.items()})
        rule.load(values)
        if not self._channel.shares_memory:
            self._settle_in(state)
        state.presence = bytearray(bool(mark) for mark in given.presence)
        state.options, state.options_clock = tuple(given.options), given.options_clock
        state.window_bytes = given.window_bytes
        self._states[shard.key] = state
        self._watch()
        self._note(state, version)

    # --- inside ------------------------------------------------------------------------------------

    def _reset_replies(self, key: int) -> None:
        if self._replies is not None:
            self._replies.reset(key)

    def _watch(self) -> None:
        self._agreement.watch(state.shard for state in self._states.values())

    def _settle_in(self, state: _Held) -> None:
        """Let the values lie where other ranks can read them: in memory that nobody reads any more, or new."""
        num_bytes = state.shard.num_bytes
        size = -(-num_bytes // _PAGE_BYTES) * _PAGE_BYTES
        for at, (memory, readers) in enumerate(self._left):
            if memory.size == size and all(handle.done for handle in readers):
                state.memory = self._left.pop(at)[0]
                break
        else:
            state.memory = self._channel.allocate(size)
        state.rule.move_to(state.memory[:num_bytes].view(state.shard.dtype))

    def _note(self, state: _Held, version: int) -> None:
        state.version = version
        self._newest = max(self._newest, version)

    def _leave_to_readers(self, state: _Held) -> None:
        """Before an update: whoever still reads the values keeps them as they are, and the shard goes on in a copy."""
        readers = [handle for handle in state.readers if not handle.done]
        state.readers = []
        if readers:
            self._left.append((state.memory, readers))
            self._settle_in(state)

    def _free_pending(self, state: _Held) -> None:
        for frame in state.pending:
            frame.message.release()
        state.pending.clear()
