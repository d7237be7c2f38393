"""The adapter for Lightning: pass ``strategy=DDPStrategy()`` from this module to the ``Trainer``."""

from __future__ import annotations

from hpcps.errors import NotBuiltError
from hpcps.integrations import ddp  # noqa: F401  # importing it joins the job

try:
    from lightning.pytorch import strategies
except ImportError as error:
    raise NotBuiltError(f"cannot use Lightning: {error}; pip install 'hpcps[lightning]'") from error

__all__ = ["DDPStrategy"]


class DDPStrategy(strategies.DDPStrategy):  # type: ignore[misc]
    """A ``DDPStrategy`` whose work follows the workers' throughput. It takes the same arguments.

    As under torchrun, ``devices`` times ``num_nodes`` must be the number of workers.

    Example:
        lightning.Trainer(strategy=DDPStrategy(), devices=2).fit(module, loader)
    """
