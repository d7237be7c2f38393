"""Flat gradients, and their staging between the device that computes them and the host that exchanges them.

The reducer keeps its gradients in `GradientBuffer` objects. On a device a buffer has a mirror there, into which
backward writes, and its host memory is pinned. Copies run on a side stream, so they overlap with the rest of backward.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from hpcps.torch.device.devices import accelerator, pin, pinnable_zeros

__all__ = ["DeviceStage", "GradientBuffer", "copy_trial"]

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


class DeviceStage:
    """The side stream on which gradients leave a device."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.module: Any = accelerator(device)
        self.stream = self.module.Stream(device=device)

    @contextlib.contextmanager
    def after_compute(self, stream: Any = None) -> Iterator[None]:
        """Queue the block's work on the side stream, or on ``stream``, behind all that the script has queued."""
        stream = self.stream if stream is None else stream
        stream.wait_stream(self.module.current_stream(self.device))
        with self.module.stream(stream):
            yield


def copy_trial(device: torch.device, num_bytes: int) -> Callable[[], None]:
    """Return a function that copies so many bytes from a device to the host and back, and waits for it."""
    buffer = GradientBuffer(pinnable_zeros(num_bytes // 4, torch.float32), device)

    def copy_both_ways() -> None:
        buffer.download()
        buffer.upload()
        accelerator(device).synchronize()

    return copy_both_ways
