"""The norm by which the members of a group compare their gradients, which unequal devices must round alike.

It is the 1-norm, because different gradients still differ in it after they are clipped to the same 2-norm. Half the sum
of the elements is added, because gradients that consist of signs differ only in that. Both terms converge as normalized
gradients grow, so a third one scales up a small sample of the elements, whose spread does not shrink with the size.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from hpcps.torch.device.host_bridge import read_together
from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import readable

__all__ = ["partial_norms", "read_norm", "stored_values"]

_BLOCK_NUMEL = 1 << 18
"""The absolute values of a block stay in the CPU's cache."""
_SAMPLE_NUMEL = 16
"""Of each tensor, so that a tensor of zeros and a missing one count the same."""


def stored_values(gradients: Iterable[torch.Tensor | None]) -> list[torch.Tensor]:
    """Return the elements of some gradients as dense, real tensors."""
    held = [readable(each).detach() for each in gradients if each is not None and not is_discarded(each)]
    values = [each.coalesce().values() if each.is_sparse else each for each in held]
    return [torch.view_as_real(each.resolve_conj()) if each.is_complex() else each for each in values]


def partial_norms(gradients: Iterable[torch.Tensor | None]) -> list[torch.Tensor]:
    """Return the terms of the norm. Only a sparse gradient may cause a wait for the device."""
    values = stored_values(gradients)
    terms: list[torch.Tensor] = []
    for device, dtype in dict.fromkeys((each.device, each.dtype) for each in values):
        alike = [each for each in values if each.device == device and each.dtype == dtype]
        wide = torch.promote_types(dtype, torch.float32)
        if device.type == "cpu":  # there, torch's norm of a large tensor is wrong by several percent
            blocks = (block for each in alike for block in torch.split(each.flatten(), _BLOCK_NUMEL))
            terms += [block.abs().sum(dtype=wide) + block.sum(dtype=wide) / 2 for block in blocks]
        else:
            terms += torch._foreach_norm(alike, 1, dtype=wide)
            terms.append(torch.stack([each.sum(dtype=wide) for each in alike]).sum() / 2)
        terms.append(torch.cat([_scaled_sample(each, wide) for each in alike]).clamp(min=0).sum())
    return terms


def read_norm(terms: Sequence[torch.Tensor]) -> float:
    """Return the sum of `partial_norms`."""
    return float(sum(read_together(terms)))


def _scaled_sample(values: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    stride = values.numel() // _SAMPLE_NUMEL | 1  # odd, or the sample would often be one column
    return values.flatten()[::stride].to(dtype) * stride
