"""A few numbers by which workers compare a tensor without sending it.

They are random projections and not a hash, because tensors that differ only by rounding must compare as equal.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np
import torch

from hpcps.ddp.loss.weights import Floats
from hpcps.torch.model.model_copies import is_plain

__all__ = ["NUM_PROJECTIONS", "Fingerprint", "fingerprint", "is_readable"]

NUM_PROJECTIONS = 4
_NUM_ELEMS = 1024
"""Evenly spaced elements that stand for a larger tensor."""
_LARGEST = float(np.finfo(np.float32).max)
"""Larger values are clipped, so that the squares of a mask's values stay finite."""
_DTYPES = (
    torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64, torch.int32, torch.int16, torch.int8,
    torch.bool,
)  # fmt: skip
"""Bytes are left out: they hold the states of random generators, which differ on purpose."""


class Fingerprint(NamedTuple):
    """Fixed random projections of a tensor's elements.

    Args:
        values: the projections.
        norm: that of the elements, which is the typical size of a projection.
        eps: the relative rounding error of the tensor's type; 0 for integers.
        is_whole: all elements are whole numbers.
    """

    values: Floats
    norm: float
    eps: float
    is_whole: bool


def is_readable(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is plain and dense, and has its memory."""
    return is_plain(tensor) and tensor.dtype in _DTYPES


def fingerprint(tensor: torch.Tensor) -> Fingerprint:
    """Return the fingerprint of a tensor that `is_readable`. Waits for its device."""
    count = min(tensor.numel(), _NUM_ELEMS)
    elements = tensor.detach()
    if count < tensor.numel():
        elements = elements.take(torch.from_numpy(np.arange(count) * tensor.numel() // count).to(tensor.device))
    sample = elements.cpu().double().numpy().ravel()
    if not np.abs(sample).max() <= _LARGEST:
        sample = np.nan_to_num(sample).clip(-_LARGEST, _LARGEST)
    eps = torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
    is_whole = bool((sample == sample.round()).all())
    return Fingerprint(_directions()[:, :count] @ sample, float(np.linalg.norm(sample)), eps, is_whole)


@functools.cache
def _directions() -> Floats:
    # numpy keeps the legacy generator's stream the same in all versions, which workers may differ in
    return np.random.RandomState(0).standard_normal((NUM_PROJECTIONS, _NUM_ELEMS))
