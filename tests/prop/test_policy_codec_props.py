"""The rule ``auto`` converges on links that it learns of only by what it sends."""

from __future__ import annotations

import random
import statistics

import numpy as np
import pytest
from ranks import EventList

from hpcps.compression.costs import Trial
from hpcps.core.codecs import CodecSpec
from hpcps.core.config import CompressionConfig
from hpcps.core.layout import Shard
from hpcps.transport.link import LinkUse
from hpcps.worker import auto_codecs
from hpcps.worker.auto_codecs import AutoCodecs, ShardState

NONE, FP16, INT8, TOPK = (CodecSpec.parse(text) for text in ("none", "fp16", "int8", "topk:0.01"))
LATENCY_S = 30e-6
NS = {NONE: (0.0, 0.0), FP16: (0.45, 0.5), INT8: (0.5, 0.5), TOPK: (0.8, 0.1)}
"""Nanoseconds an element to encode and to decode."""


@pytest.fixture(autouse=True)
def stated_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    def stated(spec: CodecSpec, gradient: np.ndarray, **_: object) -> Trial:
        encode_s, decode_s = (each * 1e-9 * gradient.size for each in NS[spec])
        return Trial(encode_s, decode_s, spec.wire_bytes(gradient.size), 0.0)

    monkeypatch.setattr(auto_codecs, "try_codec", stated)


class Exchange:
    """A worker with one shard, and the channel to its server.

    Attributes:
        bias: seconds that a codec really takes on top of its benchmark.
    """

    def __init__(self, *, numel: int, specs: tuple[CodecSpec, ...], bytes_per_s: float, rng: random.Random) -> None:
        self.numel = numel
        self.specs = specs
        self.bytes_per_s = bytes_per_s
        self.bias: dict[CodecSpec, float] = {}
        self._rng = rng
        self._use = LinkUse()
        self._events = EventList(rank=1)
        config = CompressionConfig(auto_codecs=tuple(map(str, specs)))
        self._auto = AutoCodecs(self, config, events=self._events, clock=float)
        shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=numel, pieces=(), codec="auto")
        self._state = ShardState(shard, None, next_trial_step=3)

    @property
    def switches(self) -> list[str]:
        return [fields["codec"] for _, fields in self._events.events]

    def link_use(self, server: int) -> LinkUse:
        return self._use

    def real_s(self, spec: CodecSpec) -> float:
        """Exchange without noise."""
        transfer_s = LATENCY_S + spec.wire_bytes(self.numel) / self.bytes_per_s
        return sum(NS[spec]) * 1e-9 * self.numel + transfer_s + self.bias.get(spec, 0.0)

    def step(self) -> float:
        if self._auto.is_trial_due(self._state):
            self._auto.run_trials(self._state, np.zeros(self.numel, np.float32), None)
        sent = self._auto.codec_of(self._state)
        noise = 1.0 + 0.05 * abs(self._rng.gauss(0, 1)) + (2.0 if self._rng.random() < 0.03 else 0.0)
        size = sent.wire_bytes(self.numel)
        frames, num_bytes, busy_s = self._use
        self._use = LinkUse(frames + 1, num_bytes + size, busy_s + (LATENCY_S + size / self.bytes_per_s) * noise)
        took_s = self.real_s(sent) * noise
        self._auto.end_step([self._state], exchange_s=took_s, step_s=took_s, is_overlapped=False)
        return self.real_s(sent)


RATES = [50e6, 200e6, 1e9, 3e9, 10e9, 20e9, 25e9, 30e9, 35e9, 40e9]


@pytest.mark.slow
@pytest.mark.parametrize("codecs", [("none", "fp16", "int8"), ("none", "fp16", "int8", "topk:0.01")])
@pytest.mark.parametrize("numel", [1 << 14, 1 << 20])
def test_on_a_link_that_it_measures_auto_is_close_to_the_best(numel: int, codecs: tuple[str, ...]) -> None:
    for rate in RATES:
        specs = tuple(CodecSpec.parse(text) for text in codecs)
        exchange = Exchange(numel=numel, specs=specs, bytes_per_s=rate / 8, rng=random.Random(7))
        spent_s = [exchange.step() for _ in range(500)]
        steady_s = statistics.fmean(spent_s[20:])
        best_s = min(exchange.real_s(spec) for spec in specs)
        assert steady_s <= 1.02 * exchange.real_s(NONE), (rate, exchange.switches)
        assert steady_s <= 1.05 * best_s + 50e-6, (rate, exchange.switches)
        assert len(exchange.switches) <= 6, rate


@pytest.mark.parametrize(("first", "then"), [(40e9, 1e9), (1e9, 40e9), (100e6, 10e9), (1e9, 200e6)])
def test_it_follows_a_link_that_changes(first: float, then: float) -> None:
    exchange = Exchange(numel=1 << 20, specs=(NONE, FP16, INT8), bytes_per_s=first / 8, rng=random.Random(3))
    for _ in range(100):
        exchange.step()
    exchange.bytes_per_s = then / 8
    spent_s = [exchange.step() for _ in range(100, 400)]
    best_s = min(exchange.real_s(spec) for spec in exchange.specs)
    assert statistics.fmean(spent_s[60:]) <= 1.05 * best_s, exchange.switches


def test_a_codec_that_is_slower_than_it_was_measured_costs_little_in_the_long_run() -> None:
    exchange = Exchange(numel=1 << 20, specs=(NONE, INT8), bytes_per_s=1e9 / 8, rng=random.Random(5))
    exchange.bias = {INT8: 0.040}
    assert exchange.real_s(INT8) > 1.4 * exchange.real_s(NONE)
    spent_s = [exchange.step() for _ in range(2000)]
    assert statistics.fmean(spent_s) <= 1.02 * exchange.real_s(NONE)
    assert exchange.switches.count("int8") >= 4
