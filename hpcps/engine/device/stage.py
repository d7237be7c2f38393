"""Flat gradients, and their staging between the device that computes them and the host that exchanges them.

The reducer keeps its gradients in `GradientBuffer` objects. On a device a buffer has a mirror there, into which
backward writes, and its host memory is pinned. Copies run on a side stream, so they overlap with the rest of backward.
"""

from __future__ import annotations

import torch

from hpcps.engine.device.devices import pin

__all__ = ["GradientBuffer"]

_ALL = slice(None)


class GradientBuffer:
    """A flat gradient.

    Args:
        host: the memory that ranks exchange.
        device: holds a mirror of it; None: backward writes to ``host`` itself.

    Attributes:
        local: the tensor that backward writes to.
    """

    def __init__(self, host: torch.Tensor, device: torch.device | None = None) -> None:
        self.host = host
        self.local = host
        if device is not None:
            pin(host, device)
            self.local = torch.zeros(host.numel(), dtype=host.dtype, device=device)

    def download(self, part: slice = _ALL) -> None:
        """Queue a copy to the host on the current stream."""
        self.host[part].copy_(self.local[part], non_blocking=True)

    def upload(self, part: slice = _ALL) -> None:
        """Queue a copy to the device on the current stream."""
        self.local[part].copy_(self.host[part], non_blocking=True)
