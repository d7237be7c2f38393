"""`CodecTuner`: thresholds, hysteresis, the hold time, reverted switches and the error bound."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.compression.tuner import Candidate, CodecTuner, ExchangeTime
from hpcps.core.config import CompressionConfig


def decide(tuner, *, step=0, compute_ms=0.0, measured_ms=None, errors=None, **waits_ms) -> str:
    """The whole exchange is waited for."""
    candidates = [
        Candidate(name=name, num_bytes=0, seconds=ms / 1e3, error=(errors or {}).get(name, 0.0))
        for name, ms in waits_ms.items()
    ]
    decision = tuner.decide(
        candidates,
        lambda each: ExchangeTime(each.seconds, each.seconds),
        step=step,
        compute_s=compute_ms / 1e3,
        measured_s=measured_ms and measured_ms / 1e3,
    )
    assert decision.codec.name == tuner.current
    return tuner.current


def tuner_with(current: str = "none", **settings) -> CodecTuner:
    tuner = CodecTuner(CompressionConfig(**settings))
    tuner.current = current
    return tuner


@pytest.mark.parametrize(
    ("current", "times", "expected"),
    [
        ("none", {"none": 100, "fp16": 100, "int8": 100}, "none"),
        ("none", {"none": 100, "fp16": 50, "int8": 50}, "fp16"),  # ties go to the preferred codec
        ("none", {"none": 100, "fp16": 91}, "none"),
        ("none", {"none": 100, "fp16": 89}, "fp16"),
        ("fp16", {"none": 100, "fp16": 94}, "fp16"),  # half the gain keeps it
        ("fp16", {"none": 100, "fp16": 96}, "none"),
        ("fp16", {"none": 100, "fp16": 50, "int8": 48}, "fp16"),
        ("fp16", {"none": 100, "fp16": 50, "int8": 47}, "int8"),
        ("none", {"none": 0.06, "fp16": 0.02}, "none"),  # 40 us
        ("none", {"none": 10, "fp16": 5, "compute_ms": 200}, "none"),  # 2.4 % of the step
        ("none", {"none": 10, "fp16": 5, "compute_ms": 100}, "fp16"),
    ],
)
def test_a_lossier_codec_needs_a_noticeable_gain(current, times, expected) -> None:
    assert decide(tuner_with(current), **times) == expected


def test_a_switch_is_held_but_none_may_return_at_once() -> None:
    tuner = tuner_with(hold_steps=20)
    assert decide(tuner, step=0, none=100, fp16=50, int8=50) == "fp16"
    assert decide(tuner, step=19, none=100, fp16=50, int8=25) == "fp16"
    assert decide(tuner, step=20, none=100, fp16=50, int8=25) == "int8"
    assert decide(tuner, step=21, none=10, fp16=50, int8=25) == "none"


def test_a_switch_that_slows_the_exchange_is_reverted_and_excluded_for_longer_each_time() -> None:
    tuner = tuner_with(hold_steps=10)
    tried = []
    for step in range(300):
        if decide(tuner, step=step, measured_ms=100 if tuner.current == "none" else 103, none=100, fp16=50) == "fp16":
            tried.append(step)
    assert tried == [0, 21, 62, 143]


@pytest.mark.parametrize(("measured_ms", "expected"), [(40, "int8"), (50.9, "int8"), (51.1, "fp16")])
def test_beyond_the_noise_of_medians_the_previous_codec_returns(measured_ms, expected) -> None:
    tuner = tuner_with("fp16")
    assert decide(tuner, step=0, measured_ms=50, none=100, fp16=50, int8=25) == "int8"
    assert decide(tuner, step=5, measured_ms=measured_ms, none=100, fp16=50, int8=25) == expected


def test_a_change_of_the_link_discards_measurements_and_exclusions() -> None:
    tuner = tuner_with(hold_steps=10)
    assert decide(tuner, step=0, measured_ms=100, none=100, fp16=50) == "fp16"
    assert decide(tuner, step=1, measured_ms=200, none=100, fp16=50) == "none"
    tuner.forget()
    assert decide(tuner, step=11, measured_ms=100, none=100, fp16=50) == "fp16"
    tuner.forget()
    assert decide(tuner, step=12, measured_ms=200, none=100, fp16=50) == "fp16"


@pytest.mark.parametrize(
    ("feedback", "bound", "expected"),
    [(True, 1e-9, "int8"), (False, 0.1, "int8"), (False, 1e-3, "fp16"), (False, 1e-9, "none")],
)
def test_the_error_bound_applies_without_error_feedback(feedback, bound, expected) -> None:
    tuner = tuner_with(error_feedback=feedback, max_error=bound)
    assert decide(tuner, errors={"fp16": 2e-4, "int8": 0.01}, none=100, fp16=50, int8=25) == expected


def test_a_codec_beyond_the_error_bound_is_left_within_the_hold() -> None:
    tuner = tuner_with(error_feedback=False, max_error=0.01)
    assert decide(tuner, step=0, none=100, fp16=50, int8=25) == "int8"
    assert decide(tuner, step=1, errors={"int8": 0.02}, none=100, fp16=50, int8=25) == "none"


times_ms = st.floats(0, 1e3)


@pytest.mark.slow
@settings(deadline=None, max_examples=300, derandomize=True)
@given(st.lists(st.tuples(times_ms, times_ms, times_ms, times_ms, times_ms), max_size=12))
def test_the_choice_is_never_predicted_to_be_slower_than_none(rounds) -> None:
    tuner = tuner_with(hold_steps=3)
    for step, (compute_ms, measured_ms, *waits) in enumerate(rounds):
        waits_ms = dict(zip(("none", "fp16", "int8"), waits, strict=True))
        chosen = decide(tuner, step=step, compute_ms=compute_ms, measured_ms=measured_ms, **waits_ms)
        assert waits_ms[chosen] <= waits_ms["none"]
