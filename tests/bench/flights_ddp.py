"""examples/flights.py with torch DDP (gloo, loopback) on emulated devices, for the table of flights.py."""

from __future__ import annotations

import argparse
import os
import tempfile
import time

import torch
import torch.distributed as dist
from converge_tasks import flights_example, read_flights
from runs import write_result
from torch import nn

from hpcps.core.emulation import EmulatedPacer
from hpcps.telemetry.diagnosis import SETTLE_STEPS


def work(rank: int, args: argparse.Namespace, store: str) -> None:
    num_workers = len(args.sample_s)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=num_workers)
    ids, late, num_deep_rows, num_wide_rows = read_flights()
    shuffling = torch.Generator().manual_seed(0)
    order = torch.randperm(len(ids), generator=shuffling)[: args.rows or None]
    train, test = order.tensor_split([len(order) * 4 // 5])
    torch.manual_seed(0)
    model = flights_example()["WideAndDeep"](num_deep_rows, num_wide_rows)
    ddp = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, weight_decay=0.0)
    pace, ends_s, sizes = EmulatedPacer(), [], []
    for _ in range(args.epochs):
        for batch in train[torch.randperm(len(train), generator=shuffling)].split(args.batch):
            own, began_s = batch.tensor_split(num_workers)[rank], time.monotonic()
            optimizer.zero_grad()
            loss = nn.functional.binary_cross_entropy_with_logits(ddp(ids[own]), late[own], reduction="sum")
            pace.sleep_until_done(
                began_s, len(own) * args.sample_s[rank]
            )  # not after backward, which waits for the allreduce
            (loss * num_workers / len(batch)).backward()
            optimizer.step()
            ends_s.append(time.monotonic())
            sizes.append(len(batch))
    if rank == 0:
        with torch.no_grad():
            test_auc = flights_example()["area_under_curve"](model(ids[test]), late[test])
        write_result(
            samples_per_s=sum(sizes[SETTLE_STEPS:]) / (ends_s[-1] - ends_s[SETTLE_STEPS - 1]), test_auc=test_auc
        )
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description="Train on the flights by torch DDP with equal local batch sizes.")
    parser.add_argument("--sample-s", type=float, nargs="+", required=True, help="seconds a sample, of each worker")
    parser.add_argument("--batch", type=int, default=2048, help="samples of one step over all workers")
    parser.add_argument("--epochs", type=int, default=2, help="passes over the training part")
    parser.add_argument("--rows", type=int, default=0, help="use only so many flights; 0: all")
    args = parser.parse_args()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    # Once, for all forked workers: the data, and the compiler that torch imports with its first optimizer.
    read_flights()
    torch.optim.AdamW([nn.Parameter(torch.zeros(1))])
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(work, (args, f"{folder}/store"), len(args.sample_s), start_method="fork")


if __name__ == "__main__":
    main()
