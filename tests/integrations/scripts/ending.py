"""A training script that ends in the way that its arguments name, and leaves files that show how far it got."""

import atexit
import gzip
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler

WORDS = set(sys.argv[1:])
SAVE_S = 12.0 if "slow" in WORDS else 3.0
"""Longer than an MPI launcher lets ranks live after it has begun to end the job."""


class Ones(Dataset):
    def __len__(self):
        return 1_000_000 if "endless" in WORDS else 160

    def __getitem__(self, index):
        return torch.ones(4)


def write(name):
    Path(f"{name}-{rank}").write_bytes(pickle.dumps(Ones()))


def write_late():
    threading.main_thread().join()
    write("thread")


def save():
    if rank == 0:
        time.sleep(SAVE_S)
        write("saved")


def on_signal(number, _):
    received.append(number)
    Path(f"{signal.Signals(number).name}-{rank}").touch()
    if "handler-saves" in WORDS:
        save()
        sys.exit(5)


def leave():
    if "raise" in WORDS:
        raise RuntimeError("planned failure")
    (os._exit if "os" in WORDS else sys.exit)(3 if "3" in WORDS else 0)


def total(number):
    if "native" in WORDS:
        return job.sum(number)
    dist.all_reduce(tensor := torch.tensor(number))
    return tensor


model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if "adapter" in WORDS:
    from hpcps.integrations.ddp import balance, weighted
if "native" in WORDS:
    import hpcps.torch as ht

    job = ht.init()
    rank = job.worker_index
    optimizer = ht.DistributedOptimizer(optimizer, model, job)
    loader = ht.DistributedLoader(Ones(), 16, job)
else:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = torch.nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(Ones(), 8, sampler=DistributedSampler(Ones()))
    loader = balance(loader, model) if "adapter" in WORDS else loader
    assert sys.stdout.write_through

assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
child = multiprocessing.get_context("fork").Process(target=signal.pause)
child.start()
child.terminate()
child.join()

received = []
if "handlers" in WORDS or ("one-handler" in WORDS and rank == 0):
    for each in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(each, on_signal)
logs = [open(f"log-{rank}", "w"), gzip.open(f"log-{rank}.gz", "wt")]  # noqa: SIM115
atexit.register(write, "atexit")
threading.Thread(target=write_late).start()
if "late-barrier" in WORDS:
    atexit.register(lambda: (dist.barrier(), write("barrier")))

for step, batch in enumerate(loader):
    optimizer.zero_grad()
    loss = model(batch).mean()
    (weighted(loss) if "adapter" in WORDS else loss).backward()
    optimizer.step()
    for log in logs:
        print(step, file=log)
    if step == 5:
        Path(f"pid-{rank}").write_text(str(os.getpid()))
        write("trains")
        if "midway" in WORDS and rank == 1:
            leave()
    if "sums" in WORDS and total(len(received)):
        break
if "saves" in WORDS:
    save()
    leave()
