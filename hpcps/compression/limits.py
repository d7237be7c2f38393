"""Codecs that do not suit what a script does, and which ones the two-hop exchange uses in their place.

The exchange encodes a gradient before the script has unscaled it, and before the script has decided to step with it.
"""

from __future__ import annotations

from collections import deque

from hpcps.compression.spec import Codec, CodecSpec

__all__ = ["LARGE_GRADIENT", "CodecLimits"]

LARGE_GRADIENT = 256.0
"""A first gradient with a larger element has been scaled, and sums of it may leave the range of fp16."""
_NUM_DISCARDS, _WITHIN_ROUNDS = 3, 200
"""So many runs of discarded gradients are a habit; a loss scaler discards one in about 2,000."""


class CodecLimits:
    """Follows one script. Each ``note`` returns True if the codecs are others from now on."""

    def __init__(self) -> None:
        self._is_scaled = False
        self._discards: deque[int] = deque(maxlen=_NUM_DISCARDS)
        self._last_discard = -2
        self._discards_often = False

    def note_scaled(self) -> bool:
        """Gradients are multiplied by a loss scale or by weights of the script's own."""
        before, self._is_scaled = self._is_scaled, True
        return not before

    def note_discard(self, number: int) -> bool:
        """A summed gradient, by its number, made no step: all residuals are cleared."""
        if number > self._last_discard + 1:
            self._discards.append(number)
        self._last_discard, before = number, self._discards_often
        self._discards_often |= len(self._discards) == _NUM_DISCARDS and number - self._discards[0] <= _WITHIN_ROUNDS
        return self._discards_often and not before

    def decide(self, codec: str) -> tuple[str, str]:
        """The codec to use for one, and why if it is another."""
        kind = CodecSpec.parse(codec).codec
        if kind is Codec.FP16 and self._is_scaled:
            return "bf16", "gradients are scaled, and may leave the range of fp16"
        if kind in (Codec.TOPK, Codec.ONEBIT) and self._discards_often:
            return "int8", f"{codec} needs its residuals, which every gradient that makes no step clears"
        return codec, ""
