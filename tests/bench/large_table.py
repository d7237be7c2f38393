"""What a look-up takes in a table of 100,000 rows and in one of 100 million, all stored on one server, in turns.

Started by embeddings.py. Ids are drawn evenly, which is the worst for caches, and all differ: else the small table
would be asked for a sixth fewer rows. The server needs 10 GB.
"""

from __future__ import annotations

import statistics
import time

import numpy as np
import torch
from runs import write_result

import hpcps
import hpcps.torch as ht

NUM_IDS, NUM_ROUNDS, WIDTH = 40_000, 60, 16


class Matrix:
    """Rows that nobody has until they are asked for."""

    def __init__(self, num_rows: int) -> None:
        self.shape = num_rows, WIDTH

    def __getitem__(self, some: slice) -> np.ndarray:
        return np.full((len(range(*some.indices(self.shape[0]))), WIDTH), 0.01, np.float32)


def main() -> None:
    with hpcps.init() as job:
        sizes = 10**5, 10**8
        tables = torch.nn.ModuleList(
            ht.ServerEmbedding.from_pretrained(Matrix(num_rows), freeze=False) for num_rows in sizes
        )
        began_s = time.perf_counter()
        ht.DistributedOptimizer(torch.optim.SGD(tables.parameters(), lr=0.1), tables, job)
        filled_s = time.perf_counter() - began_s
        rng = np.random.default_rng(0)
        taken: list[list[float]] = [[], []]
        for _ in range(NUM_ROUNDS):
            for table, num_rows, seconds in zip(tables, sizes, taken, strict=True):
                ids = torch.from_numpy(rng.choice(num_rows, NUM_IDS, replace=False))
                began_s = time.perf_counter()
                with torch.no_grad():
                    table(ids)
                seconds.append(time.perf_counter() - began_s)
        small_s, large_s = (statistics.median(seconds) for seconds in taken)
        write_result(small_s=small_s, large_s=large_s, filled_s=filled_s)


if __name__ == "__main__":
    main()
