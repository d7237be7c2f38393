"""Mixed precision for ``job.autocast()``: each worker uses the narrowest dtype that is fast on its device.

Small gradients underflow in float16, so the loss is scaled up before backward and the gradients are unscaled when they
are accumulated. A non-finite gradient means that the scale was too large: the scale is halved and this worker's
contribution to the step is discarded. The other contributions count, and servers always store and sum float32.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

import torch

from hpcps.engine.device.devices import accelerator
from hpcps.errors import ConfigError

__all__ = ["Precision", "choose_precision", "fastest_precision"]

logger = logging.getLogger(__name__)

_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
_FIRST_SCALE = 2.0**16
_GROWTH_STEPS = 2000
"""The scale doubles after this many consecutive steps without overflow. Both constants match torch's GradScaler."""


class Precision:
    """The compute dtype and loss scale of one worker.

    Args:
        name: fp32, bf16 or fp16.
        device: the compute device.
        why: the reason for this choice, for the log.
    """

    def __init__(self, name: str, device: torch.device, why: str) -> None:
        self.dtype = _DTYPES[name]
        self.scales = name == "fp16"
        """Whether the loss is scaled."""
        self.scale = _FIRST_SCALE if self.scales else 1.0
        self.is_used = False
        """Whether the script has computed gradients under ``autocast``."""
        self._device = device
        self._reason = f"{name}: {why}"
        self._num_good = 0

    def autocast(self) -> AbstractContextManager[object]:
        """Return torch's autocast context; a no-op for float32, since not every device has one."""
        if torch.is_grad_enabled() and not self.is_used:
            self.is_used = True
            logger.info("job.autocast() computes in %s", self._reason)
        if self.dtype is torch.float32:
            return nullcontext()
        return torch.autocast(self._device.type, dtype=self.dtype)

    def save(self) -> list[float]:
        """Return the loss scaler's state for a checkpoint; empty without loss scaling."""
        return [self.scale, self._num_good] if self.scales else []

    def resume_from(self, saved: Sequence[float]) -> None:
        """Restore the state that `save` returned."""
        if saved and self.scales:
            self.scale = saved[0]
            self._num_good = int(saved[1])

    def update_scale(self, *, is_finite: bool) -> bool:
        """Update the loss scale. Returns whether to discard the gradient; at scale 1, overflow is the script's own."""
        if is_finite:
            self._num_good += 1
            if self._num_good == _GROWTH_STEPS:
                self.scale = 2 * self.scale
                self._num_good = 0
            return False
        if self.scale <= 1:
            return False
        self.scale = self.scale / 2
        self._num_good = 0
        logger.info(
            "a float16 gradient overflowed: this worker's contribution to the step is discarded; the loss scale is"
            " now %g",
            self.scale,
        )
        return True


def choose_precision(chosen: Sequence[str], device: torch.device, *, worker: int, num_workers: int) -> Precision:
    """Return the precision that the user set, or else the fastest one for the device.

    Args:
        chosen: the ``--precision`` values: none, one for all workers, or one per worker.
        device: this worker's device.
        worker: this worker's index.
        num_workers: the number of workers in the job.

    Raises:
        ConfigError: the number of values does not match the number of workers.
    """
    if len(chosen) not in (0, 1, num_workers):
        raise ConfigError(
            f"cannot choose a precision: got {len(chosen)} for {num_workers} workers, need one, or one per worker;"
            " correct --precision"
        )
    name, why = fastest_precision(device) if not chosen else (chosen[worker % len(chosen)], "set by --precision")
    return Precision(name, device, why)


def fastest_precision(device: torch.device) -> tuple[str, str]:
    """Return the narrowest precision in which a device multiplies faster than in float32, and the reason."""
    if device.type == "xpu":
        return "bf16", "Intel GPUs have fast bfloat16"
    if device.type != "cuda":
        return "fp32", f"no narrower dtype is known to be faster on {device.type}"
    name = accelerator(device).get_device_name(device)
    if torch.version.hip or (major := accelerator(device).get_device_capability(device)[0]) >= 8:
        return "bf16", f"{name} has fast bfloat16"
    return ("fp16", f"{name} has no fast bfloat16") if major == 7 else ("fp32", f"{name} has no tensor cores")
