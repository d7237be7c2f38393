"""An unconditional diffusion model in an accelerate loop.

The dataset holds each image's noise and timestep. Drawn in the loop, they would depend on the split, as on a seed.
"""

import torch
import torch.nn.functional as F
from accelerate import Accelerator
from accelerate.utils import set_seed
from diffusers import DDPMScheduler, UNet2DModel
from diffusers.optimization import get_cosine_schedule_with_warmup
from record import Record
from torch.utils.data import DataLoader, StackDataset

accelerator = Accelerator(cpu=True)
set_seed(0)
data = StackDataset(
    image=torch.rand(192, 3, 8, 8) * 2 - 1, noise=torch.randn(192, 3, 8, 8), timestep=torch.randint(1000, (192,))
)
model = UNet2DModel(
    sample_size=8,
    layers_per_block=1,
    block_out_channels=(8, 16),
    norm_num_groups=4,
    down_block_types=("DownBlock2D", "AttnDownBlock2D"),
    up_block_types=("AttnUpBlock2D", "UpBlock2D"),
)
record = Record(model, model.mid_block.resnets[0])
noise_schedule = DDPMScheduler(num_train_timesteps=1000)
loader = DataLoader(data, batch_size=8, shuffle=True)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
schedule = get_cosine_schedule_with_warmup(optimizer, 2, 2 * len(loader))
model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
for _ in range(2):
    for batch in loader:
        noisy = noise_schedule.add_noise(batch["image"], batch["noise"], batch["timestep"])
        with accelerator.accumulate(model):
            loss = F.mse_loss(model(noisy, batch["timestep"]).sample, batch["noise"])
            mean_loss = accelerator.gather(loss.detach().repeat(8)).mean()
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 10.0)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
    record.log(loss=mean_loss)
record.save()
accelerator.end_training()
