"""Chooses the codec of the rule ``auto`` for one link: the least lossy one that is fast enough.

The caller predicts, for each candidate, how long the exchange takes and how much of that a step waits for. The tuner
walks the candidates in order of preference, and a lossier one wins only if it shortens the wait noticeably: by a
fraction of the exchange and of the whole step. Compression that compute would hide is thus never chosen. The codec in
use needs only half that gain, so noise does not flip the choice.

A prediction cannot see everything, such as a server that decodes slowly. If the measured exchange becomes slower after
a switch, the tuner reverts it and excludes that codec, twice as long each time. It reads no clock and does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hpcps.core.config import CompressionConfig
from hpcps.core.units import format_number

__all__ = ["Candidate", "CodecDecision", "CodecTuner", "ExchangeTime"]

MIN_STEP_FRAC = 0.03
"""A lossier codec must save at least this fraction of the step time."""
STEP_FRAC_PER_ERROR = 0.1
"""And this fraction for each unit of relative error that it adds: error feedback delays that part of the gradient,
which costs steps."""
MIN_GAIN_S = 50e-6
"""Smaller gains do not justify a lossy gradient."""
KEEP_GAIN_FRAC = 0.5
"""The codec in use needs this fraction of the gain that another would."""
SLOWER_FRAC = 0.02
"""A switch is reverted if exchanges become slower by more than this fraction; less is noise in the medians."""
_MAX_DOUBLINGS = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A codec's payload size and its encode plus decode time for all ``auto`` tensors, and its relative L2 error."""

    name: str
    num_bytes: float
    seconds: float
    error: float = 0.0


class ExchangeTime(NamedTuple):
    """The predicted duration of an exchange, including the codec, and the part of it for which the step waits."""

    total_s: float
    wait_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecDecision:
    """The chosen codec, the predicted times of the candidates by name, and the reason."""

    codec: Candidate
    times: Mapping[str, ExchangeTime]
    reason: str


class CodecTuner:
    """The codec choice of one link over time.

    Attributes:
        current: name of the codec in use.
    """

    def __init__(self, config: CompressionConfig) -> None:
        self.current = "none"
        self._config = config
        self._held_until = 0
        self._before: tuple[str, float] | None = None
        """The previous codec and its measured exchange time, until the last switch has been evaluated."""
        self._excluded_until: dict[str, int] = {}
        self._num_reverts: Counter[str] = Counter()

    def is_accurate(self, error: float) -> bool:
        """Return whether ``compression.max_error`` permits this relative error."""
        return self._config.error_feedback or error <= self._config.max_error

    def forget(self) -> None:
        """Discard what was learned from measured exchanges, because the link has changed."""
        self._before = None
        self._excluded_until.clear()

    def decide(
        self,
        candidates: Sequence[Candidate],
        predict: Callable[[Candidate], ExchangeTime],
        *,
        step: int,
        compute_s: float,
        measured_s: float | None = None,
    ) -> CodecDecision:
        """Choose a codec, which becomes `current`.

        Args:
            candidates: the codecs, in order of preference; one is ``none``.
            predict: the link's model.
            step: the current step, non-decreasing.
            compute_s: step time without the wait for the exchange.
            measured_s: the usual exchange time with the current codec; None: switches are not evaluated.
        """
        times = {each.name: predict(each) for each in candidates}
        waits = ", ".join(f"{name} {format_number(1e3 * each.wait_s)} ms" for name, each in times.items())
        reason = f"after {format_number(1e3 * compute_s)} ms of compute a step would wait: {waits}"
        previous = self._evaluate_switch(step, measured_s)
        allowed = {
            each.name: each
            for each in candidates
            if self.is_accurate(each.error) and step >= self._excluded_until.get(each.name, 0)
        }
        name = self._best(allowed, times, compute_s)
        if previous is not None:
            reason = f"{self.current} was slower than predicted; {reason}"
            name = previous
        elif step < self._held_until and name != "none":
            name = self.current
        if name not in allowed or times[name].wait_s > times["none"].wait_s:
            name = "none"
        if name != self.current:
            is_evaluated = measured_s is not None and previous is None and name != "none"
            self._before = (self.current, measured_s or 0.0) if is_evaluated else None
            self._held_until = step + self._config.hold_steps
            self.current = name
        return CodecDecision(codec=allowed[name], times=times, reason=reason)

    def _best(self, allowed: Mapping[str, Candidate], times: Mapping[str, ExchangeTime], compute_s: float) -> str:
        best = "none"
        for name in allowed:
            total_s, wait_s = times[best]
            gain_frac = self._config.min_gain_frac if best == "none" else self._config.switch_gain_frac
            step_frac = max(MIN_STEP_FRAC, STEP_FRAC_PER_ERROR * (allowed[name].error - allowed[best].error))
            min_gain_s = max(gain_frac * total_s, step_frac * (compute_s + wait_s), MIN_GAIN_S)
            if wait_s - times[name].wait_s > min_gain_s * (KEEP_GAIN_FRAC if name == self.current else 1.0):
                best = name
        return best

    def _evaluate_switch(self, step: int, measured_s: float | None) -> str | None:
        """Exclude the current codec if the switch to it slowed the exchange, and return the one before it."""
        if self._before is None or measured_s is None:
            return None
        previous, before_s = self._before
        self._before = None
        if measured_s <= (1 + SLOWER_FRAC) * before_s:
            self._num_reverts[self.current] = 0
            return None
        self._num_reverts[self.current] += 1
        wait_steps = self._config.hold_steps << min(self._num_reverts[self.current], _MAX_DOUBLINGS)
        self._excluded_until[self.current] = step + wait_steps
        return previous
