"""Rows of a table pulled and pushed, in turns with torch.distributed.rpc. Started by embeddings.py.

A round pulls the rows of a batch's different ids and pushes a gradient for each, which the server steps by Adagrad:
ours on a server rank, torch's ``nn.Embedding(sparse=True)`` and its optimizer in a process that the worker starts.
Torch's rows are all made before the first round; ours when they are first stepped, unless they are --stored before too.
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable

import numpy as np
import torch
from runs import write_result
from table import BATCH, NUM_ROWS, draw_ids
from torch import nn
from torch.distributed import rpc

import hpcps
from hpcps.core.layout import TensorSpec
from hpcps.embedding.client import RowClient
from hpcps.protocol.table_spec import TableSpec
from hpcps.protocol.update_rule import RuleSpec
from hpcps.runtime.job import Job
from hpcps.worker.server_state import init_servers

LR = 0.01
NUM_WARMUP, NUM_ROUNDS = 5, 30
RULE = RuleSpec(kind="SGD", option_names=("lr",), options=((LR,),), flags=((),))
ADAGRAD = {"lr": LR, "lr_decay": 0.0, "eps": 1e-10, "initial_accumulator_value": 0.0}

Round = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


class Peer:
    """A table in a process of its own; what stands in ``SERVED`` there is called by name."""

    def __init__(self, width: int) -> None:
        self.table = nn.Embedding(NUM_ROWS, width, sparse=True)
        self.optimizer = torch.optim.Adagrad(self.table.parameters(), lr=LR)

    def pull(self, ids: torch.Tensor) -> torch.Tensor:
        return self.table.weight.detach().index_select(0, ids)

    def push(self, ids: torch.Tensor, gradient: torch.Tensor) -> None:
        weight = self.table.weight
        weight.grad = torch.sparse_coo_tensor(ids[None], gradient, weight.shape, is_coalesced=True)
        self.optimizer.step()


SERVED: list[Peer] = []


def pull(ids: torch.Tensor) -> torch.Tensor:
    return SERVED[0].pull(ids)


def push(ids: torch.Tensor, gradient: torch.Tensor) -> None:
    SERVED[0].push(ids, gradient)


def join(name: str, rank: int, port: int) -> None:
    os.environ.update(TP_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME="lo")
    options = rpc.TensorPipeRpcBackendOptions(init_method=f"tcp://127.0.0.1:{port}")
    rpc.init_rpc(name, rank=rank, world_size=2, rpc_backend_options=options)


def ours(job: Job, width: int, *, stored: bool) -> Round:
    """A round of hpcps, on a job that has this table and next to nothing else."""
    client = job.loop.client
    tensors = (TensorSpec(name="tensor", numel=1, dtype="float32", param_group=0),)
    table = TableSpec(name="table", num_rows=NUM_ROWS, dim=width, seed=0, scale=1.0, rule="adagrad", initial_state=0.0)
    route = client.place(tensors, num_moments=0)
    client.register(route, tensors, rules=[RULE], tables=[table])
    init_servers(client, [np.zeros(1, np.float32)], [RULE.options[0]], {})
    rows = RowClient(client, [table])
    for some in np.array_split(np.arange(NUM_ROWS), 32) if stored else ():
        rows.load(0, some, rows.look_up({0: some})[0])
    num_steps = 0

    def round_(ids: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        nonlocal num_steps
        num_steps += 1
        found = rows.look_up({0: ids.numpy()})[0]
        rows.push({0: (ids.numpy(), gradient.numpy())}, share_frac=1.0, num_steps=num_steps, options=[ADAGRAD])
        rows.flush()
        return torch.from_numpy(found)

    return round_


def theirs(ids: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
    """A round of torch's."""
    found: torch.Tensor = rpc.rpc_sync("server", pull, args=(ids,))
    rpc.rpc_sync("server", push, args=(ids, gradient))
    return found


def time_s(round_: Round, ids: torch.Tensor, gradient: torch.Tensor) -> float:
    began_s = time.perf_counter()
    round_(ids, gradient)
    return time.perf_counter() - began_s


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--serve", type=int, default=0, help="be torch's server, at this port")
    parser.add_argument("--stored", action="store_true", help="make all our rows before the first round")
    args = parser.parse_args()
    if args.serve:
        SERVED.append(Peer(args.width))
        join("server", 1, args.serve)
        sys.stdin.read()  # until the worker ends
        os._exit(0)
    batches = [ids.unique() for ids in draw_ids(exponent=1.05).split(BATCH)[: NUM_WARMUP + NUM_ROUNDS]]
    with hpcps.init() as job:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        words = [sys.executable, __file__, "--width", str(args.width), "--serve", str(port)]
        with subprocess.Popen(words, stdin=subprocess.PIPE):
            join("worker", 0, port)
            mine = ours(job, args.width, stored=args.stored)
            pairs = []
            for ids in batches:
                gradient = torch.ones(len(ids), args.width)
                pairs.append((time_s(mine, ids, gradient), time_s(theirs, ids, gradient)))
            rpc.shutdown(graceful=False)
        num_rows = statistics.mean(map(len, batches))
        write_result(
            ours_rows_per_s=num_rows / statistics.median(mine_s for mine_s, _ in pairs[NUM_WARMUP:]),
            theirs_rows_per_s=num_rows / statistics.median(theirs_s for _, theirs_s in pairs[NUM_WARMUP:]),
            ratio=statistics.median(theirs_s / mine_s for mine_s, theirs_s in pairs[NUM_WARMUP:]),
        )


if __name__ == "__main__":
    main()
