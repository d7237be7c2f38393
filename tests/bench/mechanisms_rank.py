"""One worker of mechanisms.py: a thread of its process, or with ``CASE on|off SEED`` a rank of a launched job."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
from contest import PacedTime, join_ddp, local_part
from mechanisms_cases import CASES, Side
from mechanisms_workload import NUM_ROWS, OPTIMIZERS, Workload, validation_loss
from recommender_rank import STD, random_rows, reduce_in_turn
from runs import write_result
from torch import nn
from torch.utils.data import TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps import kernels
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.client import RowClient


def emulate(model: nn.Module) -> Callable[[float], None]:
    """Pace the dense layers like `contest.pace_device`; returns what sets the seconds of the next step."""
    layers = [each for each in model.modules() if isinstance(each, nn.Linear)]
    due_s = [0.0]
    layer_s = 0.0

    def begin(*_: object) -> None:
        due_s[0] = time.monotonic()

    def delay(layer: nn.Module, _: object, output: torch.Tensor) -> torch.Tensor:
        return PacedTime.apply(output, layer_s, due_s, layer is layers[-1]) if layer.training and layer_s else output

    def set_step(seconds: float) -> None:
        nonlocal layer_s
        layer_s = seconds / len(layers)

    layers[0].register_forward_pre_hook(begin)
    for layer in layers:
        layer.register_forward_hook(delay)
    return set_step


def make_dataset(work: Workload, seed: int) -> TensorDataset:
    return TensorDataset(*work.samples(seed), torch.from_numpy(work.samples_s(seed)))


def train(model: nn.Module, optimizer, batches: Iterable, *, work: Workload, worker: int, seed: int) -> None:
    set_step = emulate(model)
    stalls_s = work.stalls_s(seed)[:, worker]
    for step, (inputs, classes, samples_s) in enumerate(batches):
        time.sleep(stalls_s[step])
        set_step(sum(samples_s.tolist()) / work.speed(worker, step))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), classes).backward()
        optimizer.step()


def run_worker(job: hpcps.Job, model: nn.Sequential, *, work: Workload, side: Side, seed: int) -> dict[str, float]:
    """The seconds from the first batch until all workers have the final model, and on the first worker its loss."""
    dataset = make_dataset(work, seed)
    lengths = dataset.tensors[2].tolist()
    cost = ht.LearnedCost(features=lengths) if side.cost == "learned" else lengths if side.cost else None
    rows = (lambda batch: {model[0]: batch[0]}) if work.row_width else None
    optimizer = ht.DistributedOptimizer(OPTIMIZERS[work.optimizer](model.parameters()), model, job)
    loader = ht.DistributedLoader(dataset, work.batch, job, shuffle=False, cost=cost, rows=rows)
    job.barrier()
    began_s = time.monotonic()
    for _ in job.epochs(1):
        train(model, optimizer, loader, work=work, worker=job.worker_index, seed=seed)
    job.barrier()
    found = {"seconds": time.monotonic() - began_s}
    if job.is_first and work.optimizer == "SGD":
        found["loss"] = validation_loss(model)
    return found


def run_hpcps(work: Workload, side: Side, seed: int) -> None:
    if not side.caches_rows:  # no setting does this
        CachedRows.request = RowClient.request
        CachedRows.wait = RowClient.wait
    with hpcps.init() as job:
        torch.set_num_threads(1)  # only the servers' threads differ between the sides
        kernels.set_num_threads(1)
        table = None
        if work.row_width:
            table = ht.ServerEmbeddingBag(NUM_ROWS, work.row_width, mode="sum", std=STD)
            table.requires_grad_(not work.is_frozen)
        found = run_worker(job, work.model(table), work=work, side=side, seed=seed)
        if job.is_first:
            write_result(**found)


def run_ddp(work: Workload, seed: int) -> None:
    """Every worker has the whole table, and only the rows of a batch are exchanged."""
    rank = join_ddp(len(work.speeds))
    torch.sparse.check_sparse_tensor_invariants.disable()
    rows = random_rows(NUM_ROWS, work.row_width)
    table = nn.EmbeddingBag.from_pretrained(rows, freeze=False, sparse=True, mode="sum")
    model = nn.parallel.DistributedDataParallel(work.model(table), init_sync=False)
    model.register_comm_hook(ThreadPoolExecutor(1), reduce_in_turn)
    optimizer = OPTIMIZERS[work.optimizer](model.parameters())
    part = local_part(work.batch, work.speeds, rank)
    columns = [each.unflatten(0, (-1, work.batch))[:, part] for each in make_dataset(work, seed).tensors]
    dist.barrier()
    began_s = time.monotonic()
    train(model, optimizer, zip(*columns, strict=True), work=work, worker=rank, seed=seed)
    dist.barrier()
    if rank == 0:
        write_result(seconds=time.monotonic() - began_s)
    dist.destroy_process_group()


def main() -> None:
    name, state, seed = sys.argv[1:]
    case = CASES[name]
    side = getattr(case, state)
    torch.manual_seed(int(seed))
    if side.is_ddp:
        run_ddp(case.work, int(seed))
    else:
        run_hpcps(case.work, side, int(seed))


if __name__ == "__main__":
    main()
