"""Settings of compression."""

from __future__ import annotations

import difflib
from dataclasses import dataclass

from hpcps.compression.spec import Codec, CodecSpec
from hpcps.core.fields import require, setting
from hpcps.errors import ConfigError

__all__ = ["CompressionConfig"]


def _codec_text(key: str, text: str, *, auto: bool) -> str:
    """A codec in its one spelling; ``auto`` where it is legal."""
    word = text.strip().lower()
    if word == "auto" and auto:
        return word
    try:
        return str(CodecSpec.parse(word))
    except ConfigError as error:
        names = [codec.name.lower() for codec in Codec] + ["auto"] * auto
        name, _, part = word.partition(":")
        near = [] if name in names else difflib.get_close_matches(name, names, n=1)
        if not near:
            raise ConfigError(f"cannot accept {key}: {error}") from None
        fixed = f"{near[0]}:{part}" if near[0] == "topk" and part else near[0]
        raise ConfigError(
            f"cannot accept {key}: got codec {text.strip()!r}, nearest is {near[0]!r}; write {fixed}"
        ) from None


@dataclass(frozen=True, slots=True, kw_only=True)
class CompressionConfig:
    """How gradients are encoded on their way to other hosts."""

    rules: tuple[str, ...] = setting(
        (),
        "PATTERN=CODEC by parameter name, the first that fits wins: none, fp32, fp16, bf16, int8, onebit, topk:0.01"
        " or auto; a parameter that none fits is sent as it is",
    )
    error_feedback: bool = setting(True, "what a lossy codec leaves out of one step is added to the next")
    where: str = setting(
        "auto",
        "gradients on a GPU are encoded there (device), by the host, or by who was quicker at the start (auto); so are"
        " replies, and the sums and steps of a server that has a GPU for itself",
    )
    replies: str = setting(
        "auto",
        "a server's optimizer replies to a compressed push with the compressed change of the parameters: on, off, or"
        " auto: where the job has links between hosts",
    )
    auto_codecs: tuple[str, ...] = setting(
        ("none", "fp16", "int8", "topk:0.01"), "codecs that auto chooses among, in order of preference; none is needed"
    )
    max_error: float = setting(
        0.0, "without error feedback, largest relative L2 error of a codec that auto takes, 0 or more; 0: no bound"
    )
    min_gain_frac: float = setting(0.1, "auto leaves none only to save more than this part of an exchange, 0 to 1")
    switch_gain_frac: float = setting(
        0.05, "auto leaves one codec for another only to save more than this part of an exchange, 0 to 1"
    )
    hold_steps: int = setting(20, "steps between two switches of auto, at least 1; it goes back to none at any time")

    def __post_init__(self) -> None:
        self.parsed_rules()
        places = ("auto", "device", "host")
        require(self.where in places, "compression.where", self.where, " or ".join(places), "choose one")
        ways = ("auto", "on", "off")
        require(self.replies in ways, "compression.replies", self.replies, " or ".join(ways), "choose one")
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
        for name in ("min_gain_frac", "switch_gain_frac"):
            value = getattr(self, name)
            require(0 <= value < 1, f"compression.{name}", value, "0 to below 1", "try 0.05")
        require(self.max_error >= 0, "compression.max_error", self.max_error, "0 or more", "try 0.01")
        require(self.hold_steps >= 1, "compression.hold_steps", self.hold_steps, "at least 1", "raise it")

    def parsed_rules(self) -> tuple[tuple[str, str], ...]:
        """Pattern and codec of each rule; the codec in its one spelling, or ``auto``."""
        key = "compression.rules"
        pairs = []
        for rule in self.rules:
            pattern, equals, codec = rule.rpartition("=")
            require(bool(equals and pattern.strip()), key, rule, "PATTERN=CODEC", "write for example *=fp16")
            pairs.append((pattern.strip(), _codec_text(key, codec, auto=True)))
        return tuple(pairs)
