"""The adapter for Lightning: pass ``strategy=DDPStrategy()`` from here to the ``Trainer``."""

from __future__ import annotations

from typing import Any

import torch

from hpcps.ddp.loss.gathers import equal_parts, refusal
from hpcps.ddp.micro.lightning_loop import DeferredRun
from hpcps.errors import NotBuiltError
from hpcps.integrations import ddp

try:
    from lightning.pytorch import strategies
except ImportError as error:
    raise NotBuiltError(f"cannot use Lightning: {error}; pip install 'hpcps[lightning]'") from error

__all__ = ["DDPStrategy"]


class DDPStrategy(strategies.DDPStrategy):  # type: ignore[misc]
    """A ``DDPStrategy`` whose training batches follow the workers' throughput. It takes the same arguments.

    As under torchrun, ``devices`` times ``num_nodes`` must be the number of workers.

    Example:
        lightning.Trainer(strategy=DDPStrategy(), devices=2).fit(module, loader)
    """

    def configure_ddp(self) -> None:
        super().configure_ddp()
        ddp.attach(self.model)
        if ddp.SESSION is not None:
            loop = self.lightning_module.trainer.fit_loop.epoch_loop.automatic_optimization
            loop.run = DeferredRun(loop, ddp.SESSION)

    def process_dataloader(self, dataloader: Any) -> Any:
        return ddp.balance_loader(super().process_dataloader(dataloader))

    def pre_backward(self, closure_loss: torch.Tensor) -> None:
        super().pre_backward(ddp.weighted(closure_loss))

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> Any:
        is_world = group is None or torch.distributed.get_world_size(group) == self.world_size
        parts = ddp.SESSION.gather(tensor, name="all_gather") if ddp.SESSION is not None and is_world else None
        if parts is None:
            return super().all_gather(tensor, group=group, sync_grads=sync_grads)
        if sync_grads:
            raise refusal("all_gather", "sync_grads=True needs equal sizes")
        return torch.stack(equal_parts(parts, name="all_gather"))
