"""A codec that holds back most of the gradient must save more time than an accurate one."""

from __future__ import annotations

import pytest

from hpcps.compression.tuner import Candidate, CodecTuner, ExchangeTime
from hpcps.core.config import CompressionConfig


@pytest.mark.parametrize(("int8_wait_s", "chosen"), [(0.05, "int8"), (0.2, "topk:0.01")])
def test_top_k_is_not_chosen_for_a_few_percent(int8_wait_s: float, chosen: str) -> None:
    candidates = [
        Candidate(name=name, num_bytes=0, seconds=seconds, error=error)
        for name, seconds, error in (("none", 1.0, 0.0), ("int8", int8_wait_s, 0.01), ("topk:0.01", 0.0, 0.9))
    ]
    tuner = CodecTuner(CompressionConfig())
    decision = tuner.decide(candidates, lambda each: ExchangeTime(each.seconds, each.seconds), step=1, compute_s=1.0)
    assert decision.codec.name == chosen
