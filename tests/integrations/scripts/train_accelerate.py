import common
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

if common.USES_ADAPTER:
    from hpcps.integrations.accelerate import Accelerator


def train(resume):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=common.ACCUMULATE)
    accelerator.scaler = common.make_scaler()
    model, dataset = common.make_model(), common.make_dataset()
    common.count_rows(model[0], sizes)
    sampler = torch.utils.data.RandomSampler(dataset, generator=torch.Generator().manual_seed(2))
    loader = DataLoader(dataset, common.BATCH, sampler=sampler, num_workers=common.loader_workers())
    model, optimizer, loader, test = accelerator.prepare(
        model, common.make_optimizer(model), loader, DataLoader(dataset, 16)
    )
    if resume:
        accelerator.load_state("checkpoint")
    for epoch in range(common.EPOCHS):
        batches = accelerator.skip_first_batches(loader, 4) if resume and not epoch else loader
        for step, (x, y) in enumerate(batches, 1):
            with accelerator.accumulate(model.train()):
                accelerator.backward(torch.nn.functional.cross_entropy(model(x), y))
                if accelerator.sync_gradients:
                    accelerator.scaler.unscale_(optimizer.optimizer)
                    accelerator.clip_grad_norm_(model.parameters(), common.MAX_NORM)
                optimizer.step()
                optimizer.zero_grad()
            seen.append(accelerator.gather_for_metrics(y))
            if (epoch, step, resume) == (0, 4, False):
                accelerator.save_state("checkpoint")
        for x, _ in test:
            with torch.no_grad():
                seen.append(accelerator.gather_for_metrics(model.eval()(x)).flatten())
            seen.append(torch.tensor([len(x)]))
    return common.flat(model)


sizes, seen = [], []
common.save(whole=train(False), resumed=train(True), seen=torch.cat(seen), sizes=sizes)
