"""The arrays of a server's shards: accumulates payloads, applies updates and sends pull responses.

The store executes the state machine's actions, one shard at a time. It makes no decisions and knows only its own
shards, not the route.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from hpcps.comm.channel import Array, Bytes, Message, RequestHandle
from hpcps.compression.accumulator import Accumulator
from hpcps.core.layout import Shard, TensorSpec
from hpcps.core.pacing import REAL_DEVICE
from hpcps.errors import version_error
from hpcps.protocol.control_base import Finite, Natural
from hpcps.protocol.messages import VALUES, Kind, Pull, PushHeader, ResponseHeader
from hpcps.protocol.update_rule import Rule, RuleSpec
from hpcps.server.actions import Accumulate, Action, Close, Reject
from hpcps.server.context import ServerContext
from hpcps.server.delta_responses import ResponseStreams
from hpcps.server.lookahead import Lookahead, has_momentum
from hpcps.server.outer_optimizer import OuterOptimizer
from hpcps.server.stats import ServerStats

__all__ = ["HeldShard", "ReceivedPush", "ShardStore", "WindowContents"]

logger = logging.getLogger(__name__)

_PAGE_BYTES = 4096
"""Shard sizes differ by at most one element, so after rounding to pages any shard fits a freed buffer."""
_SUM = "sum"
"""The name of the open window's sum among the arrays of a migrating shard."""
_WARN_DROPPED = (8, 64, 512, 4096)
"""Numbers of consecutive dropped pushes of a group at which to warn."""


class ReceivedPush(NamedTuple):
    """A validated push, which the state machine sees as an opaque token. The message's body is the payload."""

    header: PushHeader
    message: Message


class WindowContents(msgspec.Struct, forbid_unknown_fields=True):
    """What the pushes have left besides their sum.

    Args:
        presence: for each piece, the union of the presence bytes in the open window.
        num_bytes: uncompressed size of its gradients.
        options: the latest optimizer options.
        options_clock: clock of the push that carried them, -1 for none.
        assigned_at: see `OuterOptimizer`.
    """

    presence: bytearray
    num_bytes: Natural = 0
    options: tuple[Finite, ...] = ()
    options_clock: Annotated[int, msgspec.Meta(ge=-1)] = -1
    assigned_at: dict[Natural, tuple[int, int]] = msgspec.field(default_factory=dict)

    def __post_init__(self) -> None:
        if max(self.assigned_at, default=-1) >= len(self.presence):
            raise ValueError(f"pieces {list(self.assigned_at)} are not below {len(self.presence)}")


@dataclass(slots=True)
class HeldShard:
    """The arrays of one shard. The values and the states of both optimizers are valid until the next update."""

    shard: Shard
    rule: Rule
    total: Accumulator
    outer: OuterOptimizer
    contents: WindowContents
    version: int = -1
    memory: Bytes = field(default_factory=lambda: np.empty(0, np.uint8))
    """The buffer that backs the values."""
    readers: list[RequestHandle] = field(default_factory=list)
    """Pull responses that still read the values."""
    lookahead: Lookahead = field(default_factory=Lookahead)
    residuals: Mapping[str, Array] = field(default_factory=dict)
    """Those of the resumed checkpoint, until the first update. The name ``owed`` selects their sum."""


class ShardStore:
    """The shards of one server, whose optimizers have these ``specs``.

    Attributes:
        shards: by key.
        keys: a live view of their keys.
        before_change: called with a shard's key before its values or optimizer state change.
    """

    def __init__(
        self, context: ServerContext, specs: Sequence[RuleSpec], tensors: Sequence[TensorSpec], stats: ServerStats
    ) -> None:
        self._channel = channel = context.channel
        self._config = context.config
        self._device = context.emulated or REAL_DEVICE
        self._specs = specs
        self._tensors = tensors
        self._stats = stats
        has_links = channel.transport.link.effective_rate(channel.slowest_link_bytes_per_s) > 0
        compresses = {"auto": has_links, "on": True, "off": False}[context.config.compression.responses]
        self.responses = ResponseStreams(context.memory, is_on=compresses)
        self.shards: dict[int, HeldShard] = {}
        self.keys = self.shards.keys()
        self.before_change: Callable[[int], None] = lambda key: None
        self._retired: list[tuple[Bytes, list[RequestHandle]]] = []
        """Retired value buffers, each with the pull responses that may still read it."""

    def add(self, shard: Shard, rule: Rule, contents: WindowContents | None = None) -> HeldShard:
        """Add a shard, with the rule's current values."""
        contents = contents or WindowContents(bytearray(len(shard.pieces)))
        outer = OuterOptimizer(shard, self._tensors, self._config.merge, contents.assigned_at)
        held = self.shards[shard.key] = HeldShard(shard, rule, rule.accumulator(), outer, contents)
        if not self._channel.shares_memory:
            self._allocate_values(held)
        return held

    # --- pushes and pulls --------------------------------------------------------------------------

    def execute(self, actions: Iterable[Action]) -> None:
        """Execute the state machine's actions."""
        for action in actions:
            if isinstance(action, Accumulate):
                self.accumulate(action)
            elif isinstance(action, Close):
                self._close(action)
            else:
                self._reject(action)

    def accumulate(self, action: Accumulate) -> None:
        """Add a payload to the open window."""
        held = self.shards[action.key]
        contents = held.contents
        header, message = action.token
        self._stats.count_applied(header, staleness=action.staleness, weight=action.weight, late=action.late)
        held.lookahead.note_push(action.staleness, num_groups=header.num_groups)
        if header.clock > contents.options_clock:
            contents.options = header.options
            contents.options_clock = header.clock
        if action.weight == 0:
            message.release()
            return
        contents.num_bytes += held.shard.num_bytes
        payload = message.body
        if header.is_change:
            header, payload = held.outer.take_change(header, payload, newest_clock=contents.options_clock)
        for index, mark in enumerate(header.presence):
            contents.presence[index] |= mark
        held.total.add(payload, action.weight, codec=header.codec, release=message.release)

    def settle(self) -> None:
        """Decode the pending payloads of open windows, which frees their receive buffers for the next pushes."""
        for key, held in self.shards.items():
            if held.total.num_pending:
                began_s = time.monotonic()
                held.total.flush()
                self._channel.timeline.add("apply", began_s, what=f"a sum of shard {key}")

    def pull(self, frame: Pull) -> None:
        """Send full values."""
        self.responses.reset(frame.key)
        self._respond(self.shards[frame.key], [(frame.sender, frame.clock)], kind=Kind.ASK)

    def _close(self, action: Close) -> None:
        """Update the shard and respond. A window without weight only advances the version."""
        held = self.shards[action.key]
        contents = held.contents
        began_s = time.monotonic()
        predicted = None
        self._stats.num_windows += 1
        self._stats.num_skipped += not action.total_weight
        if action.total_weight > 0:
            self._prepare_change(held)
            mean = held.total.mean(action.total_weight)
            if action.is_change:
                held.rule.load(held.outer.updated(held.rule.values, np.asarray(mean), contents.presence, action))
            elif action.step_frac > 0:
                predicted = self._step(held, mean, step_frac=action.step_frac)
        self._device.pace(action.version, contents.num_bytes, began_s=began_s)
        held.total.release()
        held.residuals = {}
        held.version = action.version
        contents.num_bytes = 0
        contents.presence = bytearray(len(contents.presence))
        self._channel.timeline.add("apply", began_s, what=f"shard {action.key}")
        self._respond(held, action.to, predicted=predicted, is_new=True)

    def _step(self, held: HeldShard, gradient: Array, *, step_frac: float) -> Array | None:
        """Step the optimizer, and return the values to send in place of the shard's, if they are predicted."""
        names = self._specs[held.shard.part].option_names
        options = held.contents.options
        rows = [options[at : at + len(names)] for at in range(0, len(options), len(names))]
        ahead = held.lookahead.updates_ahead(step_frac) if self._config.staleness.lookahead else 0.0
        before = held.rule.values.copy() if ahead > 0 and has_momentum(names, rows) else None
        held.rule.step(gradient, present=list(map(bool, held.contents.presence)), hyper=rows, step_frac=step_frac)
        return None if before is None else Lookahead.predict(before, held.rule.values, ahead)

    def _respond(
        self,
        held: HeldShard,
        to: Iterable[tuple[int, int]],
        *,
        kind: Kind = Kind.GRADIENT,
        predicted: Array | None = None,
        is_new: bool = False,
    ) -> None:
        values = held.rule.values if predicted is None else predicted
        key = held.shard.key
        held.readers = [handle for handle in held.readers if not handle.done]
        for rank, clock in to:
            data, codec, base_version = self.responses.encode(key, rank, values, version=held.version, is_new=is_new)
            header = ResponseHeader(kind, key, clock, held.version, codec, base_version, predicted is not None)
            handle = self._channel.respond(rank, header.pack(), data)
            if data is values and predicted is None:
                held.readers.append(handle)

    def _reject(self, action: Reject) -> None:
        header, message = action.token
        message.release()
        self._respond(self.shards[action.key], action.to)
        self._stats.num_refused += 1
        self._stats.refused_weight += header.weight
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

    # --- values and optimizer state ----------------------------------------------------------------

    def load(self, key: int, values: Array, *, version: int, adopts: bool = False) -> None:
        """Replace a shard's values. If it ``adopts`` them, it steps that very array."""
        held = self.shards[key]
        self._prepare_change(held)
        held.outer.before_load(held.rule.values, values)
        (held.rule.adopt if adopts else held.rule.load)(values)
        held.version = version
        self.responses.reset(key)

    def set_optimizer_state(self, key: int, arrays: Mapping[str, Array]) -> None:
        """Replace the optimizer state of a shard, and that of its outer optimizer if the arrays have any.

        Raises:
            ProtocolError: an array does not match the shard.
        """
        self.before_change(key)
        held = self.shards[key]
        held.rule.restore(held.outer.take_state(arrays))

    def download(self, key: int, wants: str) -> dict[str, Array]:
        """Return what a `Download` requests, without a copy."""
        held = self.shards[key]
        if wants == VALUES:
            arrays = {VALUES: held.rule.values, **held.rule.state()}
            return arrays | {name: each for name, each in held.residuals.items() if name == "owed"}
        return (
            {name: each for name, each in held.residuals.items() if name == wants} if wants else {**held.rule.state()}
        )

    def export_shard(self, key: int) -> tuple[WindowContents, dict[str, Array]]:
        """Remove a shard and release its pushes. The returned arrays are valid until the store is used again."""
        held = self.shards.pop(key)
        self.responses.reset(key)
        self._retired.append((held.memory, held.readers))
        total = held.total.take_sum()
        arrays = {VALUES: held.rule.values, **held.rule.state(), **held.outer.state()}
        return held.contents, arrays if total is None else arrays | {_SUM: total}

    def import_shard(
        self, shard: Shard, rule: Rule, contents: WindowContents, arrays: dict[str, Array], version: int
    ) -> None:
        """Add a shard from the result of another server's `export_shard`, whose arrays are copied.

        Raises:
            ProtocolError: an array is missing, unknown or does not match.
        """
        values = arrays.pop(VALUES, np.empty(0))
        got = values.shape, values.dtype.name, len(contents.presence)
        need = (shard.numel,), shard.dtype, len(shard.pieces)
        if got != need:
            raise version_error(f"cannot take over shard {shard.key}: shape, dtype and pieces are {got}, need {need}")
        held = self.add(shard, rule, contents)
        if _SUM in arrays:
            held.total.put_sum(arrays.pop(_SUM))
        rule.restore(held.outer.take_state(arrays))
        rule.load(values)
        held.version = version

    def _prepare_change(self, held: HeldShard) -> None:
        """Move the shard to another buffer if pull responses still read the current one."""
        self.before_change(held.shard.key)
        if not all(handle.done for handle in held.readers):
            self._retired.append((held.memory, held.readers))
            self._allocate_values(held)
        held.readers = []

    def _allocate_values(self, held: HeldShard) -> None:
        """Move the values to a buffer that other ranks can read: a retired one without readers, or a new one."""
        num_bytes = held.shard.num_bytes
        size = -(-num_bytes // _PAGE_BYTES) * _PAGE_BYTES
        for at, (memory, readers) in enumerate(self._retired):
            if memory.size == size and all(handle.done for handle in readers):
                held.memory = self._retired.pop(at)[0]
                break
        else:
            held.memory = self._channel.allocate(size)
        held.rule.move_to(held.memory[:num_bytes].view(held.shard.dtype))
