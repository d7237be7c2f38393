"""DeepSpeed with accumulation and clipping. The arguments are the stages of ZeRO."""

import os
import sys

import common
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

os.environ["DS_ACCELERATOR"] = "cpu"
import deepspeed


def train(stage):
    model = common.make_model()
    common.count_rows(model[0], sizes.setdefault(f"stage_{stage}", []))
    dataset = common.make_dataset()
    config = {
        "train_micro_batch_size_per_gpu": common.BATCH,
        "gradient_accumulation_steps": common.ACCUMULATE,
        "gradient_clipping": common.MAX_NORM,
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 200},
    }
    engine, _, own_loader, _ = deepspeed.initialize(
        model=model, optimizer=common.make_optimizer(model), training_data=dataset, config=config
    )
    loader = own_loader if stage == 1 else DataLoader(dataset, common.BATCH, sampler=DistributedSampler(dataset))
    for x, y in (batch for _ in range(common.EPOCHS) for batch in loader):
        engine.backward(cross_entropy(engine(x), y))
        engine.step()
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        return common.flat(model)


deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # only for inference, and compiles for a minute
deepspeed.init_distributed("gloo")
sizes = {}
stages = map(int, sys.argv[1:])
common.save(**{f"stage_{stage}": train(stage) for stage in stages}, sizes=sizes)
torch.distributed.destroy_process_group()
