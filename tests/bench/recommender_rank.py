"""One rank of recommender.py: a DLRM with 26 separate tables of very unequal size, Zipf ids and Adagrad.

Each worker writes worker-N.json: when it began, when its steps ended, its last losses, and memory.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from contest import join_ddp, pace_device
from runs import with_thread_times
from torch import nn

NUM_TABLES = 26
NUM_COUNTS = 13
BATCH = 4096
NUM_STEPS = 75
LEARNING_RATE = 0.02
STD = 0.01
LIMIT = 1.73 * STD
"""Of the uniform distribution with that standard deviation."""
SPEEDS = (3, 2, 1, 1)
EVEN_STEP_S = 0.42
"""What an equal batch takes the slowest emulated device, as on the clusters of race_courses.py."""


def table_sizes(num_rows: int) -> list[int]:
    weights = np.geomspace(1, 1e5, NUM_TABLES)
    return [max(4, int(size)) for size in num_rows * weights / weights.sum()]


def make_samples(sizes: list[int]) -> list[torch.Tensor]:
    """Counts, ids and clicks. The frequency of an id is inverse to its rank, and ranks are scattered over the table."""
    rng = np.random.default_rng(0)
    num_samples = NUM_STEPS * BATCH
    ranks = np.stack([size ** rng.random(num_samples) for size in sizes], 1).astype(np.int64)
    ids = ranks * 2_654_435_761 % np.array(sizes)
    counts = rng.standard_normal((num_samples, NUM_COUNTS), np.float32)
    odds = np.exp(np.sin(ids).sum(1) / 2 + counts[:, 0] - 1)
    clicks = (rng.random(num_samples) < odds / (1 + odds)).astype(np.float32)
    return [torch.from_numpy(each) for each in (counts, ids, clicks)]


class Dlrm(nn.Module):
    """Its MLPs are small, so that the tables matter. ``tables`` maps ids [batch, 26] to vectors [batch, 26, dim]."""

    def __init__(self, make_tables: Callable[[], nn.Module], args: argparse.Namespace, worker: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        rows, columns = torch.triu_indices(NUM_TABLES + 1, NUM_TABLES + 1, 1)
        self.pairs = rows * (NUM_TABLES + 1) + columns
        self.bottom = nn.Sequential(nn.Linear(NUM_COUNTS, 64), nn.ReLU(), nn.Linear(64, args.dim))
        self.top = nn.Sequential(nn.Linear(len(self.pairs) + args.dim, 64), nn.ReLU(), nn.Linear(64, 1))
        self.tables = make_tables()
        self.interact = nn.Identity()
        if args.lab:
            # The dense layers' real work counts towards the device's time, so that the speeds are the stated ones.
            # Lookups lie between the two halves, and their work and waits are added.
            half_s = EVEN_STEP_S * len(SPEEDS) / BATCH / SPEEDS[worker] / 2
            pace_device([self.bottom[0], self.bottom[2]], half_s)
            pace_device([self.interact, self.top[0], self.top[2]], half_s)

    def forward(self, counts: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
        dense = self.bottom(counts)
        vectors = self.interact(torch.cat([dense[:, None], self.tables(ids)], 1))
        products = (vectors @ vectors.transpose(1, 2)).flatten(1).index_select(1, self.pairs)
        return self.top(torch.cat([dense, products], 1)).squeeze(1)


class Bags(nn.ModuleList):
    """One module per feature."""

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return torch.stack([bag(own[:, None]) for bag, own in zip(self, ids.t().contiguous(), strict=True)], 1)


def random_rows(size: int, dim: int) -> torch.Tensor:
    return torch.empty(size, dim).uniform_(-LIMIT, LIMIT)


def memory_bytes(pid: int, *, with_children: bool = False) -> int:
    """The proportional set size, which counts shared pages once."""
    own = re.search(r"Pss:\s*(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text())
    return 1024 * int(own[1]) + (children_bytes(pid) if with_children else 0)


def children_bytes(pid: int) -> int:
    total = 0
    for status in Path("/proc").glob("[0-9]*/status"):
        try:
            if f"\nPPid:\t{pid}\n" in status.read_text():
                total += memory_bytes(int(status.parent.name), with_children=True)
        except (FileNotFoundError, ProcessLookupError):  # it has ended meanwhile
            continue
    return total


def train(model: nn.Module, optimizer, batches: Iterable, args: argparse.Namespace, worker: int, barrier) -> None:
    barrier()
    found = {"began_s": time.monotonic(), "ends_s": [], "losses": [], "sizes": []}
    for counts, ids, clicks in with_thread_times(batches, skipped=NUM_STEPS // 3):
        optimizer.zero_grad()
        loss = nn.functional.binary_cross_entropy_with_logits(model(counts, ids), clicks)
        loss.backward()
        optimizer.step()
        found["ends_s"].append(time.monotonic())  # the nodes of the lab share this clock
        found["losses"].append(loss.item())
        found["sizes"].append(len(clicks))
    barrier()
    found["worker_bytes"] = memory_bytes(os.getpid())
    found["job_bytes"] = children_bytes(args.parent) if worker == 0 and args.parent else 0
    (args.out / f"worker-{worker}.json").write_text(json.dumps(found))
    barrier()


def run_hpcps(args: argparse.Namespace, sizes: list[int]) -> None:
    import hpcps.torch as ht  # not at the top: it would count as memory of the others

    def make_bag(size: int) -> nn.Module:
        if args.stored:
            return ht.ServerEmbeddingBag.from_pretrained(random_rows(size, args.dim), freeze=False, mode="sum")
        return ht.ServerEmbeddingBag(size, args.dim, mode="sum", std=STD)

    def rows(batch: list[torch.Tensor]) -> dict[nn.Module, torch.Tensor]:
        return dict(zip(model.tables, batch[1].t().contiguous(), strict=True))

    with ht.init() as job:
        model = Dlrm(lambda: Bags(map(make_bag, sizes)), args, job.worker_index)
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters(), lr=LEARNING_RATE), model, job)
        dataset = torch.utils.data.TensorDataset(*make_samples(sizes))
        loader = ht.DistributedLoader(dataset, BATCH, job, shuffle=False, rows=None if args.no_prefetch else rows)
        for _ in job.epochs(1):
            train(model, optimizer, loader, args, job.worker_index, job.barrier)


def equal_batches(samples: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    size = BATCH // dist.get_world_size()
    for begin in range(dist.get_rank() * size, NUM_STEPS * BATCH, BATCH):
        yield [each[begin : begin + size] for each in samples]


def reduce_in_turn(executor, bucket):
    """DDP's all-reduce under backward, one bucket at a time: concurrent sparse ones corrupt the heap in torch 2.13."""
    gradient = bucket.buffer()
    result = torch.futures.Future()

    def reduce() -> None:
        try:
            dist.all_reduce(gradient.div_(dist.get_world_size()))
            result.set_result(gradient)
        except RuntimeError as error:
            result.set_exception(error)

    executor.submit(reduce)
    return result


def make_ddp(args: argparse.Namespace, sizes: list[int]) -> tuple[nn.Module, list[nn.Parameter]]:
    """Every rank has all tables, with sparse gradients. They start equal, so they are not broadcast."""

    def make_bag(size: int) -> nn.Module:
        return nn.EmbeddingBag.from_pretrained(random_rows(size, args.dim), freeze=False, sparse=True, mode="sum")

    torch.sparse.check_sparse_tensor_invariants.disable()
    model = Dlrm(lambda: Bags(map(make_bag, sizes)), args, dist.get_rank())
    wrapped = nn.parallel.DistributedDataParallel(model, init_sync=False)
    wrapped.register_comm_hook(ThreadPoolExecutor(1), reduce_in_turn)
    return wrapped, list(model.parameters())


def make_torchrec(args: argparse.Namespace, sizes: list[int]) -> tuple[nn.Module, list[nn.Parameter]]:
    """TorchRec's planner places whole tables on the ranks, where FBGEMM's fused Adagrad updates them."""
    import torchrec
    from torch.distributed.optim import _apply_optimizer_in_backward
    from torchrec.distributed import DistributedModelParallel, planner
    from torchrec.distributed.embeddingbag import EmbeddingBagCollectionSharder

    names = [f"f{index}" for index in range(NUM_TABLES)]
    options = {"embedding_dim": args.dim, "weight_init_min": -LIMIT, "weight_init_max": LIMIT}
    configs = [
        torchrec.EmbeddingBagConfig(name=name, feature_names=[name], num_embeddings=size, **options)
        for name, size in zip(names, sizes, strict=True)
    ]

    class Collection(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.bags = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))

        def forward(self, ids: torch.Tensor) -> torch.Tensor:
            lengths = torch.ones(ids.numel(), dtype=torch.int32)
            pooled = self.bags(torchrec.KeyedJaggedTensor(names, ids.t().reshape(-1), lengths=lengths))
            return pooled.values().view(len(ids), NUM_TABLES, args.dim)

    model = Dlrm(Collection, args, dist.get_rank())
    dense = [*model.bottom.parameters(), *model.top.parameters()]
    _apply_optimizer_in_backward(torch.optim.Adagrad, model.tables.parameters(), {"lr": LEARNING_RATE, "eps": 1e-10})
    fused = planner.ParameterConstraints(sharding_types=["table_wise"], compute_kernels=["fused"])
    topology = planner.Topology(world_size=dist.get_world_size(), compute_device="cpu")
    plan = planner.EmbeddingShardingPlanner(
        topology, BATCH // dist.get_world_size(), constraints=dict.fromkeys(names, fused)
    ).collective_plan(model, [EmbeddingBagCollectionSharder()], dist.group.WORLD)
    return DistributedModelParallel(model, device=torch.device("cpu"), plan=plan), dense


def run_peer(args: argparse.Namespace, sizes: list[int]) -> None:
    if args.lab:
        join_ddp(len(SPEEDS))
    else:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        dist.init_process_group("gloo")
    model, params = (make_ddp if args.side == "ddp" else make_torchrec)(args, sizes)
    optimizer = torch.optim.Adagrad(params, lr=LEARNING_RATE)
    train(model, optimizer, equal_batches(make_samples(sizes)), args, dist.get_rank(), dist.barrier)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description="One rank of the recommender benchmark.")
    parser.add_argument("side", choices=("hpcps", "torchrec", "ddp"))
    parser.add_argument("out", type=Path, help="folder of the workers' files")
    parser.add_argument("--table-rows", type=int, default=20_000_000, help="of all tables together")
    parser.add_argument("--dim", type=int, default=16)
    parser.add_argument("--stored", action="store_true", help="hpcps stores every row, as after long training")
    parser.add_argument("--no-prefetch", action="store_true", help="hpcps's loader gets no rows=")
    parser.add_argument("--lab", action="store_true", help="four workers in the network lab, on emulated devices")
    parser.add_argument("--parent", type=int, default=0, help="the process whose descendants are the job")
    args = parser.parse_args()
    torch.set_num_threads(1)
    (run_hpcps if args.side == "hpcps" else run_peer)(args, table_sizes(args.table_rows))


if __name__ == "__main__":
    main()
