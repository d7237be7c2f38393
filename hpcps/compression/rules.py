"""Which codec each parameter's rule names. Pure: names and dtypes in, codec texts out."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase

from hpcps.compression.config import CompressionConfig
from hpcps.compression.spec import Codec, CodecSpec
from hpcps.core.plan import TensorSpec
from hpcps.errors import ConfigError

__all__ = ["AUTO", "CodecRules", "auto_candidates", "codec_of_replies", "codec_of_rows"]

AUTO = "auto"
"""The rule of a parameter whose codec is chosen while the job runs."""

_FLOAT64_CODECS = (Codec.NONE, Codec.FP32)
"""What float64 tensors can be encoded with; all other codecs read float32."""

_OF_ROWS = {
    Codec.FP16: Codec.FP16,
    Codec.BF16: Codec.BF16,
    Codec.INT8: Codec.INT8,
    Codec.ONEBIT: Codec.INT8,
    Codec.TOPK: Codec.INT8,
}
"""What a rule's codec means for rows of embedding tables; all others leave them as they are."""
_HALVES_PAY_BYTES_PER_S = 2.5e9
"""Over links of less, half the bytes save far more than it takes to make them."""

_NUM_NAMED = 3
"""Parameter names that an error shows."""


class CodecRules:
    """Find the rule of each parameter: the first whose pattern fits its name, ``none`` where none does."""

    def __init__(self, config: CompressionConfig) -> None:
        self._rules = tuple(zip(config.rules, config.parsed_rules(), strict=True))

    def decide(self, tensors: Sequence[TensorSpec], others: Collection[str] = ()) -> tuple[str, ...]:
        """Name the codec of each tensor: ``none``, ``fp16``, ``topk:0.01``, ..., or ``auto``.

        Args:
            tensors: the trainable tensors of an optimizer.
            others: names of those that other optimizers may have.

        Raises:
            ConfigError: a pattern fits no tensor, or a float64 tensor has a codec that reads float32.
        """
        for rule, (pattern, _) in self._rules:
            if not any(fnmatchcase(name, pattern) for name in (*others, *(spec.name for spec in tensors))):
                raise ConfigError(
                    f"cannot use rule {rule!r} of compression.rules: its pattern fits none of"
                    f" {len(tensors)} trainable parameters; {_nearest(pattern, tensors)}"
                )
        return tuple(self._codec_of(spec) for spec in tensors)

    def _codec_of(self, spec: TensorSpec) -> str:
        for rule, (pattern, text) in self._rules:
            if fnmatchcase(spec.name, pattern):
                if spec.dtype == "float64" and text != "auto" and CodecSpec.parse(text).codec not in _FLOAT64_CODECS:
                    raise ConfigError(
                        f"cannot use rule {rule!r} of compression.rules for parameter {spec.name!r}: got {text} for"
                        f" float64, need none, fp32 or auto; put {spec.name}=none before it"
                    )
                return text
        return "none"


def auto_candidates(config: CompressionConfig, dtype: str) -> tuple[CodecSpec, ...]:
    """What a tensor under the rule ``auto`` may be encoded with, in order of preference.

    Args:
        config: the settings.
        dtype: wire dtype of the tensor.
    """
    specs = [CodecSpec.parse(text) for text in config.auto_codecs]
    if dtype == "float64":
        return tuple(spec for spec in specs if spec.codec in _FLOAT64_CODECS)
    return tuple(spec for spec in specs if spec.codec is not Codec.FP32)  # for float32 that is none once more


def codec_of_replies(push: Codec) -> Codec:
    """How a server's optimizer sends the change of a shard to a group that pushes with a codec.

    Changes lie below the range of fp16. With top-k or one bit most parameters would lag many steps behind.
    """
    if push in (Codec.NONE, Codec.FP32):
        return Codec.NONE
    return Codec.BF16 if push in (Codec.FP16, Codec.BF16) else Codec.INT8


def codec_of_rows(rule: str, config: CompressionConfig, *, link_bytes_per_s: float) -> Codec:
    """How the rows of an embedding table travel, by the rule of its weight.

    Nobody keeps what a payload leaves out, as error feedback does for shards: it would take as much memory as the
    table. So they go as int8 where a rule names a codec with fewer digits, and ``auto`` takes fp16 at most.

    Args:
        rule: codec or ``auto``.
        config: the settings.
        link_bytes_per_s: rate of the slowest link between hosts; 0: there is one host.
    """
    if rule == AUTO:
        pays = 0 < link_bytes_per_s < _HALVES_PAY_BYTES_PER_S and "fp16" in config.auto_codecs
        return Codec.FP16 if pays else Codec.NONE
    return _OF_ROWS.get(CodecSpec.parse(rule).codec, Codec.NONE)


def _nearest(pattern: str, tensors: Sequence[TensorSpec]) -> str:
    """A hint with the names that a mistyped pattern may have meant."""
    names = list(dict.fromkeys(spec.name for spec in tensors))
    if not names:
        return "remove it"
    near = difflib.get_close_matches(pattern, names, n=_NUM_NAMED, cutoff=0.0)
    return f"correct it, the nearest are {', '.join(repr(name) for name in near)}"
