import contextlib

import common
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

if common.USES_ADAPTER:
    from hpcps.integrations.ddp import balance, gather, weighted
else:

    def gather(tensor):
        parts = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, tensor)
        return torch.cat(parts)


def train(resume):
    model = torch.nn.parallel.DistributedDataParallel(common.make_model())
    common.count_rows(model.module[0], sizes)
    optimizer, scaler, dataset = common.make_optimizer(model), common.make_scaler(), common.make_dataset()
    sampler, num_workers = DistributedSampler(dataset), common.loader_workers()
    loader = DataLoader(
        dataset, common.BATCH, sampler=sampler, num_workers=num_workers, persistent_workers=num_workers > 0
    )
    if common.USES_ADAPTER:
        loader = balance(loader, model)
    stateful, start = {"model": model, "optimizer": optimizer, "scaler": scaler}, (0, 0)
    if resume:
        start, saved = (0, 4), torch.load("checkpoint.pt")
        for name, each in stateful.items():
            each.load_state_dict(saved[name])
    for epoch in range(common.EPOCHS):
        sampler.set_epoch(epoch)
        for step, (x, y) in enumerate(loader, 1):
            if (epoch, step) <= start:
                continue
            syncs = step % common.ACCUMULATE == 0 or step == len(loader)
            with contextlib.nullcontext() if syncs else model.no_sync():
                loss = torch.nn.functional.cross_entropy(model(x), y) / common.ACCUMULATE
                scaler.scale(weighted(loss) if common.USES_ADAPTER else loss).backward()
            labels.append(gather(y))
            if syncs:
                scaler.unscale_(optimizer)
                torch.nn.utils.clip_grad_norm_(model.parameters(), common.MAX_NORM)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            if (epoch, step) == (0, 4) and dist.get_rank() == 0:
                torch.save({name: each.state_dict() for name, each in stateful.items()}, "checkpoint.pt")
    return common.flat(model)


dist.init_process_group("gloo")
sizes, labels = [], []
common.save(whole=train(False), resumed=train(True), labels=torch.cat(labels).float(), sizes=sizes)
dist.destroy_process_group()
