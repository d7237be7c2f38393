"""A codec with its parameter, as the settings and policies see it. Imports neither numpy nor torch."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.compression.registry import CODECS, Codec
from hpcps.errors import ConfigError

__all__ = ["Codec", "CodecSpec", "codec_names"]


def codec_names() -> dict[str, Codec]:
    """Return all registered codecs by name, in the order of their wire numbers."""
    return {entry.name: Codec(number) for number, entry in sorted(CODECS.items())}


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecSpec:
    """A codec and its parameter.

    Args:
        codec: a registered codec.
        keep_frac: fraction of the elements that a sparse codec such as top-k sends, in (0, 1]; 0 for dense codecs.
    """

    codec: Codec
    keep_frac: float = 0.0

    def __post_init__(self) -> None:
        entry = CODECS[self.codec]
        if not (0 < self.keep_frac <= 1 if entry.default_keep_frac else self.keep_frac == 0):
            raise ConfigError(
                f"cannot use codec {entry.name} with fraction {self.keep_frac:g}: need one in (0, 1] for a sparse codec"
                " and none for a dense one; write for example topk:0.01"
            )

    @classmethod
    def parse(cls, text: str) -> CodecSpec:
        """Parse ``NAME`` or ``NAME:FRACTION``, such as ``int8``, ``topk`` or ``topk:0.05``.

        Raises:
            ConfigError: the name is unknown or the fraction is invalid.
        """
        name, colon, fraction = text.strip().lower().partition(":")
        try:
            entry = next(entry for entry in CODECS.values() if entry.name == name)
            keep_frac = float(fraction) if colon else entry.default_keep_frac
        except (StopIteration, ValueError):
            names = ", ".join(codec_names())
            raise ConfigError(f"cannot read codec {text!r}: need one of {names}; write for example topk:0.01") from None
        return cls(codec=Codec(entry.number), keep_frac=keep_frac)

    def __str__(self) -> str:
        name = CODECS[self.codec].name
        return f"{name}:{self.keep_frac!r}" if self.keep_frac else name

    @property
    def lossless(self) -> bool:
        """Whether decoding restores the input bit for bit (for fp32: of a float32 shard)."""
        return self.codec in (Codec.NONE, Codec.FP32)

    def keep(self, numel: int) -> int:
        """Return how many elements a sparse codec sends: at least 1 of a non-empty array; 0 for dense codecs."""
        return min(numel, max(1, round(self.keep_frac * numel))) if self.keep_frac else 0

    def wire_bytes(self, numel: int, itemsize: int = 4) -> int:
        """Return the maximum payload size for ``numel`` elements; only ``none`` depends on ``itemsize``."""
        entry = CODECS[self.codec]
        return entry.wire_bytes(numel, itemsize, self.keep(numel)) + bool(entry.module)  # the status byte of `dispatch`
