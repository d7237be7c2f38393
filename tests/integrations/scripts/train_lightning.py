import contextlib
import os

import common
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

if common.USES_ADAPTER:
    from hpcps.integrations.lightning import DDPStrategy


class ScalerOnly(MixedPrecision):
    def forward_context(self):
        return contextlib.nullcontext()


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = common.make_model()

    def training_step(self, batch, _):
        loss = torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch, _):
        seen.append(self.all_gather(self.layers(batch[0])).flatten())

    def configure_optimizers(self):
        return common.make_optimizer(self)


def train(resume):
    module, dataset = Module(), common.make_dataset()
    common.count_rows(module.layers[0], sizes)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=DDPStrategy(),
        plugins=[ScalerOnly("16-mixed", "cpu", common.make_scaler())],
        max_epochs=common.EPOCHS,
        accumulate_grad_batches=common.ACCUMULATE,
        gradient_clip_val=common.MAX_NORM,
        callbacks=[ModelCheckpoint("checkpoints", "{epoch}", save_top_k=-1)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    # On a resume Lightning starts DataLoader workers before set_epoch, so a rank without any would shuffle differently.
    loader = DataLoader(dataset, common.BATCH, shuffle=True, num_workers=1 + common.loader_workers())
    trainer.fit(module, loader, DataLoader(dataset, 16), ckpt_path=resume)
    return common.flat(module)


sizes, seen = [], []
common.save(whole=train(None), resumed=train("checkpoints/epoch=0.ckpt"), seen=torch.cat(seen), sizes=sizes)
