"""Lightning's Trainer with its DDP strategy, validation and logs across ranks."""

import lightning as L
import torch
import torch.nn.functional as F
from record import Record
from torch.utils.data import DataLoader
from vectors import make_classifier, make_dataset


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = make_classifier()

    def training_step(self, batch, index):
        x, y = batch
        loss = F.cross_entropy(self.net(x), y)
        self.log("train_loss", loss, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, index):
        x, y = batch
        self.log("val_loss", F.cross_entropy(self.net(x), y), sync_dist=True)

    def on_train_epoch_end(self):
        record.log(**self.trainer.callback_metrics)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


L.seed_everything(0)
model = Classifier()
record = Record(model, model.net[2])
trainer = L.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_epochs=3,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(model, DataLoader(make_dataset(), batch_size=8, shuffle=True), DataLoader(make_dataset(32), batch_size=8))
record.save()
