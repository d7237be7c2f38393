"""In which numbers a worker computes inside of ``job.autocast()``: the narrowest that its device is quick with.

float16 has no room for small gradients, so the loss is scaled up there before backward, and the gradients back when
they are added up. One that is not finite tells that the scale was too large: it is halved, and this worker's part of
the step is void. The others' parts count, and what servers hold and sum is float32 everywhere.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

import torch

from hpcps.errors import ConfigError
from hpcps.torch.devices import accelerator

__all__ = ["Precision", "choose_precision", "quickest"]

logger = logging.getLogger(__name__)

_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
_FIRST_SCALE = 2.0**16
_GROWTH_STEPS = 2000
"""Steps in a row without an overflow after which the scale is doubled; torch's scaler has the same numbers."""


class Precision:
    """How one worker computes.

    Args:
        name: fp32, bf16 or fp16.
        device: that it computes on.
        why: it does so.
    """

    def __init__(self, name: str, device: torch.device, why: str) -> None:
        self.dtype = _DTYPES[name]
        self.scales = name == "fp16"
        """The loss is scaled."""
        self.scale = _FIRST_SCALE if self.scales else 1.0
        """By this."""
        self.is_used = False
        """The script computes gradients in such numbers."""
        self._device = device
        self._reason = f"{name}: {why}"
        self._num_good = 0

    def autocast(self) -> AbstractContextManager[object]:
        """Torch's own context of such numbers; not every device has one."""
        if torch.is_grad_enabled() and not self.is_used:
            self.is_used = True
            logger.info("job.autocast() computes in %s", self._reason)
        if self.dtype is torch.float32:
            return nullcontext()
        return torch.autocast(self._device.type, dtype=self.dtype)

    def save(self) -> list[float]:
        """What a later life of the job goes on with, where this worker scales its loss."""
        return [self.scale, self._num_good] if self.scales else []

    def resume_from(self, saved: Sequence[float]) -> None:
        """The reverse."""
        if saved and self.scales:
            self.scale, self._num_good = saved[0], int(saved[1])

    def learn(self, *, is_finite: bool) -> bool:
        """A step has its gradient. Tells whether it is void: at a scale of 1 what is not finite is the script's own."""
        if is_finite:
            self._num_good += 1
            if self._num_good == _GROWTH_STEPS:
                self.scale, self._num_good = 2 * self.scale, 0
            return False
        if self.scale <= 1:
            return False
        self.scale, self._num_good = self.scale / 2, 0
        logger.info(
            "a gradient in float16 has overflowed: this worker's part of the step is void, the next loss is"
            " scaled by %g",
            self.scale,
        )
        return True


def choose_precision(chosen: Sequence[str], device: torch.device, *, worker: int, num_workers: int) -> Precision:
    """What the user chose, or what the device is quickest with.

    Args:
        chosen: for all workers, or for each; empty: none.
        device: of this worker.
        worker: its number.
        num_workers: of the job.

    Raises:
        ConfigError: there are not as many choices as workers.
    """
    if len(chosen) not in (0, 1, num_workers):
        raise ConfigError(
            f"cannot choose a precision: got {len(chosen)} for {num_workers} workers, need one, or one each; correct"
            " --precision"
        )
    name, why = quickest(device) if not chosen else (chosen[worker % len(chosen)], "as --precision says")
    return Precision(name, device, why)


def quickest(device: torch.device) -> tuple[str, str]:
    """The narrowest numbers that a device multiplies more quickly than float32, and why."""
    if device.type == "xpu":
        return "bf16", "Intel GPUs multiply it quickly"
    if device.type != "cuda":
        return "fp32", f"nothing narrower is known to be quicker on {device.type}"
    name = accelerator(device).get_device_name(device)
    if torch.version.hip:
        return "bf16", f"{name} multiplies it quickly"
    major, _ = accelerator(device).get_device_capability(device)
    if major >= 8:
        return "bf16", f"{name} multiplies it quickly"
    return ("fp16", f"{name} has no quick bfloat16") if major == 7 else ("fp32", f"{name} has no tensor cores")
