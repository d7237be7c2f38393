"""The training runs of ``hpcps demo``: one small task, trained with hpcps and with torch DDP."""

__all__ = ["WARMUP_EPOCHS"]

WARMUP_EPOCHS = 3
"""Epochs before throughput is measured: hpcps measures the workers' speeds in the first two."""
