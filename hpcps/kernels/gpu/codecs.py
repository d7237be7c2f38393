"""The built-in codecs on float32 device arrays.

The whole payload is built on the device, so nothing else is copied to the host. Results are bit-identical to the CPU's,
except for NaN payload bits. A wrong array type raises ``TypeError`` and a wrong size ``ValueError``, before any effect.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any

import numpy as np

from hpcps.kernels.gpu.arrays import ArrayModule, DeviceArray, address_of
from hpcps.kernels.gpu.module import KernelModule, Launcher, num_tiles
from hpcps.kernels.gpu.topk import DeviceTopk
from hpcps.kernels.reference.codecs import NAMES, TOPK_MAX_ELEMS, payload_bytes

__all__ = ["DeviceCodecs"]

_FP32 = 1
_TOPK = 6
_STATE_WORDS = 11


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
        if x.size > TOPK_MAX_ELEMS:
            raise ValueError(f"cannot encode x as topk: {x.size} elements, need at most {TOPK_MAX_ELEMS}; split it")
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
