"""The rule ``auto`` for pushes to servers, over a simulated link."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest
from ranks import EventList

from hpcps.comm.channel import Counters
from hpcps.compression.costs import Trial
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.core.config import CompressionConfig, RunConfig
from hpcps.core.layout import Piece, Shard
from hpcps.transport.link import LinkUse
from hpcps.worker import auto_codecs
from hpcps.worker.encoders import Compression

NUMEL = 250_000


class Bench:
    """A Compression over links of stated rates, by server. Trials take a microsecond and are not run."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *bytes_per_s: float, **settings: object) -> None:
        self.bytes_per_s = bytes_per_s
        self.events = EventList(rank=1)
        self.num_trials = 0
        self._use = [LinkUse() for _ in bytes_per_s]
        channel = SimpleNamespace(counters=Counters(), link_use=self._use.__getitem__)
        config = RunConfig(compression=CompressionConfig(rules=("*=auto",), auto_codecs=("none", "fp16"), **settings))
        self.compression = Compression(channel, config, events=self.events)
        self.gradient = np.random.default_rng(0).standard_normal(NUMEL).astype(np.float32)
        monkeypatch.setattr(auto_codecs, "try_codec", self._try)

    def _try(self, spec: CodecSpec, gradient: np.ndarray, **_: object) -> Trial:
        self.num_trials += 1
        return Trial(encode_s=1e-6, decode_s=1e-6, num_bytes=2 * gradient.size, error=1e-4)

    def step(self, shards: list[Shard], *, plain_s: float, encoded_s: float, hidden_s: float = 0.0) -> list[Codec]:
        """One step; its exchange takes ``plain_s``, or ``encoded_s`` if a frame is encoded, 60 % more with a trial."""
        codecs = []
        before = self.num_trials
        for shard in shards:
            encoded = self.compression.encode(shard, self.gradient[: shard.numel])
            codecs.append(encoded.codec)
            size = encoded.payload.size + 200
            frames, num_bytes, busy_s = self._use[shard.server]
            busy_s += 20e-6 + size / self.bytes_per_s[shard.server]
            self._use[shard.server] = LinkUse(frames + 1, num_bytes + size, busy_s)
        took_s = encoded_s if Codec.FP16 in codecs else plain_s
        if self.num_trials > before:
            took_s *= 1.6
        self.compression.end_step(exchange_s=took_s, step_s=took_s + hidden_s, is_overlapped=hidden_s > 0)
        return codecs

    @property
    def switches(self) -> list[tuple[int, str]]:
        return [(fields["key"], fields["codec"]) for name, fields in self.events.events if name == "codec"]


def shard(key: int, numel: int = NUMEL, codec: str = "auto") -> Shard:
    piece = Piece(tensor=key, start=0, stop=numel, offset=0)
    return Shard(key=key, server=0, dtype="float32", begin=0, numel=numel, pieces=(piece,), codec=codec)


@pytest.mark.slow
@pytest.mark.parametrize("num_shards", [1, 3, 8])
def test_a_switch_that_made_exchanges_slower_is_undone(num_shards: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The prediction is wrong: with fp16 an exchange takes 30 % more. Slow steps with trials are no excuse."""
    bench = Bench(monkeypatch, 200e6)
    shards = [shard(key) for key in range(num_shards)]
    used = [Codec.FP16 in bench.step(shards, plain_s=0.010, encoded_s=0.013) for _ in range(400)]
    assert any(used), "it was tried"
    assert sum(used) < 40, "and given up, for longer each time"


def test_a_switch_that_paid_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch, 200e6)
    used = [Codec.FP16 in bench.step([shard(0), shard(1)], plain_s=0.010, encoded_s=0.006) for _ in range(100)]
    assert all(used[20:])
    assert bench.switches == [(0, "fp16"), (1, "fp16")]


def test_all_shards_of_a_worker_are_tried_before_one_switches(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch, 200e6)
    shards = [shard(key) for key in range(12)]
    for _ in range(16):
        bench.step(shards, plain_s=0.010, encoded_s=0.006)
    assert bench.switches == []
    bench.step(shards, plain_s=0.010, encoded_s=0.006)
    assert [key for key, _ in bench.switches] == list(range(12))


def test_a_shard_without_gradients_does_not_block_the_choice_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch, 200e6)
    zeros = shard(1, 1000)
    bench.gradient[:1000] = 0.0
    for _ in range(30):
        codecs = bench.step([shard(0), zeros], plain_s=0.010, encoded_s=0.006)
    assert codecs[0] is Codec.FP16


def test_a_gradient_that_is_not_finite_is_not_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch, 200e6)
    bench.gradient[7] = np.inf
    for _ in range(10):
        bench.step([shard(0)], plain_s=0.010, encoded_s=0.006)
    assert bench.num_trials == 0
    bench.gradient[7] = 1.0
    for _ in range(10):
        bench.step([shard(0)], plain_s=0.010, encoded_s=0.006)
    assert bench.num_trials == 1
    assert bench.switches == [(0, "fp16")]


def test_small_frames_beside_a_large_shard_do_not_hide_the_link(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch, 1e6)
    shards = [shard(0), *(shard(key, 100, "none") for key in range(1, 6))]
    for _ in range(30):
        codecs = bench.step(shards, plain_s=1.0, encoded_s=0.5)
    assert codecs == [Codec.FP16, *[Codec.NONE] * 5]


@pytest.mark.parametrize(("hidden_s", "expected"), [(0.003, Codec.FP16), (0.005, Codec.NONE)])
def test_a_transfer_that_compute_hides_needs_no_codec(hidden_s, expected, monkeypatch: pytest.MonkeyPatch) -> None:
    """The two frames take 4.8 ms, and share the hidden time by size."""
    bench = Bench(monkeypatch, 200e6)
    shards = [shard(0, 60_000), shard(1, 180_000, "none")]
    for _ in range(20):
        codecs = bench.step(shards, plain_s=0.010, encoded_s=0.010, hidden_s=hidden_s)
    assert codecs[0] is expected


def test_a_migrated_shard_keeps_its_residual_and_takes_the_codec_of_its_new_link(monkeypatch) -> None:
    bench = Bench(monkeypatch, 200e6, 1e12)
    for _ in range(30):
        bench.step([shard(0), shard(1)], plain_s=0.010, encoded_s=0.006)
    residual = bench.compression.peek_residual(shard(0))
    assert np.abs(residual).max() > 0
    moved = dataclasses.replace(shard(0), server=1)
    bench.compression.reroute(moved)
    bench.compression.reroute(dataclasses.replace(shard(9), server=2))  # pushed by another worker
    assert np.array_equal(residual, bench.compression.peek_residual(moved))
    for _ in range(30):
        assert bench.step([moved, shard(1)], plain_s=0.010, encoded_s=0.006) == [Codec.NONE, Codec.FP16]


def test_without_error_feedback_a_new_shard_is_compressed_only_after_its_trial(monkeypatch) -> None:
    bench = Bench(monkeypatch, 200e6, error_feedback=False, max_error=1e-3)
    for _ in range(20):
        bench.step([shard(0)], plain_s=0.010, encoded_s=0.006)
    joined = [bench.step([shard(0), shard(1)], plain_s=0.010, encoded_s=0.006) for _ in range(3)]
    assert (joined[0], joined[-1]) == ([Codec.FP16, Codec.NONE], [Codec.FP16, Codec.FP16])


def test_a_link_that_loses_its_shards_before_its_probe_does_not_stop_the_others(monkeypatch) -> None:
    bench = Bench(monkeypatch, 200e6, 200e6)
    bench.compression._auto._links[1, "float32"].is_probing = True
    for _ in range(20):
        bench.step([shard(0)], plain_s=0.010, encoded_s=0.006)
    assert bench.switches == [(0, "fp16")]
