"""Lets Lightning train on hosts with unequal numbers of workers.

Lightning takes ``devices`` times ``num_nodes`` for the world size in two places: a check, and the number of parts into
which it divides a dataset. No product fits hosts with four and two GPUs, so both use the real world size then.
"""

from __future__ import annotations

from typing import Any

from hpcps.core.patching import patch
from hpcps.torch.intercept.imports import when_imported

__all__ = ["allow_unequal_hosts"]

_FABRICS = ("lightning.fabric", "lightning_fabric")
_PACKAGES = (*_FABRICS, "lightning.pytorch", "pytorch_lightning")


def allow_unequal_hosts(local_world_size: int) -> None:
    """Patch Lightning if the script imports it. Call it once, with the number of workers on this host."""

    def validate_settings(_environment: object, num_devices: int, num_nodes: int) -> None:
        if num_devices < local_world_size:
            raise ValueError(
                f"cannot train with devices={num_devices}: this host has {local_world_size} workers, and other hosts"
                ' have other numbers; write devices="auto"'
            )

    def patch_environment(module: Any) -> None:
        patch(module.TorchElasticEnvironment, "validate_settings", lambda _: validate_settings)

    for package in _FABRICS:
        when_imported(f"{package}.plugins.environments.torchelastic", patch_environment)
    for package in _PACKAGES:
        when_imported(f"{package}.strategies.ddp", lambda module: _patch_sampler(module.DDPStrategy))
        when_imported(f"{package}.strategies.fsdp", lambda module: _patch_sampler(module.FSDPStrategy))


def _patch_sampler(strategy: Any) -> None:
    original = strategy.distributed_sampler_kwargs.fget
    replacement = property(lambda self: {**original(self), "num_replicas": self.world_size})
    patch(strategy, "distributed_sampler_kwargs", lambda _: replacement)
