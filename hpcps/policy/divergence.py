"""Decides when a run with several groups moves towards sync mode, and when it moves back.

At sync level 0 groups are independent, at levels 1 and 2 they wait for each other increasingly, and level 3 is sync.
`hpcps.coordinator.divergence_monitor` polls the run and applies the level.

- **Drift.** The loss of a poll is the mean since the previous poll. Its median over five polls is compared with the
  lowest such median. A rise above both ``divergence.loss_rise_frac`` and the noise, in two consecutive polls, raises
  the level by one. Noise is estimated from second differences of the loss while the run is stable.
- **Explosion.** A rise ten times as large in two consecutive polls, or a non-finite loss, switches to sync at once.
- **Agreement.** A mean gradient cosine between groups that stays below ``divergence.min_agreement`` is also a drift.
- **Recovery.** The level drops by one after ``divergence.hold_steps`` steps with the loss within half of the bound.
  The wait doubles each time a drop turns out to be premature.
- **New baseline.** If the loss neither recovers nor improves during four such waits in sync, asynchrony is not the
  cause, and the current loss becomes the baseline.

Early fluctuations are ignored: a drift requires five polls and ``divergence.hold_steps`` steps.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from dataclasses import dataclass

from hpcps.core.config import DivergenceConfig

__all__ = ["TOP_LEVEL", "DivergenceDecision", "DivergenceFacts", "DivergenceState", "DivergencePolicy"]

TOP_LEVEL = 3
"""The sync level that equals sync mode."""

SMOOTH_POLLS = 5
"""Window of the median loss, and the number of polls required before a drift is accepted."""

NOISE_POLLS = 32
"""Averaging window of the noise; the estimate is then accurate to 10 %."""

SIGMA = 0.512
"""Standard deviation of normal noise over its mean absolute second difference, sqrt(pi / 12). Trends cancel."""

NOISE_INFLATION = 4.0
"""The noise estimate is inflated by this over the number of second differences, since a few may be small by chance."""

CLIPPED = 4.0
"""A second difference is clipped to this multiple of the mean, so that outliers do not count as noise."""

NOISE_SIGMAS = 6.0
"""Noise bound in standard deviations of a poll. The extremes of a thousand five-poll medians lie 1.7 on either side of
the mean; the rest allows for estimation error and non-normal noise.
"""

EXPLODED = 10.0
"""Explosion threshold in multiples of the drift threshold; with the default settings the loss has doubled."""

EXPLODED_SIGMAS = 10.0
"""An explosion must also exceed this many standard deviations of a poll."""

EARLY_EXPLODED = 100.0
"""Explosion threshold in the first polls, when the noise is unknown: by default eleven times the lowest loss."""

EARLY_POLLS = 8
"""Number of polls that use ``EARLY_EXPLODED``."""

IN_A_ROW = 2
"""Number of consecutive polls that must agree."""

FALL_FRAC = 0.05
"""For a loss near or below 0, a rise is measured against this fraction of the total decrease so far."""

AGREEMENT_WEIGHT = 0.5
"""Weight of a new poll in the smoothed agreement."""

MAX_RELAPSES = 4
"""The recovery wait is at most 2 to this power times ``divergence.hold_steps``."""

GIVE_UP_HOLDS = 4
"""Number of waits at the top level after which the current loss becomes the baseline."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DivergenceFacts:
    """The measurements of one poll.

    Args:
        mode: ``sync``, ``async`` or ``hybrid``.
        num_groups: number of groups at sync level 0.
        step: steps of the run so far, non-decreasing.
        loss: sample-weighted mean since the last poll, possibly infinite or NaN; None: no loss was logged.
        agreement: mean cosine of the groups' gradients since the last poll, -1 to 1; None: none were compared.
        staleness: mean staleness of pushes, in versions.
        late_frac: fraction of pushes that missed the window of their own step.
    """

    mode: str
    num_groups: int
    step: int
    loss: float | None = None
    agreement: float | None = None
    staleness: float = 0.0
    late_frac: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class DivergenceState:
    """State carried from one poll to the next. The defaults are the initial state.

    Args:
        level: current sync level.
        losses: the most recent finite losses, oldest first.
        num_polls: number of polls with a finite loss.
        first: the first loss, or the latest baseline.
        best: lowest median so far.
        change: mean absolute second difference of the loss while the run was stable.
        agreement: smoothed agreement; None: no gradients were compared at this level.
        num_over: consecutive polls with a drift.
        num_exploded: consecutive polls with an explosion.
        num_low: consecutive polls with low agreement.
        changed_step: step of the last level change.
        unstable_step: last step at which the loss or the agreement was unstable.
        num_relapses: number of times the level had to be raised again after a drop.
        went_back: the level has dropped since it was last raised.
    """

    level: int = 0
    losses: tuple[float, ...] = ()
    num_polls: int = 0
    first: float = 0.0
    best: float = math.inf
    change: float = 0.0
    agreement: float | None = None
    num_over: int = 0
    num_exploded: int = 0
    num_low: int = 0
    changed_step: int = 0
    unstable_step: int = 0
    num_relapses: int = 0
    went_back: bool = False

    @property
    def smooth(self) -> float:
        """The median of the recent losses."""
        return statistics.median(self.losses)

    def bounds(self, config: DivergenceConfig) -> tuple[float, float]:
        """Return how far the smoothed loss and a single poll's loss may exceed the lowest loss."""
        rise = config.loss_rise_frac * max(abs(self.best), FALL_FRAC * (self.first - self.best))
        sigma = SIGMA * self.change * (1 + NOISE_INFLATION / max(1, self.num_polls - 2))
        explosion = max(EXPLODED * rise, EXPLODED_SIGMAS * sigma)
        if self.num_polls < EARLY_POLLS:
            explosion = EARLY_EXPLODED * rise
        return max(rise, NOISE_SIGMAS * sigma), explosion


@dataclass(frozen=True, slots=True, kw_only=True)
class DivergenceDecision:
    """The new sync level, the state for the next poll, and the reason."""

    level: int
    state: DivergenceState
    reason: str


class DivergencePolicy:
    """Raise the sync level while the loss or the gradients diverge, and lower it once they are stable."""

    def __init__(self, config: DivergenceConfig) -> None:
        self._config = config

    def decide(self, facts: DivergenceFacts, state: DivergenceState) -> DivergenceDecision:
        """Evaluate one poll."""
        if not self._config.enabled or facts.mode == "sync":
            return DivergenceDecision(level=0, state=state, reason="disabled, or in sync mode")
        finite = facts.loss is None or math.isfinite(facts.loss)
        state = self._with_agreement(facts, state)
        if facts.loss is not None and finite:
            state = self._with_loss(facts.loss, state)
        if facts.num_groups < 2 and state.level == 0:
            return DivergenceDecision(level=0, state=state, reason="a single group is already synchronous")
        if not finite:
            state = dataclasses.replace(state, unstable_step=facts.step)
            return self._raise_level(facts, state, TOP_LEVEL, f"the loss is {facts.loss}")
        stable, symptom, level = self._assess(facts, state)
        if level > state.level:
            return self._raise_level(facts, state, level, symptom)
        if not stable:
            state = dataclasses.replace(state, unstable_step=facts.step)
            return self._hold_or_rebase(facts, state, symptom)
        wait_steps = self._config.hold_steps << state.num_relapses
        if state.level > 0 and facts.step - max(state.changed_step, state.unstable_step) >= wait_steps:
            return self._change(facts, state, state.level - 1, f"stable for {wait_steps} steps{self._describe(state)}")
        return DivergenceDecision(level=state.level, state=state, reason=f"stable{self._describe(state)}")

    def _with_loss(self, loss: float, state: DivergenceState) -> DivergenceState:
        """Compare a loss with the previous minimum, then update the minimum and the noise."""
        losses = (*state.losses, loss)[-SMOOTH_POLLS:]
        num_polls = state.num_polls + 1
        smooth = statistics.median(losses)
        bound, explosion = state.bounds(self._config)
        over = num_polls >= SMOOTH_POLLS and smooth - state.best > bound
        exploded = num_polls > 1 and loss - state.best > explosion
        change = state.change
        if num_polls > 2 and not (over or exploded):
            most = CLIPPED * change if change > 0 and num_polls > EARLY_POLLS else math.inf
            clipped = min(abs(loss - 2 * losses[-2] + losses[-3]), most)
            change += (clipped - change) / min(num_polls - 2, NOISE_POLLS)
        return dataclasses.replace(
            state,
            losses=losses,
            num_polls=num_polls,
            first=state.first if state.num_polls else loss,
            best=min(state.best, smooth),
            change=change,
            num_over=state.num_over + 1 if over else 0,
            num_exploded=state.num_exploded + 1 if exploded else 0,
        )

    def _with_agreement(self, facts: DivergenceFacts, state: DivergenceState) -> DivergenceState:
        if facts.num_groups < 2:  # late values describe groups that no longer exist and would never be refreshed
            return dataclasses.replace(state, agreement=None, num_low=0)
        if facts.agreement is None:
            return state
        smooth = facts.agreement
        if state.agreement is not None:
            smooth = AGREEMENT_WEIGHT * facts.agreement + (1 - AGREEMENT_WEIGHT) * state.agreement
        low = smooth < self._config.min_agreement
        return dataclasses.replace(state, agreement=smooth, num_low=state.num_low + 1 if low else 0)

    def _assess(self, facts: DivergenceFacts, state: DivergenceState) -> tuple[bool, str, int]:
        """Return whether the run is stable, a description of the symptoms, and the required level."""
        config = self._config
        symptoms = []
        bound, _ = state.bounds(config)
        if state.losses and state.smooth - state.best > bound / 2:
            symptoms.append(f"loss {state.smooth:.4g}, best {state.best:.4g}, allowed rise {bound:.4g}")
        if state.num_low:
            symptoms.append(f"agreement {state.agreement:.2f}, bound {config.min_agreement:g}")
        if state.num_exploded:
            symptoms.append(f"latest loss {state.losses[-1]:.4g}, best {state.best:.4g}")
        symptom = ", ".join(symptoms)
        if state.num_exploded >= IN_A_ROW:
            return False, symptom, TOP_LEVEL
        drifts = max(state.num_over, state.num_low) >= IN_A_ROW
        held = facts.step - state.changed_step < config.hold_steps
        return not symptoms, symptom, min(state.level + 1, TOP_LEVEL) if drifts and not held else state.level

    def _raise_level(
        self, facts: DivergenceFacts, state: DivergenceState, level: int, symptom: str
    ) -> DivergenceDecision:
        """Raise the level, and lengthen the next recovery wait if the last drop was premature."""
        if level == state.level:
            return DivergenceDecision(level=level, state=state, reason=symptom)
        relapses = min(MAX_RELAPSES, state.num_relapses + state.went_back)
        state = dataclasses.replace(state, num_relapses=relapses, went_back=False, unstable_step=facts.step)
        seen = f"{symptom}; staleness {facts.staleness:.1f}, late {facts.late_frac:.0%}"
        return self._change(facts, state, level, seen)

    def _change(self, facts: DivergenceFacts, state: DivergenceState, level: int, reason: str) -> DivergenceDecision:
        state = dataclasses.replace(
            state,
            level=level,
            agreement=None,
            num_over=0,
            num_exploded=0,
            num_low=0,
            changed_step=facts.step,
            went_back=state.went_back or level < state.level,
        )
        return DivergenceDecision(level=level, state=state, reason=reason)

    def _hold_or_rebase(self, facts: DivergenceFacts, state: DivergenceState, symptom: str) -> DivergenceDecision:
        """Keep the level. After a long time in sync without improvement, make the current loss the baseline."""
        wait_steps = GIVE_UP_HOLDS * (self._config.hold_steps << state.num_relapses)
        is_falling = not state.losses or state.losses[-1] == min(state.losses)
        if state.level == TOP_LEVEL and facts.step - state.changed_step >= wait_steps and not is_falling:
            best = state.smooth
            state = dataclasses.replace(state, best=best, first=best, num_over=0, num_exploded=0)
            symptom = f"{symptom}; no recovery after {wait_steps} steps in sync: the new baseline is {best:.4g}"
        return DivergenceDecision(level=state.level, state=state, reason=symptom)

    def _describe(self, state: DivergenceState) -> str:
        """Format the loss and the agreement, if known, for a reason."""
        loss = f", loss {state.smooth:.4g}, best {state.best:.4g}" if state.losses else ""
        return loss if state.agreement is None else f"{loss}, agreement {state.agreement:.2f}"
