"""Replaces codecs that are unsafe for the training script in the two-hop exchange.

The exchange encodes a gradient before the script has unscaled it and before the script has decided whether to step.
"""

from __future__ import annotations

from collections import deque

from hpcps.core.codecs import CODECS, Codec, CodecSpec

__all__ = ["LARGE_GRADIENT", "CodecLimits"]

LARGE_GRADIENT = 256.0
"""A first gradient with a larger element is assumed to be scaled; its sums may overflow fp16."""
_NUM_DISCARDS, _WITHIN_ROUNDS = 3, 200
"""This many runs of discarded gradients within this many rounds count as frequent. A loss scaler discards about one
gradient in 2,000.
"""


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
