"""Tracks a worker's speed relative to its fit and detects change points.

Each step yields the logarithm of measured over predicted time. The level is the running mean of that value since the
last change, and a two-sided CUSUM (Page 1954) against the level detects a shift. The state is an immutable value of a
few numbers per worker, which the caller passes back in. Every step of every worker passes through here, so the code
compares instead of calling min and max, which takes several times as long.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.core.config import CapacityConfig

__all__ = ["ChangeDecision", "DetectChange", "LevelState"]

ALLOWANCE = 1.25
"""CUSUM parameter k, in standard deviations of a step: half the shift that is detected fastest. At 10 % noise that
shift is 1.3 times the step time (ln 1.3 / 0.1 = 2.6); the running level absorbs smaller shifts.
"""

THRESHOLD = 8.0
"""CUSUM parameter h. By Siegmund's approximation (Sequential Analysis, 1985, eq. 2.57) with b = h + 1.166, each side
has a false alarm every (exp(2 k b) - 2 k b - 1) / (2 k^2) = 3e9 steps, or 1e6 if the noise is underestimated by a
fifth.
"""

CLIP = 3.25
"""Largest contribution of one step, in standard deviations: four steps are needed to reach the threshold, 4 (3.25 -
1.25) = 8. If 1 % of steps stall, four stalls in a row occur every 1e8 steps.
"""

AGREE = 2.0
"""Three consecutive steps beyond CLIP already count as a change if they lie within this many standard deviations, which
is typical of a 2x slowdown and rare for stalls. In 2,000 simulated runs of 10,000 steps at 10 % noise there was no
false alarm without stalls. With 1 % of steps 3 to 10 times as long there was one every 4e6 steps, four in five by this
rule.
"""

MIN_DURATION_S = 0.1
"""Minimum duration of a speed change. The OS can preempt a process for tens of milliseconds, which affects one 100 ms
step but ten consecutive 2 ms steps; those are not independent evidence.
"""

NOISE_FLOOR = 0.02
"""Lower bound on the standard deviation of a step; the dead band ignores shifts of twice this size."""

LEVEL_STEPS = 32
"""Averaging window of the level: at 10 % noise its error is 1.8 %, within the 5 % dead band."""

NOISE_STEPS = 100
"""Averaging window of the noise: its error is then 6 %, and 17 % right after the warm-up."""

STALL = 3.5
"""In the noise estimate, a difference of consecutive steps is clipped to this multiple of the mean difference."""

LONGEST_RUN = 64
"""Maximum number of steps of a run that are kept for its median."""

SIGMA_OF_DIFFERENCE = math.sqrt(math.pi) / 2
"""Standard deviation over the mean absolute difference of two normal variables."""


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class LevelState:
    """State of the change detector for one worker. Never modified, but not frozen: that would double a step's cost.

    Args:
        level: logarithm of measured over predicted time; 0 right after a fit.
        num_steps: steps averaged into the level since the last change, at most 32.
        noise_frac: standard deviation of a step, from differences of consecutive steps, without the floor.
        num_differences: number of those differences.
        last: log ratio of the latest step.
        up: CUSUM of steps slower than the level.
        down: CUSUM of steps faster than the level.
        slower: log ratios of the steps since ``up`` became positive, latest last.
        faster: the same for ``down``.
        waiting: sum of clipped residuals, added to the level once both CUSUMs are zero again.
        num_waiting: number of steps in that sum.
    """

    level: float = 0.0
    num_steps: int = 0
    noise_frac: float = 0.0
    num_differences: int = 0
    last: float = 0.0
    up: float = 0.0
    down: float = 0.0
    slower: tuple[float, ...] = ()
    faster: tuple[float, ...] = ()
    waiting: float = 0.0
    num_waiting: int = 0

    @property
    def sigma(self) -> float:
        """Standard deviation used by the test: the estimate plus one standard error, at least the floor."""
        known = math.sqrt(NOISE_STEPS if self.num_differences > NOISE_STEPS else self.num_differences or 1)
        sigma = self.noise_frac * (1 + 1 / known)
        return sigma if sigma > NOISE_FLOOR else NOISE_FLOOR

    @property
    def error_frac(self) -> float:
        """Standard error of the level."""
        return self.sigma / math.sqrt(max(self.num_steps, 1))

    @property
    def may_be_changing(self) -> bool:
        """True while there is any evidence of a change; a refit now would mix steps from before and after it."""
        return self.up > 0 or self.down > 0

    @classmethod
    def of_fit(cls, ratios: Sequence[float]) -> LevelState:
        """Initialize the noise estimate from the steps of the first fit; the level starts at 0.

        Args:
            ratios: measured over predicted time of those steps, in order, above 0.
        """
        logs = [math.log(ratio) for ratio in ratios]
        gaps = [abs(after - before) for before, after in itertools.pairwise(logs)] or [0.0]
        max_gap = STALL * max(statistics.median(gaps), NOISE_FLOOR / 2)
        return cls(
            num_steps=min(len(logs), LEVEL_STEPS),
            noise_frac=SIGMA_OF_DIFFERENCE * statistics.fmean(min(gap, max_gap) for gap in gaps),
            num_differences=len(gaps),
            last=logs[-1],
        )

    def after_refit(self, *, num_steps: int, last_ratio: float) -> LevelState:
        """Reset the level for a new fit and keep the noise estimate.

        Args:
            num_steps: number of steps in the new fit.
            last_ratio: measured over predicted time of the latest step, above 0.
        """
        return LevelState(
            num_steps=min(num_steps, LEVEL_STEPS),
            noise_frac=self.noise_frac,
            num_differences=self.num_differences,
            last=math.log(last_ratio),
        )


@dataclass(slots=True, kw_only=True, unsafe_hash=True)
class ChangeDecision:
    """The result of testing one step.

    Args:
        changed: the worker's speed has changed.
        notable: the change exceeds ``capacity.change_frac`` and should be reported.
        ratio: new over old step time (above 1: slower); 1 without a change.
        num_steps: steps since the change began; 0 without a change.
        state: the state to pass in with the next step.
        reason: the evidence.
    """

    changed: bool
    notable: bool
    ratio: float
    num_steps: int
    state: LevelState
    reason: str


class DetectChange:
    """Track a worker's level and detect jumps.

    A single step cannot trigger the test, and moves the level by at most ``CLIP`` standard deviations over the number
    of averaged steps. The level is frozen while a CUSUM is positive; otherwise it would follow a change and hide it. A
    step costs a few microseconds and allocates no array.

    Source: E. S. Page, Biometrika 41 (1954); the three-step rule: J. M. Lucas, J. Quality Technology 14 (1982).
    """

    def __init__(self, config: CapacityConfig) -> None:
        self._limit = math.log1p(config.change_frac)

    def decide(self, ratio: float, state: LevelState, *, seconds: float = MIN_DURATION_S) -> ChangeDecision:
        """Test one step.

        Args:
            ratio: measured over predicted step time, above 0.
            state: the state after the previous step.
            seconds: measured step time, above 0.
        """
        value = math.log(ratio)
        sigma = state.sigma
        z_score = (value - state.level) / sigma
        z_score = CLIP if z_score > CLIP else -CLIP if z_score < -CLIP else z_score
        up = state.up + z_score - ALLOWANCE
        down = state.down - z_score - ALLOWANCE
        up = up if up > 0 else 0.0
        down = down if down > 0 else 0.0
        slower = (*state.slower, value)[-LONGEST_RUN:] if up else ()
        faster = (*state.faster, value)[-LONGEST_RUN:] if down else ()
        noise, count = _noise(state, value)
        waiting = state.waiting + z_score * sigma
        num_waiting = state.num_waiting + 1
        for total, run in ((up, slower), (down, faster)) if up or down else ():
            min_steps = min(math.ceil(MIN_DURATION_S / seconds), LONGEST_RUN)
            three = _three_agree(run, state.level, sigma)
            if (three or total >= THRESHOLD) and len(run) >= min_steps:
                fresh = LevelState(noise_frac=noise, num_differences=count, last=value)
                return self._changed(state, fresh, run[-max(3, min_steps) :] if three else run)
            if total >= THRESHOLD:  # a shift that is too short must not enter the level either
                waiting = 0.0
                num_waiting = 0
        level = state.level
        num_steps = state.num_steps
        if up or down:
            up = min(up, THRESHOLD)
            down = min(down, THRESHOLD)
        else:
            num_steps = num_steps + num_waiting if num_steps + num_waiting < LEVEL_STEPS else LEVEL_STEPS
            level += waiting / (num_steps or 1)
            waiting = 0.0
            num_waiting = 0
        after = LevelState(
            level=level,
            num_steps=num_steps,
            noise_frac=noise,
            num_differences=count,
            last=value,
            up=up,
            down=down,
            slower=slower,
            faster=faster,
            waiting=waiting,
            num_waiting=num_waiting,
        )
        return ChangeDecision(changed=False, notable=False, ratio=1.0, num_steps=0, state=after, reason="unchanged")

    def _changed(self, before: LevelState, fresh: LevelState, run: tuple[float, ...]) -> ChangeDecision:
        """Build the decision for an alarm: the level restarts at the median of the run."""
        level = statistics.median(run)
        shift = level - before.level
        return ChangeDecision(
            changed=True,
            notable=abs(shift) > self._limit,
            ratio=math.exp(shift),
            num_steps=len(run),
            state=dataclasses.replace(fresh, level=level, num_steps=min(len(run), LEVEL_STEPS)),
            reason=f"{len(run)} steps took {math.exp(shift):.3f} times as long as before, noise {before.sigma:.1%}",
        )


def _noise(state: LevelState, value: float) -> tuple[float, int]:
    """Update the noise estimate. Differences of consecutive steps ignore slow drift; stalls are clipped."""
    count = state.num_differences + 1
    mean_gap = state.noise_frac / SIGMA_OF_DIFFERENCE
    gap = abs(value - state.last)
    max_gap = STALL * (mean_gap if mean_gap > NOISE_FLOOR / 2 else NOISE_FLOOR / 2)
    gap = gap if gap < max_gap else max_gap
    window = count if count < NOISE_STEPS else NOISE_STEPS
    return SIGMA_OF_DIFFERENCE * (mean_gap + (gap - mean_gap) / window), count


def _three_agree(run: tuple[float, ...], level: float, sigma: float) -> bool:
    """Whether the last three steps of a run lie far from the level and close together."""
    if len(run) < 3:
        return False
    low = min(run[-3:])
    high = max(run[-3:])
    far = low - level >= CLIP * sigma or level - high >= CLIP * sigma
    return far and high - low <= AGREE * sigma
