"""Top-k on a device: the kernel sequences that encode and decode a payload.

``cuda_src/topk.cuh`` describes the kernels. Encoding reads nothing back to the host between kernels.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcps.kernels.gpu.arrays import ArrayModule, DeviceArray, to_host
from hpcps.kernels.gpu.module import Launcher, num_tiles
from hpcps.kernels.reference.topk import header_error

__all__ = ["DeviceTopk", "PayloadScan"]

_BINS = 2048
_NUM_LEVELS = 3
_HEADER_BYTES = 16
_HISTOGRAM_BLOCKS = 512
"""Maximum histogram blocks, about 4 per multiprocessor of a large GPU; each merges 2048 bins when it ends."""
_STATE_SCANNED = 9
_STATE_GAP_BYTES = 10
_READ_SOUND, _READ_COUNT, _READ_SPAN, _READ_WORDS = 4, 6, 7, 8
"""Word indices in the kernel states; see ``cuda_src``."""


@dataclass(frozen=True, slots=True)
class PayloadScan:
    """The result of validating a payload on the device.

    Args:
        payload: uint8.
        numel: the expected number of encoded elements.
        tile_counts: number of gaps before each tile of gap bytes.
        tile_spans: number of elements before each tile.
        state: the header words and the validity flag.
    """

    payload: DeviceArray
    numel: int
    tile_counts: Any
    tile_spans: Any
    state: Any

    def problem(self) -> str:
        """Wait for the device; return why the payload is invalid, or an empty string."""
        words = to_host(self.state)
        header = words[:_READ_SOUND].astype("<u4")
        problem = header_error(header.view(np.uint8), self.payload.size, self.numel)
        if problem or words[_READ_SOUND]:
            return problem
        count, gap_bytes, _, _ = header.tolist()
        damaged = f"topk payload of {self.payload.size} bytes for {self.numel} elements is damaged: "
        return f"{damaged}its {gap_bytes} gap bytes are not {count} gaps in {self.numel} elements"


class DeviceTopk:
    """Top-k on one device.

    Args:
        xp: ``cupy``, or ``numpy`` with a module that runs the kernels on the host.
        kernels: launches the kernels of ``cuda_src``.
    """

    def __init__(self, xp: ArrayModule, kernels: Launcher) -> None:
        self._xp = xp
        self._kernels = kernels

    def encode(self, x: DeviceArray, out: DeviceArray, residual: Any, keep: int, state: Any) -> None:
        """Queue an encoding. The caller has checked all sizes.

        Args:
            x: float32.
            out: uint8, large enough for the largest payload.
            residual: float32, same length as x, or a null address.
            keep: elements to send, 1 to x.size; 0 if x is empty.
            state: zeroed words that the kernels fill in.
        """
        xp = self._xp
        kernels = self._kernels
        numel = np.int64(x.size)
        tiles = num_tiles(x.size)
        sent_tiles = num_tiles(keep)
        bins = xp.zeros(_NUM_LEVELS * _BINS, np.uint32)
        for level in range(_NUM_LEVELS):
            own = bins[level * _BINS : (level + 1) * _BINS]
            counted = (x, residual, numel, np.int32(level), state, own)
            kernels.launch("topk_histogram", min(tiles, _HISTOGRAM_BLOCKS), *counted)
            kernels.launch("topk_choose", 1, own, np.int32(level), np.int64(keep), state)
        tile_counts = xp.empty(tiles, np.uint64)
        kernels.launch("topk_count", tiles, x, residual, numel, state, tile_counts)
        kernels.scan(tile_counts, state[_STATE_SCANNED : _STATE_SCANNED + 1])
        indices = xp.empty(keep, np.uint32)
        halves = xp.empty(keep, np.uint16)
        tile_bytes = xp.empty(sent_tiles, np.uint64)  # allocate everything before the residual changes
        found = (tile_counts, np.int64(keep), indices, halves)
        kernels.launch("topk_compact", tiles, x, residual, numel, state, *found)
        kernels.launch("topk_measure", sent_tiles, indices, state, tile_bytes)
        kernels.scan(tile_bytes, state[_STATE_GAP_BYTES : _STATE_GAP_BYTES + 1])
        kernels.launch("topk_write", sent_tiles, indices, halves, tile_bytes, state, out)

    def scan(self, payload: DeviceArray, numel: int) -> PayloadScan:
        """Queue the validation of an untrusted uint8 payload that should encode ``numel`` elements."""
        tiles = num_tiles(payload.size - _HEADER_BYTES)
        counts = self._xp.empty(tiles, np.uint64)
        spans = self._xp.empty(tiles, np.uint64)
        state = self._xp.zeros(_READ_WORDS, np.uint64)
        if payload.size >= _HEADER_BYTES:
            sizes = (payload, np.int64(payload.size), np.int64(numel))
            self._kernels.launch("topk_survey", tiles, *sizes, counts, spans, state)
            self._kernels.scan(counts, state[_READ_COUNT : _READ_COUNT + 1])
            self._kernels.scan(spans, state[_READ_SPAN : _READ_SPAN + 1])
            self._kernels.launch("topk_check", 1, *sizes, state)
        return PayloadScan(payload, numel, counts, spans, state)

    def add(self, acc: DeviceArray, scan: PayloadScan, weight: np.float32, *, assign: bool) -> None:
        """Add the weighted values of a valid payload to ``acc``.

        Args:
            acc: float32.
            scan: the payload's validation result, without errors.
            weight: multiplies the values.
            assign: overwrite acc; elements that are not in the payload become +0.
        """
        if assign:
            acc.fill(0)
        payload = scan.payload
        sizes = (acc, np.int64(scan.numel), payload, np.int64(payload.size))
        args = (*sizes, scan.tile_counts, scan.tile_spans, weight, np.int32(assign))
        self._kernels.launch("topk_add", num_tiles(payload.size - _HEADER_BYTES), *args)
