"""A DDP script on threads of one process: with a `Session` on each, or with gloo alone as under torchrun."""

from __future__ import annotations

import contextlib
import datetime
import functools
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.thread import _threads_queues
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from ranks import Outcome, run_ranks, seeded
from torch import nn
from torch._C import _len_torch_dispatch_stack
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from hpcps.core.settings import nested_layer, resolve
from hpcps.ddp.session import Session

NUM_FEATURES, NUM_CLASSES, BATCH = 6, 4, 8
_RECENT_GROUPS = deque(maxlen=32)
"""A gloo thread needs the GIL to free its last collective, and the group's destructor waits for it with the GIL held.
So a group is freed only after many later ones have run.
"""

# Python 3.11 lets a loader's process that a pool's thread has forked join that thread at exit, and fail with code 1.
os.register_at_fork(after_in_child=_threads_queues.clear)


def make_dataset(size: int = 200, seed: int = 0) -> TensorDataset:
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(size, NUM_FEATURES, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, torch.randint(NUM_CLASSES, (size,), generator=generator))


def make_model(*middle: nn.Module) -> nn.Module:
    with seeded(0):
        return nn.Sequential(nn.Linear(NUM_FEATURES, 12), *middle, nn.Tanh(), nn.Linear(12, NUM_CLASSES)).double()


class WithLoss(nn.Module):
    """Returns its loss, as Lightning's modules and transformers' models do."""

    def __init__(self, loss):
        super().__init__()
        self.network = make_model()
        self.loss = loss

    def forward(self, x, y, context):
        return self.loss(self.network(x), y, context)


def flat(model: nn.Module) -> torch.Tensor:
    return torch.cat([param.detach().flatten() for param in model.parameters()])


class _RowCount:
    """A hook that is left out of a copy of its model, and does not count the calls that test a module."""

    def __init__(self, sizes=None, model=None):
        self.sizes, self.model = sizes, model and weakref.ref(model)

    def __call__(self, layer, args):
        model = self.model and self.model()
        if self.sizes and model and model.training and torch.is_grad_enabled() and not _len_torch_dispatch_stack():
            self.sizes[-1] += len(args[0])

    def __reduce__(self):
        return _RowCount, ()


@dataclass
class Rank:
    """What the script of one rank uses in place of the patches of ``--ddp``, which are for the whole process."""

    index: int
    size: int
    group: Any
    session: Session | None = None
    sizes: list[int] = field(default_factory=list)
    """For each training pass, the rows that this rank has computed in the model's first layer."""

    def wrap(self, module: nn.Module, **options: Any) -> nn.parallel.DistributedDataParallel:
        model, session = nn.parallel.DistributedDataParallel(module, process_group=self.group, **options), self.session
        model.register_forward_pre_hook(lambda *_: self.sizes.append(0) if model.training else None)
        first = next(each for each in module.modules() if next(each.parameters(recurse=False), None) is not None)
        first.register_forward_pre_hook(_RowCount(self.sizes, model))
        if session is not None:
            session.add_model(model)
            model.register_forward_pre_hook(lambda each, *inputs: session.begin_forward(each, inputs), with_kwargs=True)
            model.register_forward_hook(lambda each, _, out: session.end_forward(each, out), always_call=True)
        return model

    def loader(self, dataset: Any = None, *, batch: int = BATCH, seed: int = 0, **options: Any) -> DataLoader:
        dataset = make_dataset() if dataset is None else dataset
        sampler = DistributedSampler(dataset, self.size, self.index, seed=seed)
        return DataLoader(dataset, batch, sampler=sampler, **options)

    def backward(self, loss: torch.Tensor, **options: Any) -> None:
        further = [] if self.session is None else self.session.before_backward([loss])
        gradients = [options.pop("gradient", None), *[None] * len(further)]
        torch.autograd.backward([loss, *further], gradients, **options)

    def gather(self, tensor: torch.Tensor) -> torch.Tensor:
        parts = [torch.empty_like(tensor) for _ in range(self.size)]
        self.all_gather(parts, tensor)
        return torch.cat(parts)

    def all_gather(self, parts: list[torch.Tensor], tensor: torch.Tensor) -> None:
        self.group.allgather([parts], [tensor]).wait()

    def total(self, tensor: torch.Tensor) -> torch.Tensor:
        tensor = tensor.detach().clone()
        self.group.allreduce([tensor]).wait()
        return tensor


@dataclass
class Run:
    results: list[Any]
    ranks: list[Rank]
    outcome: Outcome

    @property
    def is_uneven(self) -> bool:
        return any(len(set(sizes)) > 1 for sizes in zip(*(rank.sizes for rank in self.ranks), strict=False))

    @property
    def warnings(self) -> str:
        return "\n".join(self.ranks[0].session.notices.warnings)

    @property
    def notes(self) -> str:
        return "\n".join(event["text"] for event in self.outcome.of_event("script"))

    @property
    def reductions(self) -> list[str]:
        return [event["chosen"] for event in self.outcome.of_event("path") if event["what"] == "reduction"]


class _SharedStance:
    """The compiler's stance is for the whole process, so it ends when the last thread has left it."""

    def __init__(self) -> None:
        self._set_stance = torch.compiler.set_stance
        self._lock = threading.Lock()
        self._num_inside = 0
        self.stack = contextlib.ExitStack()

    @contextlib.contextmanager
    def __call__(self, stance: str) -> Iterator[None]:
        with self._lock:
            if not self._num_inside:
                self.stack.enter_context(self._set_stance(stance))
            self._num_inside += 1
        try:
            yield
        finally:
            with self._lock:
                self._num_inside -= 1
                if not self._num_inside:
                    self.stack.close()


@functools.cache
def _device(index: int) -> Any:
    """Each device has a thread that polls while any group refers to it, so the groups of all tests share a few."""
    return dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")


def _rank(store: dist.Store, index: int, size: int) -> Rank:
    options = dist.ProcessGroupGloo._Options()
    options._devices = [_device(index)]
    options._timeout = datetime.timedelta(seconds=30)
    group, gloo = dist.ProcessGroup(store, index, size), dist.ProcessGroup.BackendType.GLOO
    group._set_default_backend(gloo)
    group._register_backend(torch.device("cpu"), gloo, dist.ProcessGroupGloo(store, index, size, options))
    _RECENT_GROUPS.append(group)
    return Rank(index, size, group)


def with_torch(script: Callable[[Rank], Any], num_workers: int = 2) -> list[Any]:
    store = dist.HashStore()
    with ThreadPoolExecutor(num_workers) as pool:
        return list(pool.map(lambda index: script(_rank(store, index, num_workers)), range(num_workers)))


def with_hpcps(script: Callable[[Rank], Any], num_workers: int = 2, **settings: Any) -> Run:
    """Without ``capacity`` or ``emulate``, a prior makes the first worker the fastest, whatever the host's load."""
    store, ranks = dist.HashStore(), [None] * num_workers
    capacity = {"prior": [3, 1, 2, 1][:num_workers], "rebalance": False, "warmup_steps": 1000}
    defaults = {"ddp": True, "comm": {"reduce": "servers"}, "capacity": {} if "emulate" in settings else capacity}
    config = resolve([nested_layer("test", defaults | settings)]).config

    def worker(job):
        rank = ranks[job.worker_index] = _rank(store, job.worker_index, num_workers)
        rank.session = Session(job)
        return script(rank)

    with mock.patch.object(torch.compiler, "set_stance", stance := _SharedStance()), stance.stack:
        outcome = run_ranks(worker, num_workers=num_workers, config=config)
    return Run(outcome.results, ranks, outcome)
