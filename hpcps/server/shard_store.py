"""The arrays of a server's shards: accumulates payloads, applies updates and sends pull responses.

The store executes the state machine's actions, one shard at a time. It makes no decisions and knows only its own
shards, not the route.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from types import MappingProxyType

import numpy as np

from hpcps.comm.channel import Array, Bytes, Channel, Message, RequestHandle
from hpcps.compression.accumulator import Accumulator
from hpcps.core.config import MergeConfig
from hpcps.core.layout import Shard
from hpcps.core.pacing import REAL_DEVICE, Device
from hpcps.errors import version_error
from hpcps.protocol.messages import FrameShape, Kind, PushHeader, ResponseHeader
from hpcps.protocol.update_rule import Rule
from hpcps.server.actions import Accumulate, Close, Load, Reject, Response
from hpcps.server.bulk_messages import ShardArrays
from hpcps.server.delta_responses import Body, ResponseStreams
from hpcps.server.frames import Frame, parse_frame
from hpcps.server.load import LoadMeter
from hpcps.server.lookahead import Lookahead, has_momentum
from hpcps.server.outer_optimizer import OuterOptimizer
from hpcps.server.stats import ServerStats

__all__ = ["ShardStore"]

logger = logging.getLogger(__name__)

_PAGE_BYTES = 4096
"""Shard sizes differ by at most one element, so after rounding to pages any shard fits a freed buffer."""
_VALUES = "values"
_SUM = "sum"
_RULE = "rule/"
"""Array names of a migrating shard; the last is the prefix of the optimizer state."""

_WARN_DROPPED = (8, 64, 512, 4096)
"""Numbers of consecutive dropped pushes of a group at which to warn."""


@dataclass(slots=True)
class _ShardData:
    """The arrays of one shard and the contents of its open window."""

    shard: Shard
    rule: Rule
    total: Accumulator
    outer: OuterOptimizer
    version: int = -1
    readers: list[RequestHandle] = field(default_factory=list)
    """Pull responses that still read the values."""
    memory: Bytes = field(default_factory=lambda: np.empty(0, np.uint8))
    """The buffer that backs the values."""
    pending: list[Frame] = field(default_factory=list)
    """Frames whose payloads the accumulator still refers to."""
    presence: bytearray = field(default_factory=bytearray)
    options: tuple[float, ...] = ()
    options_clock: int = -1
    window_bytes: int = 0
    is_new: bool = False
    """A window has closed, and its responses have not been sent yet."""
    lookahead: Lookahead = field(default_factory=Lookahead)
    predicted: Array | None = None
    """Sent in those responses instead of the values."""


@dataclass(eq=False, repr=False)
class ShardStore:
    """The shards of one server.

    Args:
        channel: the server's channel.
        num_options: number of options per parameter group, for each optimizer.
        stats: the server's counters.
        meter: records arrivals and admissions.
        device: sets the pace; its unit of work is a byte.
        responses: compresses pull responses; None sends full values.
        option_names: option names of each optimizer, for staleness compensation with momentum; empty disables it.
        merge: configures the outer optimizer; None for the defaults.
    """

    channel: Channel
    _: KW_ONLY
    num_options: Sequence[int]
    stats: ServerStats
    meter: LoadMeter
    device: Device | None = None
    responses: ResponseStreams | None = None
    option_names: Sequence[Sequence[str]] = ()
    merge: MergeConfig | None = None

    def __post_init__(self) -> None:
        self._merge = self.merge or MergeConfig()
        self._states: dict[int, _ShardData] = {}
        self._restored_residuals: dict[int, dict[str, Array]] = {}
        self.newest = -1
        """Highest version of any shard on this server, -1 for none."""
        self._retired: list[tuple[Bytes, list[RequestHandle]]] = []
        """Retired value buffers, each with the pull responses that may still read it."""
        self.before_change: Callable[[int], None] = lambda key: None
        """Called with a shard's key before its values or optimizer state change."""

    def add(self, shard: Shard, rule: Rule) -> None:
        """Add a shard, with the rule's current values."""
        self._insert(self._new_state(shard, rule))

    @property
    def keys(self) -> Collection[int]:
        """Keys of the shards on this server, unordered."""
        return self._states.keys()

    # --- frames ------------------------------------------------------------------------------------

    def frame(self, header: PushHeader, head: bytes, message: Message, *, shape: FrameShape) -> Frame:
        """Parse and count a frame of a shard on this server; see `parse_frame`."""
        if self.responses is not None:
            self.responses.note_push(header)
        if header.kind is Kind.ASK:
            message.release()
            return Frame(header=header, head=head, options=(), presence=b"", message=message)
        raw_bytes = self._states[header.key].shard.num_bytes
        frame = parse_frame(header, head, message, shape=shape, raw_bytes=raw_bytes, rank=self.channel.rank)
        if header.kind is Kind.GRADIENT:
            self.stats.count_push(header, raw_bytes=raw_bytes)
            self.meter.arrived(header.key, raw_bytes)
        return frame

    def uncount(self, frame: Frame, shard: Shard) -> None:
        """Undo the counts of a frame that migrates with its shard; the new server counts it."""
        self.stats.count_push(frame.header, raw_bytes=shard.num_bytes, times=-1)
        self.meter.arrived(shard.key, shard.num_bytes, times=-1)

    def load(self, action: Load) -> None:
        """Load a shard's values from a worker's frame."""
        self.before_change(action.key)
        state = self._states[action.key]
        frame = action.token
        values = frame.payload.view(state.shard.dtype)
        if self.channel.shares_memory:
            state.rule.adopt(values)
        else:
            self._copy_on_write(state)
            state.rule.load(values)
        frame.message.release()
        self._set_version(state, action.version)

    def accumulate(self, action: Accumulate) -> None:
        """Add a payload to the open window."""
        state = self._states[action.key]
        frame = action.token
        header = frame.header
        self.stats.count_applied(header, staleness=action.staleness, weight=action.weight)
        self.meter.admitted(staleness=action.staleness, late=action.late)
        state.lookahead.note_push(action.staleness, num_groups=header.num_groups)
        if header.clock > state.options_clock:
            state.options = frame.options
            state.options_clock = header.clock
        if action.weight == 0:
            frame.message.release()
            return
        state.window_bytes += state.shard.num_bytes
        payload = frame.payload
        marks: Sequence[int] = frame.presence
        if header.is_change:
            header, payload, marks = state.outer.take_change(header, payload, marks, newest_clock=state.options_clock)
        for index, mark in enumerate(marks):
            state.presence[index] |= mark
        state.total.add(payload, action.weight, codec=header.codec)
        if state.total.num_pending == 1:
            self._free_pending(state)
        state.pending.append(frame)

    def close(self, action: Close) -> None:
        """Update the shard. A window without weight only advances the version."""
        state = self._states[action.key]
        began_s = time.monotonic()
        self.stats.num_windows += 1
        self._restored_residuals.pop(action.key, None)
        if action.total_weight > 0:
            self.before_change(action.key)
            self._copy_on_write(state)
            mean = state.total.mean(action.total_weight)
            if action.is_change:
                state.rule.load(
                    state.outer.updated(state.rule.values, np.asarray(mean), marks=state.presence, window=action)
                )
            elif action.step_frac > 0:
                self._step(state, mean, step_frac=action.step_frac)
        else:
            self.stats.num_skipped += 1
        (self.device or REAL_DEVICE).pace(action.version, state.window_bytes, began_s=began_s)
        self._free_pending(state)
        state.window_bytes = 0
        state.is_new = True
        state.presence = bytearray(len(state.shard.pieces))
        self._set_version(state, action.version)
        self.channel.timeline.add("apply", began_s, what=f"shard {action.key}")

    def respond(self, action: Response) -> None:
        """Send the values to the workers that wait for them."""
        state = self._states[action.key]
        values = state.rule.values[:0] if action.kind is Kind.INIT else state.rule.values
        predicted = state.predicted
        state.predicted = None
        values = values if predicted is None else predicted
        state.readers = [handle for handle in state.readers if not handle.done]
        for rank, clock in action.to:
            body = Body(values)
            if self.responses is not None and action.kind is Kind.GRADIENT:
                body = self.responses.encode(action.key, rank, values, version=action.version, is_new=state.is_new)
            header = ResponseHeader(
                kind=action.kind,
                key=action.key,
                clock=clock,
                version=action.version,
                codec=body.codec,
                base_version=body.base_version,
                is_predicted=predicted is not None,
            )
            handle = self.channel.respond(rank, header.pack(), body.data)
            if body.data is values and predicted is None:
                state.readers.append(handle)
        state.is_new = False

    def reject(self, action: Reject) -> None:
        """Release a frame unused."""
        header = action.token.header
        if header.kind is Kind.GRADIENT:
            self.stats.num_refused += 1
            self.stats.refused_weight += header.weight
        quiet = action.dropped_in_a_row > 0 or math.isclose(header.weight, 0.0)
        level = logging.DEBUG if quiet else logging.WARNING
        logger.log(level, "rejected a push of shard %d from rank %d: %s", header.key, header.sender, action.reason)
        if action.dropped_in_a_row in _WARN_DROPPED:
            logger.warning(
                "rank %d no longer contributes to training: its last %d pushes were dropped, the last for %s; raise"
                " staleness.cap, or set staleness.over_cap to clamp",
                header.sender,
                action.dropped_in_a_row,
                action.reason,
            )
        action.token.message.release()

    def settle(self) -> None:
        """Decode the pending payloads of open windows, which frees their receive buffers for the next pushes."""
        for state in self._states.values():
            if state.pending:
                began_s = time.monotonic()
                state.total.flush()
                self._free_pending(state)
                self.channel.timeline.add("apply", began_s, what=f"a sum of shard {state.shard.key}")

    # --- optimizer state ---------------------------------------------------------------------------

    def shard(self, key: int) -> Shard:
        """Return the layout of a shard."""
        return self._states[key].shard

    def values(self, key: int) -> Array:
        """Return the parameters of a shard, valid until the next update."""
        return self._states[key].rule.values

    def optimizer_state(self, key: int) -> Mapping[str, Array]:
        """Return the optimizer state of a shard without copying it, valid until the next update."""
        return self._states[key].rule.state()

    def outer_state(self, key: int) -> Mapping[str, Array]:
        """Like `optimizer_state`, for the outer optimizer."""
        return self._states[key].outer.state()

    def set_optimizer_state(self, key: int, arrays: Mapping[str, Array]) -> None:
        """Replace the optimizer state of a shard.

        Raises:
            ProtocolError: an array does not match the shard; nothing was changed.
        """
        self.before_change(key)
        self._states[key].rule.restore(arrays)

    def resume_from(
        self,
        key: int,
        values: Array,
        memory: Mapping[str, Array] | None,
        *,
        residuals: Mapping[str, Array] = MappingProxyType({}),
        version: int,
    ) -> None:
        """Replace a shard's values, and its optimizer state unless that is None. ``residuals`` are a checkpoint's."""
        self.before_change(key)
        state = self._states[key]
        self._copy_on_write(state)
        state.outer.before_load(state.rule.values, values)
        state.rule.load(values)
        if memory is not None:
            state.rule.restore(state.outer.take_state(memory))
        self._reset_responses(key)
        self._restored_residuals[key] = {name: residual for name, residual in residuals.items() if residual.any()}
        self._set_version(state, version)

    def restored_residual(self, key: int, name: str = "owed") -> dict[str, Array]:
        """Return a residual of the resumed checkpoint, until the first update. The name ``owed`` selects their sum."""
        return {name: self._restored_residuals[key][name]} if name in self._restored_residuals.get(key, {}) else {}

    # --- migration ---------------------------------------------------------------------------------

    def export_shard(self, key: int) -> ShardArrays:
        """Remove a shard and release its frames. The returned arrays are valid until the store is used again."""
        state = self._states.pop(key)
        self._reset_responses(key)
        self._retired.append((state.memory, state.readers))
        self.newest = max((each.version for each in self._states.values()), default=-1)
        total = state.total.take_sum()
        self._free_pending(state)
        arrays: dict[str, Array] = {_VALUES: state.rule.values}
        arrays |= {_RULE + name: array for name, array in {**state.rule.state(), **state.outer.state()}.items()}
        if total is not None:
            arrays[_SUM] = total
        return ShardArrays(
            arrays=arrays,
            presence=list(state.presence),
            options=list(state.options),
            options_clock=state.options_clock,
            window_bytes=state.window_bytes,
            assigned_at=state.outer.assigned_at,
        )

    def import_shard(self, shard: Shard, rule: Rule, given: ShardArrays, *, version: int) -> None:
        """Add a shard that migrated from another server.

        Args:
            shard: the shard's layout on this server.
            rule: a new optimizer for it.
            given: the result of `export_shard`; its arrays are copied.
            version: version of the values, -1 if there are none yet.

        Raises:
            ProtocolError: an array is missing, unknown or does not match; nothing was changed.
        """
        arrays = dict(given.arrays)
        values = arrays.pop(_VALUES, None)
        total = arrays.pop(_SUM, None)
        stray = [name for name in arrays if not name.startswith(_RULE)]
        fits = values is not None and (values.shape, values.dtype) == (rule.values.shape, rule.values.dtype)
        if values is None or not fits or stray or len(given.presence) != len(shard.pieces):
            raise version_error(
                f"cannot take over shard {shard.key}: got {sorted(given.arrays)} and {len(given.presence)} presence"
                f" flags, need values of {shard.numel} {shard.dtype} and {len(shard.pieces)} flags",
                rank=self.channel.rank,
                key=shard.key,
                op="move",
            )
        state = self._new_state(shard, rule)
        if total is not None:
            state.total.put_sum(total)
        rule.restore(state.outer.take_state({name[len(_RULE) :]: array for name, array in arrays.items()}))
        rule.load(values)
        state.presence = bytearray(mark & 0xFF for mark in given.presence)
        state.options = tuple(given.options)
        state.options_clock = given.options_clock
        state.window_bytes = given.window_bytes
        state.outer.assigned_at = dict(given.assigned_at)
        self._insert(state)
        self._set_version(state, version)

    # --- internals ---------------------------------------------------------------------------------

    def _new_state(self, shard: Shard, rule: Rule) -> _ShardData:
        outer = OuterOptimizer(shard, self._merge)
        return _ShardData(shard, rule, rule.accumulator(), outer, presence=bytearray(len(shard.pieces)))

    def _insert(self, state: _ShardData) -> None:
        if not self.channel.shares_memory:
            self._allocate_values(state)
        self._states[state.shard.key] = state

    def _step(self, state: _ShardData, gradient: Array, *, step_frac: float) -> None:
        width = self.num_options[state.shard.part]
        rows = [state.options[at : at + width] for at in range(0, len(state.options), width)]
        present = [bool(byte) for byte in state.presence]
        ahead = state.lookahead.updates_ahead(step_frac) if self.option_names else 0.0
        predicts = ahead > 0 and has_momentum(self.option_names[state.shard.part], rows)
        before = state.rule.values.copy() if predicts else None
        state.rule.step(gradient, present=present, hyper=rows, step_frac=step_frac)
        state.predicted = None if before is None else Lookahead.predict(before, state.rule.values, ahead)

    def _reset_responses(self, key: int) -> None:
        if self.responses is not None:
            self.responses.reset(key)

    def _allocate_values(self, state: _ShardData) -> None:
        """Move the values to a buffer that other ranks can read: a retired one without readers, or a new one."""
        num_bytes = state.shard.num_bytes
        size = -(-num_bytes // _PAGE_BYTES) * _PAGE_BYTES
        for at, (memory, readers) in enumerate(self._retired):
            if memory.size == size and all(handle.done for handle in readers):
                state.memory = self._retired.pop(at)[0]
                break
        else:
            state.memory = self.channel.allocate(size)
        state.rule.move_to(state.memory[:num_bytes].view(state.shard.dtype))

    def _set_version(self, state: _ShardData, version: int) -> None:
        state.version = version
        self.newest = max(self.newest, version)

    def _copy_on_write(self, state: _ShardData) -> None:
        """Before an update, move the shard to another buffer if pull responses still read the current one."""
        readers = [handle for handle in state.readers if not handle.done]
        state.readers = []
        if readers:
            self._retired.append((state.memory, readers))
            self._allocate_values(state)

    def _free_pending(self, state: _ShardData) -> None:
        for frame in state.pending:
            frame.message.release()
        state.pending.clear()
