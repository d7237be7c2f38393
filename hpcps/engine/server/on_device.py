"""Accumulates gradients and updates shards on a server's GPU.

    payload ──▶ decode, accumulate, step ──▶ values on the host, where workers read them

Optimizer state and accumulators stay on the device.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.compression.accumulator import Accumulator
from hpcps.core.config import RunConfig
from hpcps.core.layout import Shard, TensorSpec
from hpcps.engine.device.arrays import TensorArray
from hpcps.engine.device.encoder import DeviceEncoder, choose_encoder, is_encoded
from hpcps.engine.server import rules as server_optim
from hpcps.engine.server.rules import TorchRule
from hpcps.errors import ConfigError
from hpcps.kernels import RealArray
from hpcps.protocol.update_rule import Rule, RuleSpec

__all__ = ["DeviceRule", "ServerDevice", "responses_on", "rules_on"]

logger = logging.getLogger(__name__)

MakeRule: TypeAlias = Callable[[Shard, RuleSpec, Sequence[TensorSpec]], Rule]

_COPIES = 6
"""Device memory per shard, in multiples of its size: values, a gradient, an accumulator and optimizer state."""
_MAX_MEMORY_FRAC = 0.8
"""Shards may use this fraction of the device memory that is free at the start."""


class ServerDevice(DeviceEncoder):
    """A GPU that no worker uses, given by its torch device name."""

    def __init__(self, name: str) -> None:
        super().__init__(torch.device(name))
        self._free_bytes = _MAX_MEMORY_FRAC * self._module.mem_get_info(self.device)[0]

    def claim(self, shard: Shard) -> bool:
        """Reserve memory for a shard. Returns False if the kernels do not support its dtype or it does not fit."""
        need = _COPIES * shard.num_bytes
        fits = shard.dtype == "float32" and need <= self._free_bytes
        self._free_bytes -= need if fits else 0
        return fits

    def release(self, shard: Shard) -> None:
        """Release a shard's reservation."""
        self._free_bytes += _COPIES * shard.num_bytes


class DeviceRule(TorchRule):
    """The optimizer of a shard on a GPU. The values are mirrored on the host."""

    def __init__(self, shard: Shard, spec: RuleSpec, *, tensors: Sequence[TensorSpec], place: ServerDevice) -> None:
        self._gpu = place
        super().__init__(shard, spec, tensors=tensors)

    def accumulator(self) -> Accumulator:
        return Accumulator(self._shard.numel, self._shard.dtype, self._gpu)

    def load(self, values: RealArray) -> None:
        super().load(values)
        self._device_values[:] = values

    def move_to(self, values: RealArray) -> None:
        np.copyto(values, self.values)
        self.values = values

    def step(self, gradient: Any, **how: Any) -> None:
        on_device: Any = gradient if isinstance(gradient, TensorArray) else self._gpu.put(gradient)
        super().step(on_device, **how)
        torch.from_numpy(self.values).copy_(self._device_values.tensor)

    def _build(self, values: RealArray, *, fused: bool) -> None:
        on_device: Any = self._gpu.zeros(values.size, values.dtype)
        self._device_values = on_device
        super()._build(on_device, fused=False)  # torch picks the fastest implementation on a GPU
        self.values = values


def rules_on(device: str, *, where: str) -> MakeRule:
    """Return a factory for the optimizers of a server's shards.

    Args:
        device: the server's own torch device, or "cpu".
        where: "host", "device", or "auto" for the device if it can step the first shard.

    Raises:
        ConfigError: ``where`` is "device" and the device is unusable.
    """
    if device == "cpu" or where == "host":
        return server_optim.make_rule
    place: ServerDevice | None = None
    is_chosen = False

    def make(shard: Shard, spec: RuleSpec, tensors: Sequence[TensorSpec]) -> Rule:
        nonlocal place, is_chosen
        if not is_chosen:
            place = _choose(device, where, shard, spec, tensors)
            is_chosen = True
        if place is not None and place.claim(shard):
            rule = DeviceRule(shard, spec, tensors=tensors, place=place)
            weakref.finalize(rule, place.release, shard)
            return rule
        return server_optim.make_rule(shard, spec, tensors)

    return make


def responses_on(device: str, config: RunConfig) -> DeviceEncoder | None:
    """Return the device that sums and encodes a server's chunks of the two-hop exchange, or None for the host.

    Raises:
        ConfigError: ``compression.where`` is "device" and the device is unusable.
    """
    exchanges = config.sync_mode != "async" and config.optimizer_on != "servers"
    if not (exchanges and any(is_encoded(codec) for _, codec in config.compression.parsed_rules())):
        return None
    return choose_encoder(torch.device(device), where=config.compression.where)


def _choose(
    device: str, where: str, shard: Shard, spec: RuleSpec, tensors: Sequence[TensorSpec]
) -> ServerDevice | None:
    try:
        place = ServerDevice(device)
        rule = DeviceRule(shard, spec, tensors=tensors, place=place)
        rule.step(np.ones_like(rule.values), present=[True] * len(shard.pieces), hyper=spec.options, step_frac=1.0)
    except Exception as error:  # drivers, compilers and CuPy raise arbitrary types
        if where == "device":
            raise ConfigError(f"cannot serve on {device}: {error}; or set compression.where auto") from error
        logger.info("this server uses no GPU: %s", error)
        return None
    logger.info("%s updates shards", device)
    return place
