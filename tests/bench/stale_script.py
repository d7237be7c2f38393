"""The DDP script of stale.py as torchrun would run it, with a ``DistributedSampler``. It knows nothing of hpcps."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from stale_training import BATCH, BUCKET_MB, Run, read_arguments
from torch.utils.data import DataLoader, DistributedSampler

args = read_arguments()
(seed,) = args.seeds
torch.set_num_threads(1)
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
dist.init_process_group("gloo")
run = Run(args, seed, dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(run.model, bucket_cap_mb=BUCKET_MB)
loader = DataLoader(run.samples, BATCH // dist.get_world_size(), sampler=DistributedSampler(run.samples, shuffle=False))
dist.barrier()
run.train(model, run.optimizer, loader)
model.state_dict()  # as for the checkpoint with which a script ends
run.stop_clock()
dist.barrier()
run.write()
dist.destroy_process_group()
