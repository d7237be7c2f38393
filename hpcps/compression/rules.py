"""Maps parameters to codecs according to ``compression.rules``. Pure: names, dtypes and rates in, codecs out.

In the two-hop exchange, codecs that are unsafe for the training script are replaced.
The exchange encodes a gradient before the script has unscaled it and before the script has decided whether to step.
"""

from __future__ import annotations

import difflib
from collections import deque
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import CODECS, NONE, Codec, CodecSpec
from hpcps.core.config import CompressionConfig
from hpcps.core.layout import WIRE_DTYPES, TensorSpec
from hpcps.core.units import counted
from hpcps.errors import ConfigError

__all__ = [
    "AUTO",
    "BREAK_EVEN_BYTES_PER_S",
    "CodecLimits",
    "CodecRules",
    "choose_codec",
    "codec_of_responses",
    "codec_of_rows",
    "default_codec",
]

AUTO = "auto"
"""The rule for parameters whose codec follows the link; see `choose_codec`."""

BREAK_EVEN_BYTES_PER_S = 10e9 / 8
"""The link rate above which int8 takes more CPU time than it saves on the link; from ``make bench ONLY=cpu``."""
_CPU_S_PER_BYTE = 0.75 / BREAK_EVEN_BYTES_PER_S
"""Encoding and decoding, per uncompressed byte. Memory bandwidth limits the dense codecs, so all take about as long."""
_MIN_GAIN_S = 0.001
"""A smaller gain per gradient does not justify a lossier codec."""

_FLOAT64_CODECS = (Codec.NONE, Codec.FP32)
"""The codecs that accept float64; all others need float32."""

_FP16_ROWS_BYTES_PER_S = 2.5e9
"""On slower links, fp16 rows save far more transfer time than the conversion takes."""

_NUM_DISCARDS, _WITHIN_ROUNDS = 3, 200
"""This many runs of discarded gradients within this many rounds count as frequent. A loss scaler discards about one
gradient in 2,000.
"""


class CodecRules:
    """Finds each parameter's codec: that of the first rule that matches its name, else ``none``."""

    def __init__(self, config: CompressionConfig) -> None:
        self._rules = tuple(zip(config.rules, config.parsed_rules(), strict=True))

    def decide(self, tensors: Sequence[TensorSpec], others: Collection[str] = ()) -> tuple[str, ...]:
        """Return the codec of each tensor: ``none``, ``fp16``, ``topk:0.01``, ..., or ``auto``.

        Args:
            tensors: the trainable tensors of one optimizer.
            others: names of tensors that may belong to other optimizers.

        Raises:
            ConfigError: a pattern matches no tensor, or a float64 tensor gets a codec that needs float32.
        """
        for rule, (pattern, _) in self._rules:
            if not any(fnmatchcase(name, pattern) for name in (*others, *(spec.name for spec in tensors))):
                raise ConfigError(
                    f"cannot use rule {rule!r} of compression.rules: its pattern matches none of"
                    f" {counted(len(tensors), 'trainable parameter')}; {_nearest(pattern, tensors)}"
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


def default_codec(sync_mode: str) -> str:
    """Return the codec of a job without rules. Sync mode stays exact."""
    return "none" if sync_mode == "sync" else AUTO


def choose_codec(config: CompressionConfig, numel: int, dtype: str, link_bytes_per_s: float) -> CodecSpec:
    """Return the codec of ``auto`` for one link: the one with the least link time plus CPU time, if its gain is clear.

    A transfer counts in full even where backward could hide it, because its bytes take CPU time from backward. No step
    time enters, so the choice holds from the first step and is the same in every run.

    Args:
        config: the candidates in order of preference, and the gains that they need.
        numel: the elements of a gradient that have the rule ``auto``.
        dtype: their wire dtype.
        link_bytes_per_s: the link's bandwidth; 0 if there is none.
    """
    if not link_bytes_per_s:
        return NONE
    raw_bytes = numel * WIRE_DTYPES[dtype]
    best, best_s = NONE, raw_bytes / link_bytes_per_s
    for spec in map(CodecSpec.parse, config.auto_codecs):
        if dtype == "float64" and spec.codec not in _FLOAT64_CODECS:
            continue
        seconds = spec.wire_bytes(numel, WIRE_DTYPES[dtype]) / link_bytes_per_s + raw_bytes * _CPU_S_PER_BYTE
        gain_frac = config.min_gain_frac if best == NONE else config.switch_gain_frac
        is_faster = best_s - seconds > max(gain_frac * best_s, _MIN_GAIN_S)
        if is_faster and (config.error_feedback or _error_of(spec, dtype) <= config.max_error):
            best, best_s = spec, seconds
    return best


def _error_of(spec: CodecSpec, dtype: str) -> float:
    """Return a codec's relative L2 error on normally distributed values."""
    values = np.random.default_rng(0).standard_normal(1 << 14).astype(dtype)
    residual = np.zeros_like(values)
    out = np.empty(spec.wire_bytes(values.size, values.itemsize), np.uint8)
    dispatch.encode(spec.codec, values, out, residual=residual, keep=spec.keep(values.size))
    return float(np.linalg.norm(residual) / np.linalg.norm(values))


def codec_of_responses(push: Codec) -> Codec:
    """Return the codec for the parameter deltas that a server sends to a group that pushes with ``push``."""
    return Codec(CODECS[push].response_codec)


def codec_of_rows(rule: str, config: CompressionConfig, *, link_bytes_per_s: float) -> Codec:
    """Return the codec for the rows of an embedding table, given the rule of its weight.

    Rows have no error feedback, because the residual would be as large as the table. Codecs that are lossier than int8
    are therefore replaced by int8, and ``auto`` chooses fp16 at most, and only if the user has asked for it.

    Args:
        rule: a codec or ``auto``.
        config: the settings.
        link_bytes_per_s: bandwidth of the slowest link between hosts; 0 for a single host.
    """
    if rule == AUTO:
        is_faster = 0 < link_bytes_per_s < _FP16_ROWS_BYTES_PER_S and "fp16" in config.auto_codecs
        return Codec.FP16 if is_faster and config.rules else Codec.NONE
    return CODECS[CodecSpec.parse(rule).codec].row_codec


def _nearest(pattern: str, tensors: Sequence[TensorSpec]) -> str:
    """Return a hint with the parameter names closest to a mistyped pattern."""
    names = list(dict.fromkeys(spec.name for spec in tensors))
    if not names:
        return "remove it"
    near = difflib.get_close_matches(pattern, names, cutoff=0.0)
    return f"the closest names are {', '.join(repr(name) for name in near)}"


class CodecLimits:
    """Observes one training script. Each ``note_*`` method returns True if the choice of codecs changes."""

    def __init__(self) -> None:
        self._is_scaled = False
        self._discards: deque[int] = deque(maxlen=_NUM_DISCARDS)
        self._last_discard = -2
        self._discards_often = False

    def note_scaled(self) -> bool:
        """Record that gradients are multiplied by a loss scale or by the script's own weights."""
        before = self._is_scaled
        self._is_scaled = True
        return not before

    def note_discard(self, number: int) -> bool:
        """Record that the summed gradient ``number`` was discarded, which clears all residuals."""
        if number > self._last_discard + 1:
            self._discards.append(number)
        self._last_discard, before = number, self._discards_often
        self._discards_often |= len(self._discards) == _NUM_DISCARDS and number - self._discards[0] <= _WITHIN_ROUNDS
        return self._discards_often and not before

    def decide(self, codec: str) -> tuple[str, str]:
        """Return the codec to use instead of ``codec``, and the reason if it differs."""
        kind = CodecSpec.parse(codec).codec
        if kind is Codec.FP16 and self._is_scaled:
            return "bf16", "gradients are scaled and may overflow fp16"
        if CODECS[kind].needs_feedback and self._discards_often:
            return "int8", f"{codec} needs its residuals, which every skipped step clears"
        return codec, ""
