"""The rows of embeddings beside torch's way of doing the same, at several numbers of stored rows, in one run.

A batch is 4,096 samples of 26 ids, Zipf 1.05 over all rows. Wall times, the best of some rounds, each of other ids. At
the end the same table with memory for a quarter of it, the rest on the disk.

    python tests/bench/rows.py [--rows N ...] [--dim N] [--rounds N] [--threads N]
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from hpcps import kernels

BATCH, EXPONENT, CHUNK = 4096 * 26, 1.05, 1 << 20
ADAGRAD = {"lr": 0.01, "lr_decay": 0.0, "eps": 1e-10, "initial_accumulator_value": 0.0}


def batches(num_rows: int, number: int) -> list[np.ndarray]:
    """Ids by the inverse of the distribution, the frequent ones spread over the table."""
    power = 1 - EXPONENT
    chance = np.random.default_rng(0).random((number, BATCH))
    order = ((1 + chance * ((num_rows + 1.0) ** power - 1)) ** (1 / power)).astype(np.int64) - 1
    return list(np.minimum(order, num_rows - 1) * 1_000_003 % num_rows)


def time_ms(run: Callable[[np.ndarray], object], given: list[np.ndarray]) -> float:
    times = []
    for ids in given:
        begin = time.perf_counter()
        run(ids)
        times.append(time.perf_counter() - begin)
    return min(times) * 1e3


def time_torch(num_rows: int, dim: int, given: list[np.ndarray]) -> list[float]:
    weight = torch.nn.Parameter(torch.full((num_rows, dim), 0.01))
    grads, offsets = torch.ones(BATCH, dim), torch.arange(0, BATCH, 26)
    optimizer = torch.optim.Adagrad([weight], lr=0.01)

    def step(ids: np.ndarray) -> None:
        weight.grad = torch.sparse_coo_tensor(torch.from_numpy(ids)[None], grads, weight.shape, check_invariants=False)
        optimizer.step()

    with torch.no_grad():
        select = time_ms(lambda ids: weight.index_select(0, torch.from_numpy(ids)), given)
        bag = time_ms(
            lambda ids: torch.nn.functional.embedding_bag(torch.from_numpy(ids), weight, offsets, mode="sum"), given
        )
    return [select, bag, time_ms(step, given)]


def time_ours(num_rows: int, dim: int, given: list[np.ndarray]) -> list[float]:
    table = kernels.RowTable(num_rows, dim, seed=0, scale=0.01, rule="adagrad")
    out, grads = np.empty(BATCH * dim, np.float32), np.ones(BATCH * dim, np.float32)
    first = time_ms(lambda ids: table.look_up(ids, out), given)
    rows, fills_s = np.full(CHUNK * dim, 0.01, np.float32), []
    for start in range(0, num_rows, CHUNK):
        ids = np.arange(start, min(start + CHUNK, num_rows))
        begin = time.perf_counter()
        table.restore(ids, rows[: ids.size * dim], rows[: ids.size * dim])
        fills_s.append(time.perf_counter() - begin)
    look_up = time_ms(lambda ids: table.look_up(ids, out), given)
    step = time_ms(lambda ids: table.step([ids], [grads], 1.0, ADAGRAD | {"step": 1}), given)
    print(
        f"    filled in {sum(fills_s):.1f} s, {CHUNK} rows in {np.median(fills_s) * 1e3:.0f} ms, at most"
        f" {max(fills_s) * 1e3:.0f}; {table.num_bytes / num_rows:.0f} bytes a row; look-up before {first:.2f} ms"
    )
    return [look_up, step]


def time_bounded(num_rows: int, dim: int, given: list[np.ndarray]) -> None:
    """Rows come in the order in which training would first touch them."""
    num_bytes = num_rows * (2 * dim * 4 + 17) // 4
    chance = np.random.default_rng(1).exponential(size=num_rows) * np.arange(1.0, num_rows + 1) ** EXPONENT
    order = np.argsort(chance) * 1_000_003 % num_rows
    out, rows = np.empty(BATCH * dim, np.float32), np.full(CHUNK * dim, 0.01, np.float32)
    before = resident_bytes()
    with tempfile.TemporaryDirectory() as folder:
        memory = kernels.RowMemory(folder, num_bytes)
        table = kernels.RowTable(num_rows, dim, seed=0, scale=0.01, rule="adagrad", memory=memory)
        for ids in np.split(order, range(CHUNK, num_rows, CHUNK)):
            table.restore(ids, rows[: ids.size * dim], rows[: ids.size * dim])
        look_up = time_ms(lambda ids: table.look_up(ids, out), given)
        step = time_ms(lambda ids: table.step([ids], [rows[: out.size]], 1.0, ADAGRAD | {"step": 1}), given)
    print(
        f"    {table.num_bytes >> 20} MiB in a memory of {num_bytes >> 20}: look-up {look_up:.2f} ms, step {step:.2f};"
        f" {resident_bytes() - before >> 20} MiB resident",
        flush=True,
    )


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 10_000_000])
    parser.add_argument("--dim", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--threads", type=int, default=1)
    args = parser.parse_args()
    torch.set_num_threads(args.threads)
    kernels.set_num_threads(args.threads)
    for num_rows in args.rows:
        given = batches(num_rows, args.rounds)
        print(
            f"{num_rows} rows of {args.dim}, {args.threads} threads, {np.unique(given[0]).size} different ids a batch"
        )
        look_up, step = time_ours(num_rows, args.dim, given)
        select, bag, torch_step = time_torch(num_rows, args.dim, given)
        print(f"    look-up {look_up:.2f} ms; torch index_select {select:.2f}, embedding_bag {bag:.2f}")
        print(f"    step {step:.2f} ms; torch sparse Adagrad {torch_step:.2f}", flush=True)
        if num_rows >= 1 << 20:
            time_bounded(num_rows, args.dim, given)


if __name__ == "__main__":
    main()
