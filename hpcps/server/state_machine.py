"""The server's state machine: decides which pushes count, with what weight, and when a shard is updated.

It holds no arrays and reads no clock: headers and times go in, actions come out. A shard's window holds at most one
push per group. If a group pushes again before the window closes, it either closes the window (the quorum is reached and
the others are late) or waits, throttled by its limit on pushes in flight. Every push gets one response: when its window
closes, or when it is rejected. A shard may migrate at any time (`hand_over`, `take_over`), together with its window,
its duplicate detection and its pending responses.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence

import msgspec

from hpcps.core.layout import Shard
from hpcps.policy.staleness import StalenessPolicy, usual_staleness
from hpcps.policy.window import WindowFacts, WindowPolicy
from hpcps.protocol.messages import CURRENT, PushHeader
from hpcps.server.actions import Accumulate, Action, Close, Reject, Token
from hpcps.server.arrivals import GroupCounts, StepTimes
from hpcps.server.shard_state import KeyState, ShardState, Window

__all__ = ["ServerProtocol"]

_HISTORY = 64
"""Recent pushes that define the usual staleness, and the arrival offsets that set the window deadline."""
_ASSIGN_WAIT_S = 30.0
_ASSIGN_WAIT_PERIODS = 16
"""An assignment waits for the other groups this long, and so many periods in addition."""


class ServerProtocol:
    """The protocol state of one server's shards.

    Args:
        shards: the shards that this server holds.
        window: decides when windows close.
        staleness: decides the weight of stale pushes.
        num_workers: number of workers, an upper bound on the number of groups.
        adaptive: indices of the optimizers that are invariant to gradient scale; decay scales their learning rate.

    Attributes:
        num_queued: received frames not yet passed to `on_push`; set by the runtime. While it is positive no window
            closes early, and ``next_deadline_s`` is due immediately.
        counts: outcomes of the pushes, by generation and group.
    """

    def __init__(
        self,
        shards: Sequence[Shard],
        *,
        window: WindowPolicy,
        staleness: StalenessPolicy,
        num_workers: int,
        adaptive: Container[int],
    ) -> None:
        self._keys = {shard.key: ShardState(shard.key, shard.part) for shard in shards}
        self._window_policy = window
        self._staleness_policy = staleness
        self._num_workers = num_workers
        self._adaptive = adaptive
        self._ends: dict[tuple[int, int, int], int] = {}
        """Last clock before the end of data, by generation, group and optimizer index; ``~key`` stands for one shard.

        Every server is told of every end, so these do not migrate.
        """
        self.num_queued = 0
        self.counts: dict[tuple[int, int], GroupCounts] = {}

    def version(self, key: int) -> int:
        """Return the version of a shard, -1 before its initial values."""
        return self._keys[key].version

    @property
    def next_deadline_s(self) -> float | None:
        """When `on_timer` must be called next, or None."""
        deadlines = [state.window.deadline_s for state in self._keys.values() if state.window.deadline_s is not None]
        deadlines += [state.assign_by_s for state in self._keys.values() if state.assign_by_s is not None]
        return min(deadlines, default=None)

    def on_push(self, header: PushHeader, token: Token, *, now_s: float) -> list[Action]:
        """Handle a received push of a shard that is here."""
        key = header.key
        state = self._keys[key]
        if state.version < 0:
            return [Reject(key, token, "no initial values yet")]
        if header.num_groups > self._num_workers:
            return [Reject(key, token, f"{header.num_groups} groups of {self._num_workers} workers")]
        actions = self._begin(header, now_s=now_s) if header.generation > state.generation else []
        if header.generation < state.generation or header.num_groups != state.num_groups:
            return [*actions, Reject(key, token, f"old grouping: generation {header.generation}")]
        received = state.received[header.group]
        if (
            header.clock <= received + (header.group in state.assignments)
            or (header.group, header.clock) in state.early
        ):
            return [*actions, Reject(key, token, f"duplicate: clock {header.clock}")]
        if header.clock > received + 1:
            state.early[header.group, header.clock] = (header, token)
            return actions
        following: tuple[PushHeader, Token] | None = (header, token)
        while following is not None:
            actions += self._take(state, *following, now_s=now_s)
            following = state.early.pop((header.group, state.received[header.group] + 1), None)
        return actions

    def _take(self, state: ShardState, header: PushHeader, token: Token, *, now_s: float) -> list[Action]:
        """Admit a group's next push to the window, or hold it for the next window."""
        if header.is_change and not header.share_frac and not header.weight and state.is_behind(header):
            state.received[header.group] = header.clock  # it passes a turn that it has missed
            self._update_finished(state, [header.group])
            empty = Reject(header.key, token, "an empty change", to=((header.sender, header.clock),))
            return [empty, *self._close_due(state, now_s=now_s)]
        if not header.assigns:
            return self._receive(state, header, token, now_s=now_s) + self._close_due(state, now_s=now_s)
        state.assignments[header.group] = header, token
        _, slowest_s = state.paces.recent(range(state.num_groups))
        state.assign_by_s = now_s + _ASSIGN_WAIT_S + _ASSIGN_WAIT_PERIODS * slowest_s
        return self._close_due(state, now_s=now_s)

    def _assign_due(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Apply the waiting assignments in one window, once every group has come as far or has stalled."""
        if state.assign_by_s is None or (state.lagging() and now_s < state.assign_by_s):
            return []
        state.finished.update(state.lagging())  # until they push again
        state.assign_by_s = None
        actions: list[Action] = []
        for group in sorted(state.assignments):
            actions += self._receive(state, *state.assignments.pop(group), now_s=now_s)
        return actions + self._close_all(state, now_s=now_s)

    def _receive(self, state: ShardState, header: PushHeader, token: Token, *, now_s: float) -> list[Action]:
        state.received[header.group] = header.clock
        self._update_finished(state, [header.group])
        state.paces.note_push(header.group, now_s=now_s)
        if header.group in state.window.groups:  # which every group with held pushes is
            state.held.append((header, token))
            return []
        return self._admit(state, header, token, now_s=now_s)

    def on_timer(self, *, now_s: float) -> list[Action]:
        """Close the windows that are due."""
        return [action for state in self._keys.values() for action in self._close_due(state, now_s=now_s)]

    def on_end(self, group: int, clocks: Mapping[int, int], *, generation: int, now_s: float) -> list[Action]:
        """Stop waiting for a group's pushes after some clocks, until it pushes again.

        ``clocks`` is by optimizer index, or by ``~key`` for single shards. Of two reports the higher clock wins,
        regardless of their order of arrival.
        """
        for part, clock in clocks.items():
            self._ends[generation, group, part] = max(self._ends.get((generation, group, part), 0), clock)
        for state in self._keys.values():
            if state.generation == generation and (state.part in clocks or ~state.key in clocks):
                self._update_finished(state, [group])
        return self.on_timer(now_s=now_s)

    def renew(self, key: int, *, is_held: bool = False) -> int:
        """Return the version for values that were replaced while no worker pushes; see `Upload` for ``is_held``."""
        state = self._keys[key]
        state.version = 0 if is_held and state.version <= 0 else max(state.version, 0) + 1
        return state.version

    def hand_over(self, key: int, *, now_s: float) -> tuple[KeyState, list[Token]]:
        """Remove a shard for migration.

        Returns:
            The state for the new server, with times relative to now, because the servers' clocks differ. And the
            shard's waiting pushes, which must be forwarded to it and do not count as received.
        """
        state = self._keys.pop(key)
        state.shift(-now_s)
        for header, _ in state.held:
            state.received[header.group] -= 1
        waiting = [*state.held, *state.assignments.values(), *(state.early[name] for name in sorted(state.early))]
        return KeyState(*(getattr(state, name) for name in KeyState.__struct_fields__)), [token for _, token in waiting]

    def take_over(self, given: KeyState, *, now_s: float) -> list[Action]:
        """Add a shard that migrated from another server."""
        state = self._keys[given.key] = ShardState(*msgspec.structs.astuple(given))
        state.shift(now_s)
        self._update_finished(state, state.received)
        return self._close_due(state, now_s=now_s)

    def _begin(self, header: PushHeader, *, now_s: float) -> list[Action]:
        """Start the generation of a push, and close the windows that the old one left open.

        Workers regroup together between two steps, so the first push of every group in a generation has the same clock.
        This push may have overtaken that one.
        """
        actions: list[Action] = []
        for state in self._keys.values():
            if state.generation < header.generation:
                actions += self._close_all(state, now_s=now_s)
                state.generation = header.generation
                state.num_groups = header.num_groups
                state.received = dict.fromkeys(range(header.num_groups), header.since_clock - 1)
                state.finished = set()
                state.missed = frozenset()
                state.paces = StepTimes()
                self._update_finished(state, state.received)
        self._ends = {name: clock for name, clock in self._ends.items() if name[0] >= header.generation}
        return actions

    def _close_all(self, state: ShardState, *, now_s: float) -> list[Action]:
        actions: list[Action] = []
        while state.window.groups:
            actions += self._close(state, now_s=now_s)
        return actions

    def _update_finished(self, state: ShardState, groups: Iterable[int]) -> None:
        for group in groups:
            last = max(self._ends.get((state.generation, group, part), -1) for part in (state.part, ~state.key))
            if last == state.received.get(group):
                state.finished.add(group)
            else:
                state.finished.discard(group)

    def _admit(
        self, state: ShardState, header: PushHeader, token: Token, *, now_s: float, waited: bool = False
    ) -> list[Action]:
        """Admit a push unless it is too stale. A push that ``waited`` here records no arrival offset."""
        counts = self.counts.setdefault((header.generation, header.group), GroupCounts())
        is_current = header.assigns or (header.is_change and header.base_version == CURRENT)
        staleness = 0 if is_current else state.version - header.base_version
        alone = state.num_groups == 1  # no other group to compare with
        usual = staleness if alone else usual_staleness(state.staleness, state.num_groups)
        # A change that only misses its round's window is too rare to be usual, and too large to lose.
        if header.is_change:
            usual = max(usual, state.num_groups - 1)
        decision = self._staleness_policy.decide(staleness, usual=usual)
        if not decision.accept:
            return [Reject(header.key, token, decision.reason, counts.drop(), ((header.sender, header.clock),))]
        window = state.window
        if not window.groups:
            window.opened_s = now_s
            state.is_change = header.is_change
        late = bool(state.missed) and header.group not in state.missed
        if (late or window.groups) and not waited:
            state.offsets_s.append(max(0.0, now_s - (state.missed_s if late else window.opened_s)))
        counts.admit(decision.factor, late=late)
        state.staleness.append(staleness)
        del state.staleness[:-_HISTORY], state.offsets_s[:-_HISTORY]
        factor = decision.factor + state.credit(header.share_frac, lost_frac=1.0 - decision.factor)
        window.groups[header.group] = (header.sender, header.clock)
        window.clocks.add(header.clock)
        weight = window.weight_of(header)
        window.weight += weight
        window.decayed += weight * factor
        window.share_frac += header.share_frac
        window.idle_frac += 0.0 if weight else header.share_frac
        return [Accumulate(header.key, token, weight * factor, staleness, late)]

    def _close_due(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Close the window and admit held pushes, repeatedly while a window is due."""
        actions = self._assign_due(state, now_s=now_s)
        while state.window.groups:
            decision = self._window_policy.decide(self._facts(state, now_s=now_s))
            state.window.deadline_s = decision.deadline_s
            if not decision.close:
                break
            actions += self._close(state, now_s=now_s)
        if state.is_change and not state.window.groups and len(state.finished) == state.num_groups:
            while state.finished:  # all have flushed their changes and continue together, so wait for all again
                self._ends.pop((state.generation, state.finished.pop(), ~state.key), None)
        return actions

    def _close(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Close the window, and start the next one with the held pushes."""
        window = state.window
        fraction = window.step_frac
        total = window.weight
        scale = fraction
        if state.part in self._adaptive and window.weight > 0 and not state.is_change:
            total = window.decayed
            scale = fraction * window.decayed / window.weight
        state.version += 1
        state.missed = frozenset(window.groups)
        state.missed_s = window.opened_s
        state.window = Window()
        to = tuple(window.groups.values())
        actions: list[Action] = [Close(state.key, state.version, total, scale, to, state.is_change)]
        waiting = state.held
        state.held = []
        for header, token in waiting:  # in arrival order, one per group
            if header.group in state.window.groups:
                state.held.append((header, token))
            else:
                actions += self._admit(state, header, token, now_s=now_s, waited=True)
        return actions

    def _facts(self, state: ShardState, *, now_s: float) -> WindowFacts:
        """The live groups are those that are in the window or still expected to push."""
        gone = state.finished.union(state.assignments).difference(state.window.groups)
        step_s, slowest_s = state.paces.recent(group for group in range(state.num_groups) if group not in gone)
        newest = max((clock for _, clock in state.window.groups.values()), default=0)
        absent = state.received.keys() - state.window.groups.keys() - gone if state.is_change else ()
        return WindowFacts(
            num_arrived=len(state.window.groups),
            num_live=state.num_groups - len(gone),
            opened_s=state.window.opened_s,
            now_s=now_s,
            offsets_s=tuple(state.offsets_s),
            step_s=step_s,
            slowest_s=slowest_s,
            num_queued=self.num_queued,
            lapped=bool(state.held),
            is_change=state.is_change,
            num_ahead=sum(state.received[group] >= newest for group in absent),
        )
