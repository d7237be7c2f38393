"""The built-in codecs on float32 device arrays.

The whole payload is built on the device, so nothing else is copied to the host. Results are bit-identical to the CPU's,
except for NaN payload bits. A wrong array type raises ``TypeError`` and a wrong size ``ValueError``, before any effect.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np

from hpcps.kernels.gpu.arrays import ArrayModule, DeviceArray, address_of, to_host
from hpcps.kernels.gpu.module import KernelModule, Launcher, num_tiles
from hpcps.kernels.reference.codecs import NAMES, payload_bytes
from hpcps.kernels.reference.topk import header_error

__all__ = ["DeviceCodecs"]

_FP32 = 1
_TOPK = 6
_TOPK_MAX_ELEMS = 0xFFFFFFFF
_STATE_WORDS = 11

_BINS = 2048
_NUM_LEVELS = 3
_HEADER_BYTES = 16
_HISTOGRAM_BLOCKS = 512
"""Maximum histogram blocks, about 4 per multiprocessor of a large GPU; each merges 2048 bins when it ends."""
_STATE_SCANNED = 9
_STATE_GAP_BYTES = 10
_READ_SOUND, _READ_COUNT, _READ_SPAN, _READ_WORDS = 4, 6, 7, 8
"""Word indices in the kernel states; see ``cuda_src``."""


class DeviceCodecs:
    """The codecs on one device.

    Args:
        xp: ``cupy``, or ``numpy`` with a module that runs the kernels on the host.
        module: the kernels.
    """

    def __init__(self, xp: ArrayModule, module: KernelModule) -> None:
        self._xp = xp
        self._kernels = Launcher(module)
        self._topk = DeviceTopk(xp, self._kernels)

    def begin(
        self, codec: int, x: DeviceArray, out: DeviceArray, *, residual: DeviceArray | None = None, keep: int = 0
    ) -> Any:
        """Queue the encoding of x + residual and the update of the residual on the current stream.

        Args:
            codec: wire number.
            x: float32 device array.
            out: uint8, large enough for the largest payload.
            residual: float32, same length as x; None for no error feedback.
            keep: elements that top-k sends, 1 to x.size.

        Returns: uint64 words that the kernels write: the size of a top-k payload, and the non-finite count.
        """
        _check_encode(codec, x, out, residual, keep)
        state = self._xp.zeros(_STATE_WORDS, np.uint64)
        residual_arg = np.uint64(0) if residual is None else residual
        if codec == _TOPK:
            self._topk.encode(x, out, residual_arg, keep, state)
            return state
        kernel = f"encode_{NAMES[max(codec, _FP32)]}"  # for float32, none equals fp32
        self._kernels.launch(kernel, num_tiles(x.size), x, residual_arg, out, np.int64(x.size), state)
        return state

    def decode_accumulate(
        self,
        acc: DeviceArray,
        payloads: Sequence[DeviceArray],
        codecs: Sequence[int],
        weights: Sequence[float],
        *,
        assign: bool = False,
    ) -> None:
        """Compute ``acc += sum of weights[i] * decoded(payloads[i])`` in order, on the current stream.

        Consecutive dense payloads take one pass over memory. Validating a top-k payload waits for the device.

        Args:
            acc: float32.
            payloads: uint8, at least one.
            codecs: wire numbers.
            weights: rounded to float32.
            assign: overwrite acc instead of adding to it.

        Raises:
            ValueError: a payload is not a valid encoding of acc.size elements; acc is unchanged.
        """
        _check_terms(acc, payloads, codecs, weights)
        scans = {
            index: self._topk.scan(payload, acc.size)
            for index, (payload, codec) in enumerate(zip(payloads, codecs, strict=True))
            if codec == _TOPK
        }
        for index, scan in scans.items():
            problem = scan.problem()
            if problem:
                raise ValueError(f"cannot decode payloads[{index}]: {problem}; the payload or its codec is wrong")
        with np.errstate(over="ignore"):
            factors = [np.float32(weight) for weight in weights]
        for sparse, group in groupby(range(len(payloads)), lambda index: index in scans):
            if sparse:
                for index in group:
                    self._topk.add(acc, scans[index], factors[index], assign=assign)
                    assign = False
            else:
                self._add_dense(acc, [(payloads[i], codecs[i], factors[i]) for i in group], assign)
                assign = False

    def _add_dense(self, acc: DeviceArray, terms: list[tuple[DeviceArray, int, np.float32]], assign: bool) -> None:
        words = np.empty(2 * len(terms), np.uint64)
        words[0::2] = [address_of(payload) for payload, _, _ in terms]
        words[1::2] = [codec << 32 | int(weight.view(np.uint32)) for _, codec, weight in terms]
        args = (acc, np.int64(acc.size), self._xp.asarray(words), np.int32(len(terms)), np.int32(assign))
        self._kernels.launch("combine", num_tiles(acc.size), *args)


# --- checks -----------------------------------------------------------------------------------------------------------


def _check_codec(op: str, codec: int) -> None:
    if not 0 <= codec < len(NAMES):
        raise ValueError(f"cannot {op}: unknown codec {codec}, need 0 to {len(NAMES) - 1}; correct it")


def _check_array(what: str, array: DeviceArray, dtype: type) -> None:
    if array.ndim != 1:
        raise TypeError(f"cannot {what}: {array.ndim} dimensions, need 1; flatten it first")
    if array.dtype != dtype:
        raise TypeError(f"cannot {what}: dtype {array.dtype}, need {np.dtype(dtype)}; convert it, or use the host")
    if not array.flags.c_contiguous:
        raise TypeError(f"cannot {what}: its elements are not contiguous; pass a contiguous array")


def _check_encode(codec: int, x: DeviceArray, out: DeviceArray, residual: DeviceArray | None, keep: int) -> None:
    _check_codec("encode", codec)
    _check_array("encode x", x, np.float32)
    _check_array("encode out", out, np.uint8)
    if residual is not None:
        _check_array("encode residual", residual, np.float32)
        if residual.size != x.size:
            raise ValueError(f"cannot encode residual: {residual.size} elements, x has {x.size}; pass as many")
    if codec == _TOPK:
        if not min(1, x.size) <= keep <= x.size:
            raise ValueError(f"cannot encode x as topk: keep is {keep}, need {min(1, x.size)} to {x.size}; correct it")
        if x.size > _TOPK_MAX_ELEMS:
            raise ValueError(f"cannot encode x as topk: {x.size} elements, need at most {_TOPK_MAX_ELEMS}; split it")
    need = 16 + min(5 * keep, keep + x.size // 127) + 2 * keep if codec == _TOPK else payload_bytes(codec, x.size, 4)
    if out.size < need:
        raise ValueError(f"cannot encode out: {out.size} bytes, need {need} for {NAMES[codec]}; make it larger")


def _check_terms(
    acc: DeviceArray, payloads: Sequence[DeviceArray], codecs: Sequence[int], weights: Sequence[float]
) -> None:
    _check_array("decode acc", acc, np.float32)
    if not payloads or not len(payloads) == len(codecs) == len(weights):
        raise ValueError(
            f"cannot decode payloads: {len(payloads)} payloads, {len(codecs)} codecs and {len(weights)} weights, need"
            " as many of each and at least 1; correct the lists"
        )
    for index, (payload, codec) in enumerate(zip(payloads, codecs, strict=True)):
        _check_codec(f"decode payloads[{index}]", codec)
        _check_array(f"decode payloads[{index}]", payload, np.uint8)
        if codec == _TOPK:
            continue
        need = payload_bytes(codec, acc.size, 4)
        if payload.size != need:
            raise ValueError(
                f"cannot decode payloads[{index}]: {NAMES[codec]} payload of {payload.size} bytes, need {need} for"
                f" {acc.size} elements; the payload or its codec is wrong"
            )


# Top-k on a device: the kernel sequences that encode and decode a payload.
#
# ``cuda_src/topk.cuh`` describes the kernels. Encoding reads nothing back to the host between kernels.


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
