"""The matching of compression rules to parameters."""

from __future__ import annotations

import pytest

from hpcps.compression.rules import CodecRules, choose_codec, codec_of_rows
from hpcps.core.codecs import Codec
from hpcps.core.config import CompressionConfig
from hpcps.core.layout import TensorSpec
from hpcps.errors import ConfigError

NAMES = ("embedding.weight", "layers.0.weight", "layers.0.bias", "head.weight", "head.bias")


def tensors(*names: str, dtype: str = "float32") -> list[TensorSpec]:
    return [TensorSpec(name=name, numel=8, dtype=dtype, param_group=0) for name in names]


def decide(*rules: str, specs: list[TensorSpec] | None = None) -> tuple[str, ...]:
    return CodecRules(CompressionConfig(rules=rules)).decide(tensors(*NAMES) if specs is None else specs)


RULES = [
    ((), ("none", "none", "none", "none", "none")),
    (("*=auto",), ("auto", "auto", "auto", "auto", "auto")),
    (("embedding.*=fp16", "*=fp32"), ("fp16", "fp32", "fp32", "fp32", "fp32")),
    (("*.bias=none", "head.*=topk:0.05", "*=INT8"), ("int8", "int8", "none", "topk:0.05", "none")),
    (("*.bias=topk",), ("none", "none", "topk:0.01", "none", "topk:0.01")),
    (("*=bf16", "head.bias=none"), ("bf16", "bf16", "bf16", "bf16", "bf16")),
    (("layers.[0-9].*=onebit",), ("none", "onebit", "onebit", "none", "none")),
]


@pytest.mark.parametrize(("rules", "expected"), RULES)
def test_the_first_matching_rule_wins(rules: tuple[str, ...], expected: tuple[str, ...]) -> None:
    assert decide(*rules) == expected


def test_a_pattern_without_a_match_is_an_error_with_suggestions() -> None:
    with pytest.raises(ConfigError) as caught:
        decide("*.bias=none", "embeding.weight=fp16")
    assert str(caught.value) == (
        "cannot use rule 'embeding.weight=fp16' of compression.rules: its pattern matches none of 5 trainable"
        " parameters; the closest names are 'embedding.weight', 'head.weight', 'layers.0.weight'"
    )
    with pytest.raises(ConfigError, match="matches none of 5 .*'embedding.weight'"):
        decide("Embedding.*=fp16")
    with pytest.raises(ConfigError, match=r"matches none of 0 trainable parameters; remove it"):
        decide("*=fp16", specs=[])


@pytest.mark.parametrize("codec", ["none", "fp32", "auto"])
def test_float64_accepts_codecs_that_read_float64(codec: str) -> None:
    assert decide(f"*={codec}", specs=tensors("w", dtype="float64")) == (codec,)


@pytest.mark.parametrize("codec", ["fp16", "bf16", "int8", "onebit", "topk:0.1"])
def test_float64_refuses_codecs_that_read_float32(codec: str) -> None:
    specs = [*tensors("v"), *tensors("w", dtype="float64")]
    with pytest.raises(ConfigError) as caught:
        decide(f"*={codec}", specs=specs)
    assert str(caught.value) == (
        f"cannot use rule '*={codec}' of compression.rules for parameter 'w': got {codec} for float64, need none, fp32"
        " or auto; put w=none before it"
    )
    assert decide("w=none", f"*={codec}", specs=specs) == (codec, "none")


@pytest.mark.parametrize(
    ("gbit", "numel", "dtype", "settings", "expected"),
    [
        (0, 10**8, "float32", {}, "none"),
        (0.25, 10**6, "float32", {}, "int8"),
        (5, 10**8, "float32", {}, "int8"),
        (10, 10**8, "float32", {}, "none"),  # the CPU would take as long as the link saves
        (1, 10**5, "float32", {}, "fp16"),  # int8 would save less than a further millisecond
        (1, 10**4, "float32", {}, "none"),
        (5, 10**8, "float32", {"min_gain_frac": 0.5}, "none"),
        (1, 10**8, "float32", {"switch_gain_frac": 0.5}, "fp16"),
        (1, 10**8, "float32", {"auto_codecs": ("none", "fp32", "int8", "topk")}, "topk:0.01"),
        (1, 10**8, "float32", {"error_feedback": False, "max_error": 0.001}, "fp16"),
        (1, 10**8, "float32", {"error_feedback": False, "max_error": 0.02}, "int8"),
        (1, 10**8, "float64", {}, "none"),
        (1, 10**8, "float64", {"auto_codecs": ("none", "fp32", "int8")}, "fp32"),
    ],
)
def test_auto_weighs_link_time_against_cpu_time(gbit, numel, dtype, settings, expected) -> None:
    assert str(choose_codec(CompressionConfig(**settings), numel, dtype, gbit * 1e9 / 8)) == expected


def test_the_default_of_hybrid_mode_leaves_rows_alone() -> None:
    assert codec_of_rows("auto", CompressionConfig(), link_bytes_per_s=1e6) is Codec.NONE


@pytest.mark.parametrize(
    ("rule", "link_bytes_per_s", "expected"),
    [
        ("none", 1e8, "none"),
        ("fp16", 0, "fp16"),
        ("bf16", 0, "bf16"),
        ("int8", 0, "int8"),
        ("onebit", 0, "int8"),
        ("topk:0.01", 0, "int8"),
        ("auto", 0, "none"),
        ("auto", 1.25e8, "fp16"),
        ("auto", 1e10, "none"),
    ],
)
def test_rows_of_tables_keep_at_least_the_digits_of_int8(rule: str, link_bytes_per_s: float, expected: str) -> None:
    found = codec_of_rows(rule, CompressionConfig(rules=(rule,)), link_bytes_per_s=link_bytes_per_s)
    assert found is Codec[expected.upper()]
