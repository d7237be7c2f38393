"""`Encoder` and `fitting`: payloads, residuals, and codecs that do not fit."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps import kernels
from hpcps.compression.encoder import Encoded, Encoder, empty_payload, fitting, plain
from hpcps.core.codecs import NONE, Codec, CodecSpec

NUMEL = 1000
LOSSY = ("fp16", "bf16", "int8", "onebit", "topk:0.05")


def dense(seed: int = 0, dtype: str = "float32") -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(NUMEL).astype(dtype)


def sparse(seed: int = 0) -> np.ndarray:
    x = dense(seed)
    x[np.random.default_rng(seed).random(NUMEL) < 0.9] = 0
    return x


def encoder(text: str, *, feedback: bool = True, dtype: str = "float32") -> Encoder:
    return Encoder(CodecSpec.parse(text), NUMEL, dtype, feedback=feedback)


def decoded(encoded: Encoded, dtype: str = "float32") -> np.ndarray:
    out = np.empty(NUMEL, dtype)
    kernels.decode(encoded.codec, encoded.payload, out)
    return out


# codec         1      9     10   1000   elements of float32; 1000 of float64
FITS = {
    "none":   (True, True, True, True, True),
    "fp32":   (False, False, False, False, True),
    "fp16":   (True, True, True, True, False),
    "bf16":   (True, True, True, True, False),
    "int8":   (True, True, True, True, False),
    "onebit": (False, True, True, True, False),
    "topk:0.01": (False, True, True, True, False),
    "topk:1": (False, False, False, True, False),
}  # fmt: skip


@pytest.mark.parametrize("text", FITS)
def test_a_codec_fits_where_no_payload_is_longer_than_the_shard(text: str) -> None:
    spec = CodecSpec.parse(text)
    found = [fitting(spec, numel, "float32") for numel in (1, 9, 10, 1000)] + [fitting(spec, 1000, "float64")]
    assert found == [spec if fits else NONE for fits in FITS[text]]


@pytest.mark.parametrize(("text", "dtype"), [("fp16", "float64"), ("int8", "float64")])
def test_a_codec_that_does_not_fit_gives_way_to_none(text: str, dtype: str) -> None:
    assert str(encoder(text, dtype=dtype).spec) == "none"


@pytest.mark.parametrize("text", ["none", "fp32"])
def test_uncompressed_values_are_not_copied(text: str) -> None:
    x = dense()
    encoded = encoder(text).encode(x)
    assert encoded.codec is Codec.NONE
    assert np.shares_memory(encoded.payload, x)
    assert plain(x).payload.tobytes() == encoded.payload.tobytes() == x.tobytes()


@pytest.mark.parametrize("text", LOSSY)
def test_unsent_values_stay_in_the_residual_until_a_step_without_a_codec(text: str) -> None:
    made, xs = encoder(text), [dense(seed) for seed in range(4)]
    arrived = [decoded(made.encode(x)) for x in xs[:3]]
    assert np.abs(np.sum(arrived, axis=0) - np.sum(xs[:3], axis=0)).max() > 1e-5
    made.use(CodecSpec(codec=Codec.NONE))
    arrived.append(decoded(made.encode(xs[3])))
    assert made.residual() is None
    assert np.abs(np.sum(arrived, axis=0) - np.sum(xs, axis=0)).max() < 1e-5


@pytest.mark.parametrize("text", LOSSY)
def test_without_feedback_there_is_no_residual(text: str) -> None:
    made = encoder(text, feedback=False)
    first, second = (made.encode(dense()).payload.tobytes() for _ in range(2))
    assert first == second
    assert made.residual() is None


def test_a_switch_to_another_codec_keeps_the_residual() -> None:
    texts = ("topk:0.05", "int8", "onebit", "fp16", "bf16", "none")
    made, total, arrived = encoder("none"), np.zeros(NUMEL), np.zeros(NUMEL)
    for seed, text in enumerate(texts):
        made.use(CodecSpec.parse(text))
        total += dense(seed)
        arrived += decoded(made.encode(dense(seed)))
    assert np.abs(arrived - total).max() < 1e-5
    assert made.residual() is None


def test_fp32_of_float64_keeps_the_dropped_digits_in_the_residual() -> None:
    made, x = encoder("fp32", dtype="float64"), dense(dtype="float64")
    arrived = decoded(made.encode(x), "float64")
    residual = made.residual()
    assert residual is not None and residual.any()
    assert np.array_equal(arrived + residual, x)


# --- error feedback ---------------------------------------------------------------------------------------------------


def test_the_residual_can_be_handed_over() -> None:
    made, other = encoder("onebit"), encoder("none")
    assert made.residual() is None
    made.encode(dense())
    taken = made.residual()
    assert taken is not None and taken.any()
    other.set_residual(taken.copy())
    assert np.array_equal(decoded(other.encode(dense(1))), dense(1) + taken)
    assert other.residual() is None


def test_a_shared_residual_stays_in_its_memory() -> None:
    shared, x = np.zeros(NUMEL, np.float32), dense()
    arrived = decoded(Encoder(CodecSpec.parse("int8"), NUMEL, "float32", shared=shared).encode(x))
    assert shared.any() and np.array_equal(arrived + shared, x)
    following = Encoder(NONE, NUMEL, "float32", shared=shared)
    assert np.array_equal(decoded(following.encode(arrived)), x)
    assert following.is_plain and not shared.any()


def test_a_zero_residual_counts_as_none() -> None:
    made = encoder("int8")
    made.set_residual(np.zeros(NUMEL, np.float32))
    assert made.residual() is None


def test_values_that_do_not_count_become_a_payload_of_no_elements() -> None:
    encoded = empty_payload(dense())
    assert (encoded.codec, encoded.payload.size) == (Codec.TOPK, 16)
    acc = dense(1)
    kernels.decode_accumulate(acc, [encoded.payload], [encoded.codec], [2.0])
    assert acc.tobytes() == dense(1).tobytes()
    few, double = dense()[:4], dense(dtype="float64")
    assert (empty_payload(few).codec, empty_payload(few).payload.tobytes()) == (Codec.NONE, few.tobytes())
    assert empty_payload(double).codec is Codec.NONE
