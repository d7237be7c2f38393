"""An example of a codec written in numpy: 4 bits per element, after one float32 scale."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpcps.core.codecs import CODECS, Codec, CodecEntry, register

ENTRY = CodecEntry(name="nibbles", number=200, wire_bytes=lambda numel, *_: 4 + -(-numel // 2), module=__name__)


def encode(values: np.ndarray, keep: int) -> np.ndarray:
    scale = np.float32(np.abs(values).max(initial=0) / 7 or 1)
    levels = np.append(np.rint(values / scale) + 8, [8] * (values.size % 2)).astype(np.uint8)
    return np.concatenate([np.array([scale]).view(np.uint8), levels[0::2] << 4 | levels[1::2]])


def decode(payload: np.ndarray, numel: int) -> np.ndarray:
    if payload.size != ENTRY.wire_bytes(numel, 4, 0):
        raise ValueError(f"cannot decode {payload.size} bytes of nibbles into {numel} elements")
    levels = np.stack([payload[4:] >> 4, payload[4:] & 15], axis=1).reshape(-1)[:numel]
    return (levels.astype(np.float32) - 8) * payload[:4].view(np.float32)


@contextmanager
def registered(**changes: Any) -> Iterator[Codec]:
    """Register the codec temporarily, with the given changes to its entry."""
    register(dataclasses.replace(ENTRY, **changes))
    try:
        yield Codec(ENTRY.number)
    finally:
        del CODECS[ENTRY.number]
