"""The compression settings."""

from __future__ import annotations

import contextlib
import difflib
from dataclasses import dataclass
from typing import Literal

from hpcps.core.codecs import CodecSpec, codec_names
from hpcps.core.config.deprecated import accepts_deprecated
from hpcps.core.config.fields import Count, Fraction, NonNegative, require, setting, validated
from hpcps.errors import ConfigError

__all__ = ["CompressionConfig"]


def _codec_text(key: str, text: str, *, auto: bool) -> str:
    """Return the canonical spelling of a codec; accept ``auto`` only if the argument allows it."""
    word = text.strip().lower()
    if word == "auto" and auto:
        return word
    try:
        return str(CodecSpec.parse(word))
    except ConfigError as error:
        names = [*codec_names()] + ["auto"] * auto
        name, _, fraction = word.partition(":")
        near = [] if name in names else difflib.get_close_matches(name, names, n=1)
        if not near:
            raise ConfigError(f"cannot accept {key}: {error}") from None
        fixed = near[0]
        with contextlib.suppress(ConfigError):  # keep the fraction only if that codec accepts it
            fixed = str(CodecSpec.parse(f"{fixed}:{fraction}"))
        raise ConfigError(
            f"cannot accept {key}: got codec {text.strip()!r}, nearest is {near[0]!r}; write {fixed}"
        ) from None


@accepts_deprecated("compression")
@validated("compression")
@dataclass(frozen=True, slots=True, kw_only=True)
class CompressionConfig:
    """Compression of the gradients and parameter updates that are sent between hosts."""

    rules: tuple[str, ...] = setting(
        (),
        "a CODEC for all parameters, or PATTERN=CODEC rules on their names; the first match wins and unmatched"
        " parameters are not compressed."
        f" CODEC is auto or one of {', '.join(codec_names())}; topk:0.01 sends the largest 1 %",
    )
    error_feedback: bool = setting(True, "add the compression error of each step to the next step's gradient")
    where: Literal["auto", "device", "host"] = setting(
        "auto",
        "where GPU gradients are encoded: device, host, or auto (whichever is faster at startup); also applies to"
        " responses, and to the sums and optimizer steps of a server with a dedicated GPU",
    )
    responses: Literal["auto", "on", "off"] = setting(
        "auto",
        "with the optimizer on the servers, respond to a compressed push with a compressed parameter delta: on, off,"
        " or auto (on if the job spans several hosts)",
    )
    auto_codecs: tuple[str, ...] = setting(
        ("none", "fp16", "int8", "topk:0.01"), "candidates of the auto codec, in order of preference; must include none"
    )
    max_error: NonNegative = setting(
        0.0,
        "maximum relative L2 error of a codec that auto may choose without error feedback; 0: no limit",
        example="0.01",
    )
    min_gain_frac: Fraction = setting(
        0.1, "fraction of the exchange time that a codec must save before auto starts to compress"
    )
    switch_gain_frac: Fraction = setting(
        0.05, "fraction of the exchange time that a codec must save before auto switches codecs"
    )
    hold_steps: Count = setting(
        20, "minimum steps before auto switches codecs again; it can stop compressing at any time"
    )

    def __post_init__(self) -> None:
        self.parsed_rules()
        key = "compression.auto_codecs"
        codecs = [_codec_text(key, text, auto=False) for text in self.auto_codecs]
        require("none" in codecs, key, self.auto_codecs, "none among them", "add none")
        require(len(set(codecs)) == len(codecs), key, self.auto_codecs, "each codec once", "leave one out")
        bounded = self.error_feedback or self.max_error > 0
        chooses = any(codec == "auto" for _, codec in self.parsed_rules())
        require(
            bounded or not chooses,
            "compression.max_error",
            self.max_error,
            "above 0 for auto without error feedback, or a codec might lose most of each gradient",
            "try 0.01, or leave compression.error_feedback on",
        )

    def may_be_lossy(self) -> bool:
        """Whether any rule names a lossy codec or ``auto``."""
        return self.forces_lossy() or any(codec == "auto" for _, codec in self.parsed_rules())

    def forces_lossy(self) -> bool:
        """Whether any rule names a lossy codec, which is used however fast the links are."""
        return any(codec != "auto" and not CodecSpec.parse(codec).lossless for _, codec in self.parsed_rules())

    def parsed_rules(self) -> tuple[tuple[str, str], ...]:
        """Return the pattern and the codec of each rule; the codec is ``auto`` or in its canonical spelling."""
        key = "compression.rules"
        pairs = []
        for rule in self.rules:
            pattern, equals, codec = rule.rpartition("=")
            pattern = pattern if equals else "*"
            require(bool(pattern.strip()), key, rule, "PATTERN=CODEC", "write for example *=fp16")
            pairs.append((pattern.strip(), _codec_text(key, codec, auto=True)))
        return tuple(pairs)
