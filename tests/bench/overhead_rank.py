"""One run of overhead.py. It prints the CPU time of a worker's step, its peak memory, and its server's memory.

python tests/bench/overhead_rank.py plain|ddp|hpcps MODEL NUM_STEPS      (ddp: under torchrun)
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import torch
from runs import write_result
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

GLOBAL_BATCH = 32
WIDTH = 16
WARMUP_FRAC = 0.25


class Scalars(nn.Module):
    """Many small tensors, and hardly any computation."""

    def __init__(self, num_tensors: int) -> None:
        super().__init__()
        self.shifts = nn.ParameterList(torch.zeros(WIDTH) for _ in range(num_tensors))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs + torch.stack(list(self.shifts)).mean(0)


class Tables(nn.Module):
    """Tables of 1,000 rows on the server."""

    def __init__(self, num_tables: int) -> None:
        import hpcps.torch as ht

        super().__init__()
        self.tables = nn.ModuleList(ht.ServerEmbedding(1000, WIDTH) for _ in range(num_tables))
        self.last = nn.Linear(WIDTH, WIDTH)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        ids = (inputs[:, 0].abs() * 1e4).long() % 1000
        return self.last(sum(table(ids) for table in self.tables))


def perceptron(width: int, num_hidden: int) -> nn.Module:
    hidden = [nn.Linear(width, width) for _ in range(num_hidden)]
    return nn.Sequential(nn.Linear(WIDTH, width), nn.ReLU(), *hidden, nn.Linear(width, WIDTH))


MODELS: dict[str, tuple[Callable[[], nn.Module], type[torch.optim.Optimizer]]] = {
    "tiny": (lambda: perceptron(32, 0), torch.optim.SGD),
    "tensors": (lambda: Scalars(20_000), torch.optim.SGD),
    "large": (lambda: perceptron(2048, 30), torch.optim.AdamW),  # 504 MB
    "1-table": (lambda: Tables(1), torch.optim.SGD),
    "201-tables": (lambda: Tables(201), torch.optim.SGD),
}


def status_bytes(pid: int | str, field: str) -> int:
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1])


def siblings_bytes() -> int:
    """The memory of the launcher's other children: in a job with one worker, that of its server."""
    pids = [pid for each in Path(f"/proc/{os.getppid()}/task").glob("*/children") for pid in each.read_text().split()]
    return sum(status_bytes(pid, "VmRSS") for pid in pids if int(pid) != os.getpid())


def train(model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[list[torch.Tensor]]) -> None:
    marks_s = []
    for inputs, classes in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), classes).backward()
        optimizer.step()
        marks_s.append(time.process_time())
    timed = marks_s[int(WARMUP_FRAC * len(marks_s)) :]
    cpu_s = (timed[-1] - timed[0]) / (len(timed) - 1)
    server_bytes = siblings_bytes() if isinstance(model, Tables) else 0
    write_result(cpu_s=cpu_s, peak_bytes=status_bytes("self", "VmHWM"), server_bytes=server_bytes)


def main() -> None:
    contestant, name, num_steps = sys.argv[1:]
    make_model, optimizer_class = MODELS[name]
    torch.manual_seed(0)
    inputs = torch.randn(int(num_steps) * GLOBAL_BATCH, WIDTH)
    dataset = TensorDataset(inputs, inputs.argmax(1))
    if contestant == "hpcps":
        import hpcps
        import hpcps.torch as ht

        with hpcps.init() as job:
            model = make_model()
            optimizer = ht.DistributedOptimizer(optimizer_class(model.parameters(), lr=1e-4), model, job)
            loader = ht.DistributedLoader(dataset, global_batch=GLOBAL_BATCH, job=job)
            train(model, optimizer, (batch for _ in job.epochs(1) for batch in loader))
    elif contestant == "ddp":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(make_model())
        size = GLOBAL_BATCH // torch.distributed.get_world_size()
        loader = DataLoader(dataset, size, sampler=DistributedSampler(dataset))
        train(model, optimizer_class(model.parameters(), lr=1e-4), loader)
        torch.distributed.destroy_process_group()
    else:
        model = make_model()
        train(model, optimizer_class(model.parameters(), lr=1e-4), DataLoader(dataset, GLOBAL_BATCH, shuffle=True))


if __name__ == "__main__":
    main()
