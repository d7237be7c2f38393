"""FSDP2 scripts on threads end with the parameters that they have without hpcps, although rows move."""

from __future__ import annotations

import datetime
import functools
import gc
import threading
import weakref
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from ddp_ranks import BATCH, NUM_CLASSES, NUM_FEATURES, _RowCount, make_dataset, make_model, with_hpcps, with_torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.functional import cross_entropy
from torch.testing._internal.distributed import multi_threaded_pg
from torch.utils.checkpoint import checkpoint

from hpcps.engine.sharded.fsdp import watch_fsdp

WIDTH = 10
NUM_BATCHES = 10
TIMEOUT = datetime.timedelta(seconds=30)


class _ByThread(threading.local):
    """The patches are for the whole process, and each thread has a session of its own, or none."""

    models = None

    def __getattr__(self, name):
        return getattr(self.models, name, lambda *_: None)


@functools.cache
def _watcher():
    watcher = _ByThread()
    watch_fsdp(watcher)
    return watcher


@pytest.fixture(autouse=True)
def _process_groups_by_thread():
    _watcher()
    torch._C._distributed_c10d._set_thread_isolation_mode(True)
    multi_threaded_pg._install_threaded_pg()
    yield
    multi_threaded_pg._uninstall_threaded_pg()
    torch._C._distributed_c10d._set_thread_isolation_mode(False)


def on_threads(train):
    """Return a script for one run, in which each rank has a default process group."""
    store = dist.HashStore()

    def script(rank):
        dist.init_process_group("gloo", rank=rank.index, world_size=rank.size, store=store, timeout=TIMEOUT)
        _watcher().models = rank.session
        try:
            return train(rank)
        finally:
            _watcher().models = None

    return script


class Net(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.first = nn.Linear(NUM_FEATURES, WIDTH)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(2))
        self.head = nn.Linear(WIDTH, NUM_CLASSES)
        self.reentrant = reentrant

    def forward(self, x, *, uses_head=True):
        x = self.first(x)
        for block in self.blocks:
            x = block(x) if self.reentrant is None else checkpoint(block, x, use_reentrant=self.reentrant)
        return self.head(x) if uses_head else x


def shard(rank, *, reentrant=None, mesh=None, ignores_head=False, **options):
    model = Net(reentrant).double()
    generator = torch.Generator().manual_seed(0)  # the threads share the default one
    for param in model.parameters():
        nn.init.normal_(param, std=0.3, generator=generator)
    mesh = mesh or dist.init_device_mesh("cpu", (rank.size,))
    ignored = set(model.head.parameters()) if ignores_head else None
    for module in (*model.blocks, *([] if ignores_head else [model.head]), model):
        fully_shard(module, mesh=mesh, ignored_params=ignored, **options)
    return model


def mean_loss(step):
    step.rank.backward(cross_entropy(step.model(step.x), step.y))


def train(rank, *, body=mean_loss, every=1, **options):
    model = shard(rank, **options)
    model.first.register_forward_pre_hook(_RowCount(rank.sizes, model))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for number, (x, y) in enumerate(rank.loader(make_dataset(NUM_BATCHES * BATCH * rank.size - 3)), 1):
        rank.sizes.append(0)
        is_last = not number % every
        body(SimpleNamespace(rank=rank, model=model, optimizer=optimizer, x=x, y=y, is_last=is_last))
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
    return [getattr(each, "_local_tensor", each).detach() for each in model.parameters()]


def run_both(script, num_workers=2, *, atol=1e-12, **settings):
    run = with_hpcps(on_threads(script), num_workers, **settings)
    torch.testing.assert_close(run.results, with_torch(on_threads(script), num_workers), atol=atol, rtol=0)
    return run


def summed(step):
    step.rank.backward(cross_entropy(step.model(step.x), step.y, reduction="sum") / 20)


def without_sync(step):
    step.model.set_requires_gradient_sync(step.is_last)
    mean_loss(step)


def sync_chosen_after_forward(step):
    loss = cross_entropy(step.model(step.x), step.y)
    step.model.set_requires_gradient_sync(step.is_last)
    step.rank.backward(loss)


def clipped(step):
    mean_loss(step)
    assert nn.utils.clip_grad_norm_(step.model.parameters(), 0.01).full_tensor() > 0.01


def clipped_by_value(step):
    mean_loss(step)
    for param in step.model.parameters():
        param.grad.clamp_(-0.01, 0.01)


def retained_graph(step):
    outputs = step.model(step.x)
    step.rank.backward(cross_entropy(outputs, step.y), retain_graph=True)
    step.rank.backward(outputs.square().mean())


def two_forward_passes_first(step):
    losses = [cross_entropy(step.model(x), step.y) for x in (step.x, -step.x)]
    for loss in losses:
        step.rank.backward(loss)


def adversarial(step):
    x = step.x.clone().requires_grad_()
    (gradient,) = torch.autograd.grad(cross_entropy(step.model(x), step.y, reduction="sum"), x)
    step.rank.backward(cross_entropy(step.model(step.x + 0.1 * gradient.sign()), step.y))


def head_called_by_the_script(step):
    step.rank.backward(cross_entropy(step.model.head(step.model(step.x, uses_head=False)), step.y))


def probe_on_one_rank(step):
    mean_loss(step)
    if step.rank.index == 0:
        step.rank.backward(torch.ones(3, requires_grad=True).square().sum())


def rate_by_size(step):
    mean_loss(step)
    step.optimizer.param_groups[0]["lr"] = 0.01 * len(step.x)


def gradients_by_size(step):
    summed(step)
    for param in step.model.parameters():
        param.grad /= len(step.x)


def coupled(step):
    outputs = step.model(step.x)
    step.rank.backward(cross_entropy(outputs - outputs.mean(0), step.y))


CASES = {
    "mean": {},
    "a loss that couples samples": {"body": coupled},
    "a rate by the size": {"body": rate_by_size},
    "gradients by the size": {"body": gradients_by_size},
    "sum": {"body": summed},
    "accumulation": {"every": 2},
    "accumulation without sync": {"body": without_sync, "every": 2},
    "sync chosen after forward": {"body": sync_chosen_after_forward, "every": 2},
    "clipping": {"body": clipped},
    "clipping by value": {"body": clipped_by_value},
    "checkpointing": {"reentrant": False},
    "reentrant checkpointing": {"reentrant": True},
    "no resharding": {"reshard_after_forward": False},
    "retained graph": {"body": retained_graph},
    "two forward passes first": {"body": two_forward_passes_first},
    "head called by the script": {"body": head_called_by_the_script},
    "probe on one rank": {"body": probe_on_one_rank},
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_moved_rows_give_the_parameters_of_torchrun(case):
    run = run_both(functools.partial(train, **CASES[case]))
    assert run.is_uneven and not run.warnings
    assert run.reductions == ["torch"]


@pytest.mark.slow
def test_a_gradient_of_the_inputs_is_no_training_step():
    run = run_both(functools.partial(train, body=adversarial))
    assert run.is_uneven and not run.warnings
    assert len(run.outcome.of_event("step")) == 2 * NUM_BATCHES


@pytest.mark.slow
def test_mixed_precision_differs_only_by_its_rounding():
    policy = MixedPrecisionPolicy(param_dtype=torch.float32, reduce_dtype=torch.float64, output_dtype=torch.float64)
    run = run_both(functools.partial(train, mp_policy=policy), 3, atol=1e-6)
    assert run.is_uneven and not run.warnings


@pytest.mark.slow
@pytest.mark.parametrize("defers_all_reduce", [False, True])
def test_hsdp_gives_the_parameters_of_torchrun(defers_all_reduce):
    def body(step):
        step.model.set_requires_all_reduce(step.is_last or not defers_all_reduce)
        mean_loss(step)

    def script(rank):
        mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        return train(rank, body=body, every=2, mesh=mesh)

    run = run_both(script, 4)
    assert run.is_uneven and not run.warnings


@pytest.mark.slow
def test_a_frozen_teacher_is_not_a_trained_model():
    def script(rank):
        teacher = shard(rank).requires_grad_(False)
        return train(rank, body=lambda step: rank.backward((teacher(-step.x) - step.model(step.x)).square().mean()))

    run = run_both(script)
    assert run.is_uneven and not run.warnings and run.reductions == ["torch"]


def test_whole_micro_batches_do_not_move_beside_a_sharded_model():
    def script(rank):
        student = rank.wrap(make_model())
        before = rank.session.may_reassign(student)
        teacher = shard(rank).requires_grad_(False)
        teacher(make_dataset(2).tensors[0])
        return before, rank.session.may_reassign(student)

    assert with_hpcps(on_threads(script)).results == [(True, False)] * 2


@pytest.mark.slow
def test_a_mesh_with_another_dimension_keeps_its_rows():
    def script(rank):
        return train(rank, mesh=dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))["data"])

    run = run_both(script, 4)
    assert not run.is_uneven
    assert "the mesh of fully_shard has 2 of the 4 workers, as with tensor, pipeline" in run.warnings


@pytest.mark.slow
def test_a_parameter_that_is_not_reduced_keeps_the_rows_in_place():
    run = run_both(functools.partial(train, ignores_head=True))
    assert not run.is_uneven and "fully_shard ignores the parameter head.weight" in run.warnings


@pytest.mark.slow
def test_a_model_that_the_script_drops_is_freed():
    def script(rank):
        model = shard(rank)
        for x, y in rank.loader():
            rank.backward(cross_entropy(model(x), y))
        return weakref.ref(model), rank.session

    results = with_hpcps(on_threads(script)).results
    gc.collect()
    assert [model() for model, _ in results] == [None, None]


def with_first_block(change):
    """Return a script whose first block passes its outputs through ``change(rank, values)``."""

    def script(rank):
        def body(step):
            step.model.blocks[0][1].forward = lambda values: change(rank, values.tanh())
            mean_loss(step)

        return train(rank, body=body)

    return script


def test_a_block_that_depends_on_its_rank_is_not_served():
    run = run_both(with_first_block(lambda rank, values: values * (1 + rank.index)))
    assert "rows of first (Linear)" in run.notes and "Net gives other outputs on other workers" in run.notes


def test_a_block_that_combines_rows_only_in_its_gradient_is_not_served():
    run = run_both(with_first_block(lambda _, values: values - (values.mean(0) - values.mean(0).detach())))
    assert "rows of first (Linear)" in run.notes and "Net combines the rows of a batch in its gradient" in run.notes
