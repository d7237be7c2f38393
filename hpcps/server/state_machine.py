"""The server's state machine: decides which pushes count, with what weight, and when a shard is updated.

It holds no arrays and reads no clock: headers and times go in, actions come out. A shard's window holds at most one
push per group. If a group pushes again before the window closes, it either closes the window (the quorum is reached and
the others are late) or waits, throttled by its limit on pushes in flight. Every push gets one response: when its window
closes, or when it is rejected. A shard may migrate at any time (`hand_over`, `take_over`), together with its window,
its duplicate detection and its pending responses.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container, Iterable, Sequence

from hpcps.core.layout import Shard
from hpcps.errors import version_error
from hpcps.policy.staleness import StalenessPolicy, usual_staleness
from hpcps.policy.window import WindowFacts, WindowPolicy
from hpcps.protocol.messages import CURRENT, Kind, PushHeader
from hpcps.server.actions import Accumulate, Action, Close, Load, Reject, Response, Token
from hpcps.server.arrivals import GroupCounts, StepTimes
from hpcps.server.key_state import KeyState
from hpcps.server.shard_state import ShardState, Window, restore_shard_state

__all__ = ["ServerProtocol"]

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
        self._keys = {shard.key: ShardState(shard) for shard in shards}
        self._window_policy = window
        self._staleness_policy = staleness
        self._num_workers = num_workers
        self._adaptive = adaptive
        self.generation = 0
        self._since_clock = 1
        self._num_groups = 0
        self._ended: dict[tuple[int, int], int] = {}
        """Last clock before the end of data, by optimizer index and group; ``~key`` stands for a single shard."""
        self._ended_ahead: dict[tuple[int, int, int], int] = {}
        """The same for future generations, by generation, optimizer index and group."""
        self.num_queued = 0
        self.counts: dict[tuple[int, int], GroupCounts] = {}

    def version(self, key: int) -> int:
        """Return the version of a shard, -1 before its initial values."""
        return self._keys[key].version

    def holds(self, key: int) -> bool:
        """Return whether the shard is on this server."""
        return key in self._keys

    @property
    def next_deadline_s(self) -> float | None:
        """When `on_timer` must be called next, or None."""
        deadlines = [state.window.deadline_s for state in self._keys.values() if state.window.deadline_s is not None]
        deadlines += [state.assign_by_s for state in self._keys.values() if state.assign_by_s is not None]
        return min(deadlines, default=None)

    def on_push(self, header: PushHeader, token: Token, *, now_s: float) -> list[Action]:
        """Handle a received frame."""
        key = header.key
        state = self._keys.get(key)
        if state is None:
            return [Reject(key, token, f"wrong route: shard {key} is not here")]
        if header.route_epoch > state.shard.epoch or header.numel != state.shard.numel:
            got = f"{header.route_epoch}, {header.numel}"
            have = f"{state.shard.epoch} and {state.shard.numel}"
            return [Reject(key, token, f"wrong route: epoch {got} elements, have epoch {have} elements")]
        if header.kind is Kind.INIT:
            return self._load(state, header, token)
        if state.version < 0:
            return [Reject(key, token, "no initial values yet")]
        if header.kind is Kind.ASK:
            return [Response(key, state.version, ((header.sender, header.clock),), Kind.ASK)]
        if not 0 < header.num_groups <= self._num_workers:
            return [Reject(key, token, f"{header.num_groups} groups of {self._num_workers} workers")]
        actions: list[Action] = []
        if header.generation > self.generation:
            # This push may have overtaken the generation's first push.
            actions += self._begin(header.generation, header.num_groups, since_clock=header.since_clock, now_s=now_s)
        self._num_groups = self._num_groups or header.num_groups
        if header.generation < self.generation or header.num_groups != self._num_groups:
            return [*actions, Reject(key, token, f"old grouping: generation {header.generation}")]
        if header.clock <= state.received.get(header.group, 0) + (header.group in state.assignments):
            return [*actions, Reject(key, token, f"duplicate: clock {header.clock}")]
        if header.clock > state.received.get(header.group, 0) + 1:
            if (header.group, header.clock) in state.early:
                return [*actions, Reject(key, token, f"duplicate: clock {header.clock}")]
            state.early[header.group, header.clock] = (header, token)
            return actions
        following: tuple[PushHeader, Token] | None = (header, token)
        while following is not None:
            actions += self._take(state, *following, now_s=now_s)
            following = state.early.pop((header.group, state.received.get(header.group, 0) + 1), None)
        return actions

    def _take(self, state: ShardState, header: PushHeader, token: Token, *, now_s: float) -> list[Action]:
        """Admit a group's next push to the window, or hold it for the next window."""
        if header.is_change and not header.share_frac and not header.weight and state.is_behind(header):
            state.received[header.group] = header.clock  # it passes a turn that it has missed
            self._update_finished(state, [header.group])
            response = Response(header.key, state.version, ((header.sender, header.clock),))
            return [Reject(header.key, token, "an empty change"), response, *self._close_due(state, now_s=now_s)]
        if not header.assigns:
            return self._receive(state, header, token, now_s=now_s) + self._close_due(state, now_s=now_s)
        state.assignments[header.group] = header, token
        _, slowest_s = state.paces.recent(range(self._num_groups))
        state.assign_by_s = now_s + _ASSIGN_WAIT_S + _ASSIGN_WAIT_PERIODS * slowest_s
        return self._close_due(state, now_s=now_s)

    def _assign_due(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Apply the waiting assignments in one window, once every group has come as far or has stalled."""
        if state.assign_by_s is None or (state.lagging(self._num_groups) and now_s < state.assign_by_s):
            return []
        state.finished.update(state.lagging(self._num_groups))  # until they push again
        state.assign_by_s = None
        actions: list[Action] = []
        for group in sorted(state.assignments):
            actions += self._receive(state, *state.assignments.pop(group), now_s=now_s)
        while state.window.groups:
            actions += self._close(state, now_s=now_s)
        return actions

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

    def on_end_of_data(self, group: int, clock: int, *, generation: int, now_s: float, part: int = 0) -> list[Action]:
        """Stop waiting for a group's pushes of optimizer ``part`` after ``clock``, until it pushes again."""
        self._note_end(generation, part, group, clock)
        return self.on_timer(now_s=now_s) if generation == self.generation else []

    def on_end_of_changes(self, group: int, clocks: Sequence[int], *, generation: int, now_s: float) -> list[Action]:
        """Like `on_end_of_data`, with a clock for each shard."""
        for key, clock in enumerate(clocks):
            self._note_end(generation, ~key, group, clock)
        return self.on_timer(now_s=now_s) if generation == self.generation else []

    def renew(self, key: int) -> int:
        """Return a new version, above the initial one, for values that were replaced while no worker pushes."""
        self._keys[key].version = max(self._keys[key].version, 0) + 1
        return self._keys[key].version

    def hand_over(self, key: int, *, now_s: float) -> tuple[KeyState, list[Token]]:
        """Remove a shard for migration.

        Returns:
            The state for the new server, and the shard's waiting frames, which must be forwarded to it.
        """
        state = self._keys.pop(key)
        window = state.window
        num_held = Counter(header.group for header, _ in state.held)
        missed_since_s, missed = state.missed
        ends = {(self.generation, *name): clock for name, clock in self._ended.items()} | self._ended_ahead
        own = state.shard.part, ~key
        ended = [(number, group, clock) for (number, part, group), clock in ends.items() if part in own]
        given = KeyState(
            version=state.version,
            generation=self.generation,
            num_groups=self._num_groups,
            since_clock=self._since_clock,
            received=[(group, clock - num_held[group]) for group, clock in sorted(state.received.items())],
            window=[(group, *push) for group, push in sorted(window.groups.items())],
            weight=window.weight,
            decayed=window.decayed,
            share_frac=window.share_frac,
            idle_frac=window.idle_frac,
            window_age_s=max(0.0, now_s - window.opened_s) if window.groups else 0.0,
            missed=sorted(missed),
            missed_age_s=max(0.0, now_s - missed_since_s) if missed else 0.0,
            offsets_s=list(state.offsets_s),
            staleness=list(state.staleness),
            deficit_frac=state.deficit_frac,
            ended=sorted(ended),
            is_change=state.is_change,
        )
        waiting = [*state.held, *state.assignments.values()]
        return given, [token for _, token in waiting] + [state.early[name][1] for name in sorted(state.early)]

    def take_over(self, shard: Shard, given: KeyState, *, now_s: float) -> list[Action]:
        """Add a shard that migrated from another server.

        The two servers may be in different generations. Workers flush before they regroup, so if this server is ahead,
        all pushes of the old grouping are settled, and the new groups start at their generation's first clock.

        Raises:
            ProtocolError: the shard is already here, or the servers disagree on the number of groups in a generation.
        """
        ahead = given.generation > self.generation
        same = given.generation == self.generation and 0 not in (given.num_groups, self._num_groups)
        if shard.key in self._keys or (same and given.num_groups != self._num_groups):
            raise version_error(
                f"cannot take over shard {shard.key}: {given.num_groups} groups of generation {given.generation}, have"
                f" {sorted(self._keys)} and {self._num_groups} groups of generation {self.generation}",
                key=shard.key,
                op="move",
            )
        actions: list[Action] = []
        if ahead:
            actions += self._begin(given.generation, given.num_groups, since_clock=given.since_clock, now_s=now_s)
        elif given.generation == self.generation:
            self._num_groups = self._num_groups or given.num_groups
        state = self._keys[shard.key] = restore_shard_state(shard, given, now_s=now_s)
        for generation, group, clock in given.ended:
            self._note_end(generation, ~shard.key if given.is_change else shard.part, group, clock)
        if given.generation < self.generation:
            actions += self._restart(state, now_s=now_s)
        self._update_finished(state, [group for _, group in self._ended])
        return [*actions, *self.on_timer(now_s=now_s)]

    def _load(self, state: ShardState, header: PushHeader, token: Token) -> list[Action]:
        """Load a worker's values: the initial ones, or weights that the script modified between two steps."""
        if header.clock < max(state.received.values(), default=0) or state.window.groups:
            return [Reject(header.key, token, f"values of clock {header.clock} are older than the last push")]
        is_initial = not header.clock and state.version <= 0  # before the first push, unless the job has resumed
        state.version = 0 if is_initial else state.version + 1
        return [
            Load(header.key, token, state.version),
            Response(header.key, state.version, ((header.sender, header.clock),), Kind.INIT),
        ]

    def _begin(self, generation: int, num_groups: int, *, since_clock: int, now_s: float) -> list[Action]:
        """Start a new generation, and close the windows that the old one left open.

        Workers regroup together between two steps, so the first push of every group in a generation has the same clock.
        """
        self.generation = generation
        self._num_groups = num_groups
        self._since_clock = since_clock
        known = self._ended_ahead
        self._ended = {}
        self._ended_ahead = {}
        for name, clock in known.items():
            self._note_end(*name, clock)
        return [action for state in self._keys.values() for action in self._restart(state, now_s=now_s)]

    def _restart(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Close a shard's windows from an older generation, and reset it to the current groups."""
        actions: list[Action] = []
        while state.window.groups:
            actions += self._close(state, now_s=now_s)
        state.received = dict.fromkeys(range(self._num_groups), self._since_clock - 1)
        self._update_finished(state, [*state.finished, *range(self._num_groups)])
        state.missed = (0.0, frozenset())
        state.paces = StepTimes()
        return actions

    def _note_end(self, generation: int, part: int, group: int, clock: int) -> None:
        """Record a group's end of data. Of two reports the higher clock wins, regardless of arrival order."""
        if generation > self.generation:
            known = self._ended_ahead.get((generation, part, group), 0)
            self._ended_ahead[generation, part, group] = max(known, clock)
        elif generation == self.generation:
            self._ended[part, group] = max(self._ended.get((part, group), 0), clock)
            for key in self._keys if part >= 0 else self._keys.keys() & {~part}:
                self._update_finished(self._keys[key], [group])

    def _update_finished(self, state: ShardState, groups: Iterable[int]) -> None:
        for group in groups:
            last = max(self._ended.get((part, group), -1) for part in (state.shard.part, ~state.shard.key))
            if last == state.received.get(group, 0):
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
        alone = self._num_groups == 1  # no other group to compare with
        usual = staleness if alone else usual_staleness(state.staleness, self._num_groups)
        # A change that only misses its round's window is too rare to be usual, and too large to lose.
        if header.is_change:
            usual = max(usual, self._num_groups - 1)
        decision = self._staleness_policy.decide(staleness, usual=usual)
        if not decision.accept:
            refusal = Reject(header.key, token, decision.reason, counts.drop())
            return [refusal, Response(header.key, state.version, ((header.sender, header.clock),))]
        window = state.window
        late_since_s, had = state.missed
        if not window.groups:
            window.opened_s = now_s
            state.is_change = header.is_change
        late = bool(had) and header.group not in had
        if (late or window.groups) and not waited:
            state.offsets_s.append(now_s - (late_since_s if late else window.opened_s))
        counts.admit(decision.factor, late=late)
        state.staleness.append(staleness)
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
        if state.is_change and not state.window.groups and len(state.finished) == self._num_groups:
            self._expect_all(state)
        return actions

    def _expect_all(self, state: ShardState) -> None:
        """Wait for every group again: all have flushed their changes, and continue together."""
        for group in state.finished:
            self._ended.pop((~state.shard.key, group), None)
        state.finished.clear()

    def _drain(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Admit held pushes to the new window in arrival order, one per group."""
        actions: list[Action] = []
        waiting = state.held
        state.held = deque()
        for header, token in waiting:
            if header.group in state.window.groups:
                state.held.append((header, token))
            else:
                actions += self._admit(state, header, token, now_s=now_s, waited=True)
        return actions

    def _close(self, state: ShardState, *, now_s: float) -> list[Action]:
        """Close the window, and start the next one with the held pushes."""
        window = state.window
        fraction = window.step_frac
        total = window.weight
        scale = fraction
        if state.shard.part in self._adaptive and window.weight > 0 and not state.is_change:
            total = window.decayed
            scale = fraction * window.decayed / window.weight
        state.version += 1
        state.missed = (window.opened_s, frozenset(window.groups))
        state.window = Window()
        key = state.shard.key
        closed = Close(key, state.version, total, scale, len(window.groups), state.is_change)
        return [closed, Response(key, state.version, tuple(window.groups.values())), *self._drain(state, now_s=now_s)]

    def _facts(self, state: ShardState, *, now_s: float) -> WindowFacts:
        """The live groups are those that are in the window or still expected to push."""
        gone = state.finished.union(state.assignments).difference(state.window.groups)
        step_s, slowest_s = state.paces.recent(group for group in range(self._num_groups) if group not in gone)
        newest = max((clock for _, clock in state.window.groups.values()), default=0)
        absent = state.received.keys() - state.window.groups.keys() - gone if state.is_change else ()
        return WindowFacts(
            num_arrived=len(state.window.groups),
            num_live=self._num_groups - sum(group < self._num_groups for group in gone),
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
