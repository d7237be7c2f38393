"""The race's DDP script as torchrun would run it, with a ``DistributedSampler``. It knows nothing of hpcps.

The wrapped model returns its outputs. A third argument pads each input row to so many KB.
"""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from race_courses import COURSES, TAIL_STEPS
from race_rank import BUCKET_MB, Network, draw_stalls, make_optimizer, make_samples, train, write_worker
from torch.utils.data import DataLoader, DistributedSampler


class Outputs(Network):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.outputs(inputs[:, : course.width] if row_kb else inputs)


class WithLoss(torch.nn.Sequential):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if row_kb:
            padded[:, : course.width] = inputs
        return self[0](padded if row_kb else inputs).square().mean()


row_kb = int(sys.argv[3]) if len(sys.argv) > 3 else 0
course, out = COURSES[sys.argv[1]], Path(sys.argv[2])
torch.set_num_threads(1)
os.environ["GLOO_SOCKET_IFNAME"] = "eth0" if socket.gethostname().startswith("hpcps-") else "lo"
dist.init_process_group("gloo")
rank, num_steps = dist.get_rank(), course.warmup_steps + course.measured_steps + TAIL_STEPS
model, samples = Outputs(course, rank), make_samples(course, num_steps)
padded = torch.zeros(course.batch // dist.get_world_size(), 250 * row_kb)
steps = train(
    WithLoss(torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=BUCKET_MB)),
    make_optimizer(model),
    DataLoader(samples, course.batch // dist.get_world_size(), sampler=DistributedSampler(samples, shuffle=False)),
    stalls=draw_stalls(course, rank, num_steps),
)
write_worker(out / f"worker-{rank}.json", course, model, steps)
dist.barrier()
dist.destroy_process_group()
