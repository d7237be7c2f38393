"""A Lightning script with the adapter: two lines differ. Needs pip install 'hpcps[lightning]'.

hpcps launch --worker-num 2 --emulate-speeds 3:1 examples/with_lightning.py
"""

import lightning
import torch
from torch.utils.data import DataLoader, TensorDataset

from hpcps.integrations.lightning import DDPStrategy  # 1


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(20, 2)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


lightning.seed_everything(0)
points = torch.randn(8192, 20)
trainer = lightning.Trainer(
    strategy=DDPStrategy(),  # 2
    devices=2,
    max_epochs=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Classifier(), DataLoader(TensorDataset(points, (points.sum(1) > 0).long()), batch_size=64, shuffle=True))
