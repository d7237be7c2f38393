"""The policy that chooses a shard's codec on one link from measured costs.

It never chooses a codec that it predicts to be slower than ``none``. The predicted time of an exchange is

    encode_s + max(0, latency_s + wire_bytes / bytes_per_s - hidden_s) + decode_s

The policy is pure: its state (`ChoiceState`) is returned in the decision and passed back in the next facts.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from hpcps.core.codecs import Codec, CodecSpec
from hpcps.core.config import CompressionConfig
from hpcps.errors import PlanError
from hpcps.policy.link_estimate import LinkFacts

__all__ = ["ChoiceState", "CodecChoice", "CodecCost", "CodecDecision", "CodecFacts", "PredictedCost", "Backoff"]

NONE = CodecSpec(codec=Codec.NONE)

MIN_GAIN_S = 50e-6
"""Smaller gains do not justify a lossy gradient."""

KEEP_GAIN_FRAC = 0.5
"""A codec stays in use while it gains this fraction of the threshold for choosing it (hysteresis)."""

SLOWER_FRAC = 0.02
"""A switch is reverted if exchanges become slower by more than this fraction; less is noise in the medians."""

FP16_ERROR = 2.0**-11
"""Maximum relative error of fp16, and thus of top-k when it sends all nonzero elements."""

MIN_KEEP_FRAC = 49 / 50
"""Top-k sends at least this fraction of its target count, given enough nonzero elements."""

PROBE_FRAC = 0.02
"""Fraction of the exchange time that may be spent on uncompressed steps that probe the link."""

MAX_WAIT_STEPS = 1 << 20
"""Upper limit for the probe interval and for a codec's backoff."""

_GAP_BASE_BITS = 7
"""Bits per digit of a top-k index gap; see ``cuda_src/elements.h``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecCost:
    """The cost of a candidate codec for one shard.

    Args:
        spec: the candidate.
        encode_s: time on the worker, 0 or more.
        decode_s: time on the server, 0 or more.
        wire_bytes: measured payload size; None to predict it from the spec.
        error: measured relative L2 error, or None. Lossless codecs always count as 0.
    """

    spec: CodecSpec
    encode_s: float
    decode_s: float
    wire_bytes: int | None = None
    error: float | None = None

    def __post_init__(self) -> None:
        fits = 0 <= self.encode_s < math.inf and 0 <= self.decode_s < math.inf
        if not fits or (self.wire_bytes or 0) < 0 or not (self.error or 0.0) >= 0:
            raise PlanError(
                f"cannot evaluate codec {self.spec}: got {self.encode_s} s to encode, {self.decode_s} s to decode,"
                f" {self.wire_bytes} B, error {self.error}, need finite values of 0 or more; correct the measurement"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """Excludes a codec until a step, after it was slower than predicted for the ``count``-th time."""

    spec: CodecSpec
    until_step: int
    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ChoiceState:
    """The policy's state for one shard and link. The defaults are the initial state.

    Args:
        spec: the codec in use.
        before: the previous codec, until the last switch has been evaluated; then None.
        switched_step: step of the last switch, or None.
        backoffs: codecs that were slower than predicted, oldest first.
        probe_step: earliest step for the next link probe.
        probe_steps: steps to wait after the next probe.
        num_changes: link changes seen so far.
    """

    spec: CodecSpec = NONE
    before: CodecSpec | None = None
    switched_step: int | None = None
    backoffs: tuple[Backoff, ...] = ()
    probe_step: int = 0
    probe_steps: int = 1
    num_changes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecFacts:
    """The measurements for one shard on one link.

    Args:
        now_step: the current step, 0 or more.
        numel: elements of the shard, at least 1.
        itemsize: bytes per element.
        link: the link estimate.
        costs: one per candidate, including ``none``.
        hidden_s: transfer time that overlaps with compute, 0 or more.
        density: fraction of nonzero elements, 0 to 1.
        measured_s: median exchange time since the last switch, scaled by the shard's fraction of the elements. It
            includes what the model does not predict, such as pulls. None: too few samples.
        measured_before_s: the same for the steps before the switch, or None.
        state: from the previous decision.
    """

    now_step: int
    numel: int
    itemsize: int = 4
    link: LinkFacts
    costs: tuple[CodecCost, ...]
    hidden_s: float = 0.0
    density: float = 1.0
    measured_s: float | None = None
    measured_before_s: float | None = None
    state: ChoiceState = ChoiceState()

    def __post_init__(self) -> None:
        specs = [cost.spec for cost in self.costs]
        if NONE not in specs or len(set(specs)) != len(specs):
            raise PlanError(
                f"cannot choose a codec: got candidates {', '.join(map(str, specs)) or 'none at all'}, need each once"
                " and none among them; correct the candidates"
            )
        if self.numel < 1 or not 0 <= self.density <= 1 or not self.hidden_s >= 0:
            raise PlanError(
                f"cannot choose a codec: got {self.numel} elements, density {self.density}, {self.hidden_s} s hidden,"
                " need at least 1, 0 to 1, and 0 or more; correct the facts"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class PredictedCost:
    """A candidate and its predicted exchange time. ``excluded`` is the reason if it may not be chosen, else empty."""

    spec: CodecSpec
    seconds: float
    wire_bytes: float
    excluded: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecDecision:
    """The codec to use from this step on.

    Args:
        spec: the chosen codec.
        switched: it differs from the previous one.
        probe: send this one step uncompressed to measure the link.
        costs: predictions for all candidates: ``none``, then in order of preference.
        reason: an explanation with the numbers.
        state: pass it back in the next facts.
    """

    spec: CodecSpec
    switched: bool
    probe: bool
    costs: tuple[PredictedCost, ...]
    reason: str
    state: ChoiceState


class CodecChoice:
    """Chooses the fastest codec, with a bias toward ``none`` and the codec in use.

    It switches at most once per ``hold_steps`` steps, with two exceptions: it returns to ``none`` from a codec that
    costs more, and it reverts a switch that was slower than predicted. A reverted codec is excluded with exponential
    backoff.
    """

    def __init__(self, config: CompressionConfig) -> None:
        self._config = config
        self._preference = {CodecSpec.parse(text): index for index, text in enumerate(config.auto_codecs)}

    def decide(self, facts: CodecFacts) -> CodecDecision:
        """Choose the codec from ``facts.now_step`` until the next decision."""
        state = self._evaluate_switch(facts)
        costs = self._predict(facts, state.backoffs)
        by_spec = {cost.spec: cost for cost in costs}
        target, why = self._target(facts, state, by_spec)
        probe, state = self._probe(facts, state, target, by_spec)
        switched = target != facts.state.spec
        if switched:
            back = state.spec != facts.state.spec
            before = None if back or target == NONE else state.spec if state.spec in by_spec else NONE
            state = dataclasses.replace(state, before=before, switched_step=facts.now_step)
        return CodecDecision(
            spec=target,
            switched=switched,
            probe=probe,
            costs=costs,
            reason=_reason(by_spec, target, facts.link) + why,
            state=dataclasses.replace(state, spec=target),
        )

    def _target(
        self, facts: CodecFacts, state: ChoiceState, by_spec: Mapping[CodecSpec, PredictedCost]
    ) -> tuple[CodecSpec, str]:
        """Return the codec and, if something prevented a free choice, the reason."""
        none, current = by_spec[NONE], by_spec.get(state.spec, by_spec[NONE])
        stays = not current.excluded and current.seconds <= none.seconds
        kept = current.spec if stays else NONE
        was = facts.state
        if state.spec != was.spec:
            took, before = _ms(facts.measured_s), _ms(facts.measured_before_s)
            return kept, f"; {was.spec} took {took}, more than the {before} before it"
        if was.switched_step is not None and facts.now_step - was.switched_step < self._config.hold_steps:
            return kept, f"; held since step {was.switched_step}"
        if not facts.link.trusted:
            return kept, "; too few link measurements to switch"
        exchange_s = max(by_spec[NONE].seconds, facts.measured_s or 0.0)
        return self._best(tuple(by_spec.values()), current, stays=stays, exchange_s=exchange_s), ""

    def _predict(self, facts: CodecFacts, backoffs: Iterable[Backoff]) -> tuple[PredictedCost, ...]:
        """Return the predicted costs: ``none``, then in order of preference."""
        later = len(self._preference)

        def order(cost: CodecCost) -> tuple[bool, int, str]:
            return cost.spec != NONE, self._preference.get(cost.spec, later), str(cost.spec)

        predicted = []
        for cost in sorted(facts.costs, key=order):
            wire_bytes = cost.wire_bytes if cost.wire_bytes is not None else _expected_bytes(cost.spec, facts)
            transfer_s = max(0.0, facts.link.seconds(wire_bytes) - facts.hidden_s)
            predicted.append(
                PredictedCost(
                    spec=cost.spec,
                    seconds=cost.encode_s + transfer_s + cost.decode_s,
                    wire_bytes=wire_bytes,
                    excluded=self._excluded(cost, facts, backoffs),
                )
            )
        return tuple(predicted)

    def _excluded(self, cost: CodecCost, facts: CodecFacts, backoffs: Iterable[Backoff]) -> str:
        """Return why a candidate may not be chosen, or an empty string."""
        if cost.spec == NONE:
            return ""
        bound = self._config.max_error
        if bound > 0 and not self._config.error_feedback:
            error = _error(cost, facts)
            if error is None or error > bound:
                shown = "not measured" if error is None else f"{error:.3g}"
                return f"its error is {shown}, the limit is {bound:.3g}"
        for back in backoffs:
            if back.spec == cost.spec and facts.now_step < back.until_step:
                return f"it was slower than predicted, retry at step {back.until_step}"
        return ""

    def _evaluate_switch(self, facts: CodecFacts) -> ChoiceState:
        """Return the state after comparing the last switch with its measurement, if there is one.

        If the link has changed since, the switch is not evaluated, and backoffs end after at most ``hold_steps``.
        """
        state, now = facts.state, facts.now_step
        backoffs = state.backoffs
        if facts.link.num_changes != state.num_changes:
            soon = now + self._config.hold_steps
            backoffs = tuple(dataclasses.replace(back, until_step=min(back.until_step, soon)) for back in backoffs)
            return dataclasses.replace(state, before=None, backoffs=backoffs)
        if state.before is None or facts.measured_s is None or facts.measured_before_s is None:
            return state
        others = tuple(back for back in backoffs if back.spec != state.spec)
        if facts.measured_s <= (1 + SLOWER_FRAC) * facts.measured_before_s:
            return dataclasses.replace(state, before=None, backoffs=others)
        count = 1 + sum(back.count for back in backoffs if back.spec == state.spec)
        wait_steps = min(MAX_WAIT_STEPS, self._config.hold_steps << min(count, 20))
        back = Backoff(spec=state.spec, until_step=now + wait_steps, count=count)
        return dataclasses.replace(state, spec=state.before, before=None, backoffs=(*others, back))

    def _best(
        self, costs: Iterable[PredictedCost], current: PredictedCost, *, stays: bool, exchange_s: float
    ) -> CodecSpec:
        """Return the best codec when a switch is allowed."""
        none, *others = costs
        needed_s = max(self._config.min_gain_frac * exchange_s, MIN_GAIN_S)
        allowed = [cost for cost in others if not cost.excluded and none.seconds - cost.seconds > needed_s]
        best = min(allowed, key=lambda cost: cost.seconds, default=none)  # ties go to the preferred codec
        in_use = current.spec != NONE and stays and none.seconds - current.seconds > KEEP_GAIN_FRAC * needed_s
        if in_use and best.seconds >= (1 - self._config.switch_gain_frac) * current.seconds:
            return current.spec
        return best.spec

    def _probe(
        self,
        facts: CodecFacts,
        state: ChoiceState,
        target: CodecSpec,
        by_spec: Mapping[CodecSpec, PredictedCost],
    ) -> tuple[bool, ChoiceState]:
        """Return whether to send this step uncompressed, and the state with the next probe step.

        Without probes, the small messages of a codec would never reveal that the link has become faster. With ``none``
        every step measures the link, so no probe is needed.
        """
        now, hold_steps = facts.now_step, self._config.hold_steps
        ratio = by_spec[NONE].seconds / max(by_spec[target].seconds, 1e-12)
        cheap_steps = math.ceil(min(MAX_WAIT_STEPS, max(hold_steps, ratio / PROBE_FRAC)))
        if target != facts.state.spec or target == NONE:
            return False, dataclasses.replace(
                state, probe_step=now + cheap_steps, probe_steps=cheap_steps, num_changes=facts.link.num_changes
            )
        if facts.link.num_changes != state.num_changes:  # the old link estimate is invalid
            soon = min(state.probe_step, now + hold_steps)
            state = dataclasses.replace(
                state, probe_step=soon, probe_steps=cheap_steps, num_changes=facts.link.num_changes
            )
        if facts.link.trusted or now < state.probe_step:
            return False, state
        wait_steps = max(state.probe_steps, cheap_steps)
        doubled = min(MAX_WAIT_STEPS, 2 * wait_steps)
        return True, dataclasses.replace(state, probe_step=now + wait_steps, probe_steps=doubled)


def _error(cost: CodecCost, facts: CodecFacts) -> float | None:
    """Return the relative L2 error of a candidate, or None if it is unknown."""
    if cost.spec.lossless and not (cost.spec.codec is Codec.FP32 and facts.itemsize > 4):
        return 0.0
    sends_all = facts.density * facts.numel <= MIN_KEEP_FRAC * cost.spec.keep(facts.numel)
    if cost.spec.codec is Codec.TOPK and sends_all:
        return FP16_ERROR if cost.error is None else min(FP16_ERROR, cost.error)
    return cost.error


def _expected_bytes(spec: CodecSpec, facts: CodecFacts) -> float:
    """Return the expected payload size of a candidate that was not measured.

    Top-k: if each element is sent with probability p, an index gap has more than j base-128 digits with probability (1
    - p)^(128^j).
    """
    most = spec.wire_bytes(facts.numel, facts.itemsize)
    if spec.codec is not Codec.TOPK:
        return float(most)
    count = min(float(spec.keep(facts.numel)), facts.density * facts.numel)
    left_out = 1.0 - count / facts.numel
    digits = 1.0 + sum(left_out ** (1 << _GAP_BASE_BITS * digit) for digit in range(1, 5))
    return min(float(most), spec.wire_bytes(0) + count * (2.0 + digits))


def _reason(by_spec: Mapping[CodecSpec, PredictedCost], target: CodecSpec, link: LinkFacts) -> str:
    """Explain the choice in one sentence with the numbers."""
    none_s = by_spec[NONE].seconds
    rate = _rate(link)
    if target != NONE:
        return f"{target}: {_ms(by_spec[target].seconds)} vs. {_ms(none_s)} uncompressed at {rate}"
    others = [cost for cost in by_spec.values() if cost.spec != NONE]
    allowed = [cost for cost in others if not cost.excluded]
    if allowed:
        best = min(allowed, key=lambda cost: cost.seconds)
        return f"none: the best alternative, {best.spec}, would take {_ms(best.seconds)} vs. {_ms(none_s)} at {rate}"
    if others:
        return f"none: {others[0].spec} is excluded, {others[0].excluded}"
    return f"none: {_ms(none_s)} at {rate}, and there is no other candidate"


def _rate(link: LinkFacts) -> str:
    bits_per_s = 8 * link.bytes_per_s
    if math.isinf(bits_per_s):
        return "an unmeasured rate"
    return f"{bits_per_s / 1e9:.1f} Gb/s" if bits_per_s >= 1e9 else f"{bits_per_s / 1e6:.1f} Mb/s"


def _ms(seconds: float | None) -> str:
    return "an unknown time" if seconds is None else f"{seconds * 1e3:.3g} ms"
