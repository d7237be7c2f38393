"""The codecs: their names, wire numbers and payload sizes."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from hpcps.errors import ConfigError

__all__ = ["Codec", "CodecSpec"]


class Codec(enum.IntEnum):
    """How a payload is encoded; the number is the one on the wire. ``cuda_src/elements.h`` has the formats."""

    NONE = 0
    """The values as they are, in the shard's dtype."""
    FP32 = 1
    FP16 = 2
    BF16 = 3
    INT8 = 4
    ONEBIT = 5
    TOPK = 6


_BLOCK = 256
"""Elements that share a scale (int8, onebit)."""
_TOPK_HEADER_BYTES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecSpec:
    """A codec with its setting, and what others must know of it without running it.

    Args:
        codec: which.
        keep_frac: part of the elements that top-k sends, above 0 to 1; 0 for all other codecs.
    """

    codec: Codec
    keep_frac: float = 0.0

    def __post_init__(self) -> None:
        fits = 0 < self.keep_frac <= 1 if self.codec is Codec.TOPK else self.keep_frac == 0
        if not fits:
            raise ConfigError(
                f"cannot use codec {self.codec.name.lower()} with part {self.keep_frac:g}: need above 0 to 1 for topk"
                " and none for the others; write for example topk:0.01"
            )

    @classmethod
    def parse(cls, text: str) -> CodecSpec:
        """Read ``none``, ``fp32``, ``fp16``, ``bf16``, ``int8``, ``onebit``, ``topk`` or ``topk:0.05``.

        Raises:
            ConfigError: anything else.
        """
        name, colon, part = text.strip().lower().partition(":")
        try:
            codec = Codec[name.upper()]
            keep_frac = float(part) if colon else 0.01 if codec is Codec.TOPK else 0.0
        except (KeyError, ValueError):
            names = ", ".join(each.name.lower() for each in Codec)
            raise ConfigError(f"cannot read codec {text!r}: need one of {names}; write for example topk:0.01") from None
        return cls(codec=codec, keep_frac=keep_frac)

    def __str__(self) -> str:
        name = self.codec.name.lower()
        return f"{name}:{self.keep_frac!r}" if self.codec is Codec.TOPK else name

    @property
    def lossless(self) -> bool:
        """True if what is decoded equals what was encoded, bit for bit (fp32: of a float32 shard)."""
        return self.codec in (Codec.NONE, Codec.FP32)

    def keep(self, numel: int) -> int:
        """Elements that top-k aims at, at least 1 of any; 0 for all other codecs."""
        return min(numel, max(1, round(self.keep_frac * numel))) if self.keep_frac else 0

    def wire_bytes(self, numel: int, itemsize: int = 4) -> int:
        """Largest payload of so many elements.

        Args:
            numel: elements, 0 or more.
            itemsize: bytes of an element of the shard; only none follows it.
        """
        num_blocks = -(-numel // _BLOCK)
        if self.codec is Codec.NONE:
            return numel * itemsize
        if self.codec is Codec.FP32:
            return numel * 4
        if self.codec in (Codec.FP16, Codec.BF16):
            return numel * 2
        if self.codec is Codec.INT8:
            return num_blocks + numel
        if self.codec is Codec.ONEBIT:
            return 4 * num_blocks + -(-numel // 8)
        most = self.keep(numel) * 51 // 50  # 2 % more than asked
        gap_bytes = min(5 * most, most + numel // 127)
        return _TOPK_HEADER_BYTES + gap_bytes + 2 * most
