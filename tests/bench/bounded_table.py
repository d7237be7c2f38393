"""Every row of a table of four times the server's budget is trained: what ranks grow by. Started by embeddings.py."""

from __future__ import annotations

import os
from pathlib import Path

import torch
from runs import write_result

import hpcps
import hpcps.torch as ht

BATCH, WIDTH = 4096, 64


def memory_bytes(name: str) -> list[int]:
    """A line of /proc of each process that this one's launcher started."""
    ranks = [pid for file in Path(f"/proc/{os.getppid()}/task").glob("*/children") for pid in file.read_text().split()]
    return [1024 * int(Path(f"/proc/{pid}/status").read_text().split(f"{name}:")[1].split()[0]) for pid in ranks]


def main() -> None:
    with hpcps.init() as job:
        num_rows = 4 * job.loop.config.tables.memory_bytes // (2 * 4 * WIDTH)  # values, and Adagrad's sums
        table = ht.ServerEmbedding(num_rows, WIDTH)
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(table.parameters(), lr=0.1), table, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(num_rows)), BATCH, job)
        before = memory_bytes("VmRSS")
        for _ in job.epochs(1):
            for (ids,) in loader:
                optimizer.zero_grad()
                table(ids).square().mean().backward()
                optimizer.step()
        write_result(grown_bytes=[most - first for most, first in zip(memory_bytes("VmHWM"), before, strict=True)])


if __name__ == "__main__":
    main()
