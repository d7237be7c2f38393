"""Local steps: a group steps its own optimizer, and merges its parameters with the other groups' through the servers.

For each shard a worker keeps a *base*: the values up to which the servers know the group's steps.

    push        change = parameters - base;  base = parameters      once per period; the shards take turns
    servers     values += the groups' changes, each weighted by its fraction of the global batch
    response    parameters += values - base;  base = values         this keeps the steps since the push

A group merges a response in the first step in which all its members have it, so they stay bit-identical, and waits for
it only after ``merge.max_delay_frac`` of a period. The module holds no tensors.

What the script writes itself is an *assignment* (``assignments.py``). A response in flight skips such a tensor.
At its next turn the group pushes its values instead of a change, and waits for the groups' mean.

A worker that reads its model while the others train cannot merge. It *borrows* the values of the last responses.

Source: A. Douillard et al., Streaming DiLoCo with Overlapping Communication, 2025 (arXiv:2501.18512).
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from hpcps.compression.encoder import Encoded, plain
from hpcps.core.layout import Shard
from hpcps.kernels import checksum
from hpcps.policy.local_steps import LEAST_AUTO_PERIOD
from hpcps.protocol.messages import CURRENT, Mark
from hpcps.worker.assignments import Assignments
from hpcps.worker.client import Array, WorkerClient
from hpcps.worker.server_state import upload_values

__all__ = ["Merger", "Parameters"]

logger = logging.getLogger(__name__)

_OTHERS = "the other groups to merge"
_IDLE_WEIGHT = 1e-9
"""Of the assignment of a group that has had no samples."""
_REPLACED_FRAC = 0.5
"""Loading weights changes more of the values than this, and clamping them changes fewer."""


class Parameters(Protocol):
    """A worker's trained parameters, by shard."""

    def read(self, shard: Shard) -> Array:
        """Return a copy of a shard's values."""

    def write(self, shard: Shard, values: Array) -> None:
        """Replace them."""

    def add(self, shard: Shard, values: Array) -> None:
        """Add to them."""

    def lend(self, shards: Iterable[tuple[Shard, Array]], skipped: Collection[int]) -> Callable[[], None]:
        """Replace the values of all tensors but some, until the returned function is called."""

    def merging(self, shard: Shard) -> AbstractContextManager[None]:
        """Return the context in which a response is merged."""

    def check_merges(self, period: int) -> None:
        """Run after a step, and raise `ConfigError` if the steps undo the merges."""

    def frozen(self) -> list[int]:
        """Return the indices of the frozen tensors."""

    def note_values(self, indices: Iterable[int] | None = None) -> None:
        """Remember signatures of all tensors or of some, and a sample of all values."""

    def changed(self, indices: Iterable[int] | None = None) -> dict[int, float]:
        """Return the tensors that have changed since, each with the changed fraction of its signature."""

    def changed_frac(self) -> float:
        """Return the fraction of that sample that has changed since."""


@dataclass(slots=True)
class _Work:
    """The steps of a group behind one change, with the means of their weights and of their fractions of the batch.

    Each step counts by its size. One without weight changes nothing, so it counts only while there is no other.
    """

    num_steps: int = 0
    size: int = 0
    weight: float = 0.0
    batch_frac: float = 0.0


@dataclass(slots=True)
class _Schedule:
    """The shards of one optimizer.

    Args:
        keys: the shards' keys, in the order of their turns.
        num_steps: steps of the group.
        pending: the key and the step of each push whose response is not merged, oldest first.
        num_merged: responses so far.
        is_flushed: no step has followed the last flush.
    """

    keys: list[int]
    num_steps: int = 0
    pending: deque[tuple[int, int]] = field(default_factory=deque)
    num_merged: int = 0
    is_flushed: bool = True


class Merger:
    """One worker's part. All members of a group must make the same calls.

    Construction is collective over the workers, whose parameters must be equal, and needs a registered shard layout.

    Args:
        client: this worker's client.
        parameters: the parameters of the shard layout.
        num_optimizers: each has its own schedule.
    """

    def __init__(self, client: WorkerClient, parameters: Parameters, *, num_optimizers: int = 1) -> None:
        self._client = client
        self._parameters = parameters
        self._num_optimizers = num_optimizers
        self._bases: list[Array] = []
        self._merged: dict[int, Array] = {}
        """By key: the base before a push whose response is not merged."""
        self._end_loan: Callable[[], None] | None = None
        self._schedules: list[_Schedule] = []
        self._work: list[_Work] = []
        self._pushed_work: list[_Work] = []
        self.has_stepped = False
        """Whether the group has stepped since the last `merge`."""
        self._has_ended = False
        """`end_pushes` has followed the last `flush`."""
        self._touched: set[int] = set()
        """The tensors that responses have changed in this step."""
        self.restart()

    def restart(self) -> None:
        """Start from the present parameters, which are equal on all workers. Collective over them."""
        self._bases = [self._parameters.read(shard) for shard in self._client.route.shards]
        self._merged.clear()
        self._assignments = Assignments(self._client.route.shards, self._parameters.frozen())
        self._publish()
        self.note_values()

    def note_values(self) -> None:
        """Record that the script has not written the present parameters."""
        self._parameters.note_values()

    def note_step(self) -> None:
        """Run after an optimizer's step, which also moves a parameter that was frozen after its backward pass."""
        self._assignments.note_trained(self._parameters.changed(self._parameters.frozen()))
        self.note_values()

    def borrow(self) -> None:
        """Give this worker alone the last merged values, until `give_back`. What the script has written stays."""
        if self._end_loan is None:
            written = set(self._parameters.changed()).union(*map(self._assignments.assigned, self._keys))
            shards = ((each, self._merged.get(each.key, self._bases[each.key])) for each in self._client.route.shards)
            self._end_loan = self._parameters.lend(shards, written)

    def give_back(self) -> None:
        """Return to the group's values, if others are borrowed."""
        if self._end_loan is not None:
            self._end_loan()
            self._end_loan = None

    def find_writes(self) -> None:
        """Run before an optimizer's step: what has changed since `note_values` is an assignment."""
        self.give_back()
        fracs = self._parameters.changed()
        written = list(fracs)
        replaced = [each for each in written if fracs[each] > _REPLACED_FRAC]
        frozen = list(self._parameters.frozen())
        had_constraints = self._assignments.has_constraints
        self._assignments.record(written, frozen, replaced=replaced)
        if written:
            self._parameters.note_values(written)
        if self._assignments.has_constraints > had_constraints and self._client.rank == self._client.group.workers[0]:
            logger.warning(
                "the script writes to parameters in every step, outside an optimizer; this group therefore waits for"
                " their merges, which are plain means without compression or the outer optimizer"
            )

    def find_replaced(self) -> NDArray[np.bool_]:
        """Return for each worker whether its script has put in weights that another has not. Collective over them."""
        self.give_back()
        changed = self._parameters.changed()
        tensors = sorted({piece.tensor for shard in self._client.route.shards for piece in shard.pieces})
        fracs = [math.nan if self._assignments.is_constrained(each) else changed.get(each, 0.0) for each in tensors]
        rows = self._client.gather([self._parameters.changed_frac(), *fracs], _OTHERS)
        is_kept = rows == 0
        is_kept[:, 0] = rows[:, 0] <= _REPLACED_FRAC
        return np.asarray(((rows > _REPLACED_FRAC) & is_kept.any(axis=0)).any(axis=1))

    def begin_generation(self) -> None:
        """Start the schedules of the current group."""
        client = self._client
        shards = client.route.shards
        client.protocol.begin_changes()
        self._work = [_Work() for _ in shards]
        self._pushed_work = [_Work() for _ in shards]
        self._schedules = [
            _Schedule([shard.key for shard in shards if shard.part == part]) for part in range(self._num_optimizers)
        ]

    def count_arrived(self) -> list[float]:
        """Return for each optimizer how many responses this member could have merged by now."""
        self._client.control.process()
        counts: list[float] = []
        for schedule in self._schedules:
            missing = (at for at, (key, _) in enumerate(schedule.pending) if not self._has_response(key))
            counts.append(schedule.num_merged + next(missing, len(schedule.pending)))
        return counts

    def count_step(self, optimizer_index: int, *, weight: float, batch_frac: float, size: int = 1) -> None:
        """Like `after_step`, but leave all pushes to the `merge` that follows."""
        schedule = self._schedules[optimizer_index]
        if schedule.num_steps == max(each.num_steps for each in self._schedules):
            self._assignments.end_step()
        schedule.num_steps += 1
        schedule.is_flushed = False
        self.has_stepped = True
        for key in schedule.keys:
            work = self._work[key]
            work.num_steps += 1
            if weight > 0 or not work.size:
                part = size / (work.size + size)
                work.size += size if weight > 0 else 0
                work.weight += (weight - work.weight) * part
                work.batch_frac += (batch_frac - work.batch_frac) * part

    def after_step(
        self,
        optimizer_index: int,
        *,
        weight: float,
        batch_frac: float,
        num_arrived: int,
        num_missed: int = 0,
        size: int = 1,
    ) -> float:
        """Merge and push what is due after a step of the group, and return the seconds that this took.

        Args:
            optimizer_index: the optimizer that has stepped.
            weight: the samples, or the script's own weights, of the group's gradient, per sample of the global batch.
            batch_frac: the group's fraction of the global batch.
            num_arrived: the smallest of the members' `count_arrived`.
            num_missed: earlier steps without this call. A loss scaler skips some, and groups need the same turns.
            size: the length of the step relative to other steps.
        """
        began_s = time.monotonic()
        self.count_step(optimizer_index, weight=weight, batch_frac=batch_frac, size=size)
        schedule = self._schedules[optimizer_index]
        schedule.num_steps += num_missed
        client = self._client
        period = client.grouping.period or client.config.fixed_period or LEAST_AUTO_PERIOD
        max_delay = math.ceil(client.config.merge.max_delay_frac * period)
        if period > 1 or max_delay:  # otherwise every gradient is computed at merged values, whatever a step does
            self._parameters.check_merges(period)
        self._merge_responses(schedule, pushed_by=schedule.num_steps - max_delay, num_arrived=num_arrived)
        assigned = []
        for turn, key in enumerate(schedule.keys):
            if (schedule.num_steps - 1 - turn * period // len(schedule.keys)) % period <= num_missed:
                # After a change of the period, a turn may come before the last response is due.
                self._merge_responses(schedule, pushed_by=dict(schedule.pending).get(key, 0))
                if self._assignments.assigned(key):
                    assigned.append(key)
                self._push(key, is_exact=False)
                schedule.pending.append((key, schedule.num_steps))
        self._merge_responses(schedule, pushed_by=schedule.num_steps - (0 if assigned else max_delay), exact=assigned)
        if self._touched:
            self._parameters.note_values(self._touched)
            self._touched.clear()
        return time.monotonic() - began_s

    def flush(self) -> None:
        """Give the servers the merged model: push all changes with their residuals. Collective over the workers."""
        self.find_writes()
        self._level_schedules()
        schedules = [each for each in self._schedules if not each.is_flushed]
        for schedule in schedules:
            schedule.is_flushed = True
            self._merge_responses(schedule, pushed_by=schedule.num_steps)
        self._round_trip([key for schedule in schedules for key in schedule.keys])
        # The script may have written without a step since the last flush, and perhaps not on all workers.
        own = [bool(self._assignments.assigned(key)) for key in self._keys]
        if keys := np.flatnonzero(self._client.gather([*own, False], _OTHERS).any(axis=0)).tolist():
            self._round_trip(keys)
        self.note_values()

    def merge(self) -> None:
        """Give the servers and all workers the merged model. Collective over the workers.

        If the script has given all workers the same parameters, as by loading its best ones, they stay exactly those.
        """
        self.give_back()
        client = self._client
        shards = client.route.shards
        before = [self._parameters.read(shard) for shard in shards]
        digest = hash(tuple(checksum(each.view(np.uint8)) for each in before)) % (1 << 52)
        is_edited = self._parameters.changed_frac() > _REPLACED_FRAC
        self.flush()
        versions = [client.protocol.used(key) if client.responses.is_exact(key) else CURRENT for key in self._keys]
        every = client.gather_named(_OTHERS, digest=digest, stepped=self.has_stepped, edited=is_edited, used=versions)
        self.has_stepped = False
        are_equal = not np.ptp(every["digest"])
        # Without an edit, equal parameters may be those of one compressed response.
        if (are_equal and every["edited"].any()) or not every["stepped"].any():
            self._bases = before
            self._publish()
            needs_pull = not are_equal
        else:
            needs_pull = bool(np.ptp(every["used"], axis=0).any() or (every["used"] == CURRENT).any())
        if needs_pull:
            for key in self._keys:
                client.responses.note_overwritten(key)
            client.refresh(self._bases)
            client.wait_for_workers("the other workers to pull the merged model")
        for shard, values in zip(shards, self._bases, strict=True):
            self._parameters.write(shard, values)
        self.note_values()

    def end_pushes(self) -> None:
        """Tell the servers that no window should wait for the group until it pushes again."""
        self._has_ended = True
        self._send_end()

    # --- internals -------------------------------------------------------------------------------------

    def _send_end(self, *, num_left: int = 0) -> None:
        self._client.send_end({~key: clock + num_left for key, clock in enumerate(self._client.protocol.clocks)})

    @property
    def _keys(self) -> range:
        return range(len(self._bases))

    def _level_schedules(self) -> None:
        """Let groups with different numbers of steps take the same turns again. Collective over the workers."""
        steps = [each.num_steps for each in self._schedules]
        clocks = self._client.protocol.clocks
        every = self._client.gather_named(_OTHERS, steps=steps, clocks=clocks, has_ended=self._has_ended)
        self._has_ended = False
        if not (every["has_ended"].any() or (every != every[0]).any()):
            return
        for schedule, num_steps in zip(self._schedules, every["steps"].max(axis=0), strict=True):
            schedule.num_steps = int(num_steps)
        most = every["clocks"].max(axis=0)
        for key in self._keys:
            while clocks[key] < most[key]:
                self._pass_turn(key)
        self._send_end(num_left=1)  # the windows must wait for this group's flush
        self._client.wait_for_workers(_OTHERS)

    def _pass_turn(self, key: int) -> None:
        """Push nothing, and merge the response."""
        client = self._client
        shard = client.route.shards[key]
        schedule = self._schedules[shard.part]
        self._merge_responses(schedule, pushed_by=schedule.num_steps)
        client.protocol.advance(key)
        if client.owns(key):
            nothing = client.compression.encode(shard, self._bases[key], counts=False)
            client.push_shard(shard, nothing, presence=bytes(len(shard.pieces)))
        schedule.pending.append((key, schedule.num_steps))
        self._merge_responses(schedule, pushed_by=schedule.num_steps)

    def _publish(self) -> None:
        """Give the servers the first worker's bases. Collective over the workers."""
        client = self._client
        if client.rank == client.roles.workers[0]:
            upload_values(client, enumerate(self._bases))
        client.wait_for_workers("the servers to take the parameters")
        for key in self._keys:
            client.protocol.on_taken(key, version=CURRENT)

    def _push(self, key: int, *, is_exact: bool) -> None:
        client = self._client
        shard = client.route.shards[key]
        self._merged[key] = self._bases[key]
        self._bases[key] = self._parameters.read(shard)
        # A flush that directly follows a shard's turn still has the residual, and what the script has written.
        work = self._work[key] if self._work[key].num_steps else self._pushed_work[key]
        self._pushed_work[key] = work
        self._work[key] = _Work()
        client.protocol.advance(key)
        client.responses.note_overwritten(key)
        marks = self._assignments.take(key)
        if not client.owns(key):
            return
        with np.errstate(all="ignore"):
            change = self._bases[key] - self._merged[key]
        for index, piece in enumerate(shard.pieces):
            part = change[piece.offset : piece.offset + piece.numel]
            if marks[index] is Mark.TRAINED and (part[:1].any() or part.any()):  # the first mostly saves the pass
                marks[index] |= Mark.MOVED
        weight = work.weight
        if assigns := any(Mark.VALUES in mark for mark in marks):
            encoded = self._with_values(shard, change, marks)
            weight = weight or _IDLE_WEIGHT
        elif is_exact:
            encoded = client.compression.encode_exactly(shard, change) if work.weight else plain(change)
        else:
            encoded = client.compression.encode(shard, change, counts=work.weight > 0)
        batch_frac = min(1.0, work.batch_frac)
        client.push_shard(shard, encoded, weight=weight, share_frac=batch_frac, presence=bytes(marks), assigns=assigns)

    def _with_values(self, shard: Shard, change: Array, marks: Sequence[Mark]) -> Encoded:
        """The assigned pieces lose their residuals."""
        mixed = self._client.compression.encode_exactly(shard, change).payload.view(change.dtype)
        for piece, mark in zip(shard.pieces, marks, strict=True):
            if Mark.VALUES in mark:
                at = slice(piece.offset, piece.offset + piece.numel)
                mixed[at] = self._bases[shard.key][at]
        return plain(mixed)

    def _round_trip(self, keys: Sequence[int]) -> None:
        for key in keys:
            self._push(key, is_exact=True)
        self._send_end()
        for key in keys:
            self._take_response(key)
            self._parameters.write(self._client.route.shards[key], self._bases[key])

    def _has_response(self, key: int) -> bool:
        return self._client.protocol.has_responses((key,))

    def _merge_responses(
        self, schedule: _Schedule, *, pushed_by: int, num_arrived: int = 0, exact: Sequence[int] = ()
    ) -> None:
        """Merge the responses that all members have, and wait for those to the pushes up to step ``pushed_by``.

        The shards in ``exact`` have not changed since their push, and take the response without rounding.
        """
        while schedule.pending and (schedule.num_merged < num_arrived or schedule.pending[0][1] <= pushed_by):
            key, _ = schedule.pending.popleft()
            schedule.num_merged += 1
            began_s = time.monotonic()
            self._client.control.wait(
                f"the response to the change of shard {key}", until=partial(self._has_response, key)
            )
            self._client.merge_wait_s += (time.monotonic() - began_s) * (not (schedule.is_flushed or exact))
            correction = -self._bases[key]
            self._take_response(key)
            with np.errstate(all="ignore"):
                correction += self._bases[key]
            shard = self._client.route.shards[key]
            for piece in shard.pieces:
                if piece.tensor in self._assignments.assigned(key):
                    correction[piece.offset : piece.offset + piece.numel] = 0
            with self._parameters.merging(shard):
                if key in exact:
                    self._parameters.write(shard, self._bases[key])
                else:
                    self._parameters.add(shard, correction)

    def _take_response(self, key: int) -> None:
        client = self._client
        clock = client.protocol.clocks[key]
        self._merged.pop(key, None)
        self._touched.update(piece.tensor for piece in client.route.shards[key].pieces)
        # Not the newest one: the shard's owner may be ahead of this member, and have pushed again.
        take = partial(client.responses.take, key, self._bases[key], clock=clock)
        client.control.wait(f"the response to the change of shard {key}", until=take)
