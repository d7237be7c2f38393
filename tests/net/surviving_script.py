"""A script for torchrun with checkpoints of its own. It trains slowly until there is a file ``hurry``."""

from __future__ import annotations

import os
import socket
import time
from pathlib import Path

import torch
import torch.distributed as dist


def main() -> None:
    dist.init_process_group("gloo")
    hosts = [""] * dist.get_world_size()
    dist.all_gather_object(hosts, socket.gethostname())
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    saved = Path("saved.pt")
    state = torch.load(saved) if saved.exists() else {"step": 0, "model": model.state_dict()}
    model.load_state_dict(state["model"])
    is_last = torch.zeros(1)
    step = state["step"]
    while not is_last:
        optimizer.zero_grad()
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
        step += 1
        if dist.get_rank() == 0:
            torch.save({"step": step, "model": model.state_dict()}, "saving.pt")
            os.replace("saving.pt", saved)
            with open(f"steps-0.{os.environ['TORCHELASTIC_RESTART_COUNT']}", "a") as steps:
                print(time.time(), ",".join(hosts), step, file=steps)
        time.sleep(0.1)
        is_last += Path("hurry").exists()
        dist.all_reduce(is_last)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
