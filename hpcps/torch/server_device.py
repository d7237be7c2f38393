"""A server's GPU: gradients are added up and shards stepped there, where that is quicker than on the processor.

    payload ──▶ decoded, added, stepped ──▶ values on the host, where workers read them

Moments and sums stay on the device.
"""

from __future__ import annotations

import logging
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.compression.device_encoder import DeviceMemory, is_encoded, kernels_of
from hpcps.compression.device_replies import DeviceReplies, choose_reply_encoder
from hpcps.core.config import RunConfig
from hpcps.core.plan import Shard, TensorSpec
from hpcps.core.update_rule import Rule, RuleSpec
from hpcps.errors import ConfigError
from hpcps.kernels import Bytes, RealArray
from hpcps.kernels.gpu import DeviceCodecs
from hpcps.server.accumulator import Accumulator
from hpcps.torch import server_optim
from hpcps.torch.arrays import DeviceArray
from hpcps.torch.devices import accelerator
from hpcps.torch.server_optim import TorchRule

__all__ = ["DeviceRule", "ServerDevice", "replies_on", "rules_on", "step_s"]

logger = logging.getLogger(__name__)

MakeRule: TypeAlias = Callable[[Shard, RuleSpec, Sequence[TensorSpec]], Rule]

_ROUNDS = 3
_COPIES = 6
"""Values, a gradient, a sum and what an optimizer remembers, as multiples of a shard."""
_MOST_FRAC = 0.8
"""Of the memory that is free at the start."""


class ServerDevice:
    """A GPU that no worker computes on.

    Args:
        name: of the torch device.
    """

    def __init__(self, name: str) -> None:
        self.device = torch.device(name)
        self.memory = DeviceMemory(self.device)
        self._module = accelerator(self.device)
        self._codecs = DeviceCodecs(self.memory, kernels_of(self.device))
        self._free_bytes = _MOST_FRAC * self._module.mem_get_info(self.device)[0]

    def claim(self, shard: Shard) -> bool:
        """Keep a shard there, if it is of numbers that kernels know, and there is room for all that its steps need."""
        need = _COPIES * shard.num_bytes
        fits = shard.dtype == "float32" and need <= self._free_bytes
        self._free_bytes -= need if fits else 0
        return fits

    def give_back(self, shard: Shard) -> None:
        """The shard has left."""
        self._free_bytes += _COPIES * shard.num_bytes

    def empty(self, numel: int, dtype: Any) -> DeviceArray:
        """A sum to be."""
        return self.memory.empty(numel, dtype)

    def decode_accumulate(
        self, acc: Any, payloads: Sequence[Bytes], codecs: Sequence[int], weights: Sequence[float], *, assign: bool
    ) -> None:
        """As `hpcps.kernels`'s, of payloads that the host may write over after."""
        with self._module.device(self.device):
            near = [self.memory.asarray(payload) for payload in payloads]
            self._codecs.decode_accumulate(acc, near, codecs, weights, assign=assign)


class DeviceRule(TorchRule):
    """The optimizer of a shard that a GPU keeps; its values stand on the host too.

    Args:
        shard: what it holds.
        spec: the worker's optimizer.
        tensors: all tensors of the model.
        place: the GPU.
    """

    def __init__(self, shard: Shard, spec: RuleSpec, *, tensors: Sequence[TensorSpec], place: ServerDevice) -> None:
        self._place = place
        super().__init__(shard, spec, tensors=tensors)

    def accumulator(self) -> Accumulator:
        return Accumulator(self._shard.numel, self._shard.dtype, self._place)

    def load(self, values: RealArray) -> None:
        super().load(values)
        self._near[:] = values

    def move_to(self, values: RealArray) -> None:
        np.copyto(values, self.values)
        self.values = values

    def step(self, gradient: Any, **how: Any) -> None:
        near: Any = gradient if isinstance(gradient, DeviceArray) else self._place.memory.asarray(gradient)
        super().step(near, **how)
        torch.from_numpy(self.values).copy_(self._near.tensor)

    def _build(self, values: RealArray, *, fused: bool) -> None:
        near: Any = self._place.memory.zeros(values.size, values.dtype)
        self._near = near
        super()._build(near, fused=False)  # which loop is quicker there torch knows
        self.values = values


def rules_on(device: str, *, where: str) -> MakeRule:
    """What makes the optimizers of a server's shards.

    Args:
        device: torch device that the server has for itself; cpu: none.
        where: host, device, or auto: the quicker one for the first shard.

    Raises:
        ConfigError: the device is asked for and cannot.
    """
    if device == "cpu" or where == "host":
        return server_optim.make_rule
    place: ServerDevice | None = None
    is_chosen = False

    def make(shard: Shard, spec: RuleSpec, tensors: Sequence[TensorSpec]) -> Rule:
        nonlocal place, is_chosen
        if not is_chosen:
            place, is_chosen = _choose(device, where, shard, spec, tensors), True
        if place is not None and place.claim(shard):
            rule = DeviceRule(shard, spec, tensors=tensors, place=place)
            weakref.finalize(rule, place.give_back, shard)
            return rule
        return server_optim.make_rule(shard, spec, tensors)

    return make


def replies_on(device: str, config: RunConfig) -> DeviceReplies | None:
    """What sums and encodes a server's chunks of the two-hop exchange on its torch device; None: the host does.

    Raises:
        ConfigError: the device is asked for and cannot.
    """
    exchanges = config.sync_mode != "async" and config.optimizer_on != "servers"
    if not (exchanges and any(is_encoded(codec) for _, codec in config.compression.parsed_rules())):
        return None
    return choose_reply_encoder(torch.device(device), where=config.compression.where)


def _choose(
    device: str, where: str, shard: Shard, spec: RuleSpec, tensors: Sequence[TensorSpec]
) -> ServerDevice | None:
    try:
        place = ServerDevice(device)
        device_s = step_s(DeviceRule(shard, spec, tensors=tensors, place=place), shard, spec)
    except Exception as error:  # whatever a driver, a compiler or CuPy may raise
        if where == "device":
            raise ConfigError(f"cannot serve on {device}: {error}; or set compression.where auto") from error
        logger.info("this server uses no GPU: %s", error)
        return None
    host_s = step_s(server_optim.make_rule(shard, spec, tensors), shard, spec)
    is_quicker = device_s < host_s
    who = f"{device} adds and steps" if is_quicker else "the processor adds and steps"
    logger.info("%s: %.2g ms a shard on the GPU, %.2g ms on the processor", who, 1e3 * device_s, 1e3 * host_s)
    return place if is_quicker or where == "device" else None


def step_s(rule: Rule, shard: Shard, spec: RuleSpec) -> float:
    """Seconds from two gradients on the host to new values there."""
    total, taken_s = rule.accumulator(), []
    gradient = np.ones_like(rule.values)
    for _ in range(_ROUNDS):
        began_s = time.perf_counter()
        for _ in range(2):
            total.add(gradient.view(np.uint8), 1.0)
        rule.step(total.mean(2.0), present=[True] * len(shard.pieces), hyper=spec.options, step_frac=1.0)
        taken_s.append(time.perf_counter() - began_s)
    return min(taken_s)
