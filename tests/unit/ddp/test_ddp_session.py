"""The session of a DDP script: its models, the options of DDP, the reduction, and what the user is told."""

import copy
import gc
import itertools
import sys
import threading
import types
import weakref

import pytest
import torch
import torch.nn.functional as F
from clocks import simulate_time
from ddp_oracle import epochs, fit, like_torchrun
from ddp_ranks import BATCH, flat, make_dataset, make_model, with_hpcps, with_torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from hpcps.ddp import session
from hpcps.errors import DataError


def test_a_backward_pass_of_one_rank_before_the_model_is_wrapped():
    def script(rank):
        if rank.index == 0:
            rank.backward(make_model()(make_dataset()[:4][0]).sum())
        return fit(rank, rank.wrap(make_model()), rank.loader())

    like_torchrun(script)


@pytest.mark.slow
def test_two_models_with_several_passes_per_batch():
    def script(rank):
        generator, critic = rank.wrap(make_model()), rank.wrap(nn.Linear(4, 1, dtype=torch.float64))
        nn.init.ones_(critic.module.weight), nn.init.zeros_(critic.module.bias)
        optimizers = [torch.optim.SGD(each.parameters(), lr=0.05) for each in (generator, critic)]
        for x, _ in epochs(rank.loader()):
            optimizers[1].zero_grad()
            rank.backward(critic(x[:, :4]).tanh().mean())
            fake = generator(x)
            rank.backward(-critic(fake.detach()).tanh().mean())
            optimizers[1].step()
            optimizers[0].zero_grad()
            rank.backward(critic(fake).tanh().mean())
            optimizers[0].step()
        return torch.cat([flat(generator), flat(critic)])

    assert like_torchrun(script).reductions == ["servers", "torch"]


@pytest.mark.slow
def test_two_forward_passes_per_backward():
    def script(rank):
        model = rank.wrap(make_model())
        for x, y in epochs(rank.loader()):
            rank.backward(F.cross_entropy(model(x), y) + F.cross_entropy(model(-x), y))
        return torch.cat([param.grad.flatten() for param in model.parameters()])

    like_torchrun(script)


@pytest.mark.slow
def test_a_model_that_replaces_another_gets_the_exchange(monkeypatch):
    lock, barrier, collect = threading.Lock(), threading.Barrier(2), gc.collect

    def collect_in_turn():  # a collection does nothing while another thread of the process is in one
        barrier.wait(20)
        with lock:
            nn.parallel.DistributedDataParallel._active_ddp_module = None  # threads may leave each other's model in it
            collect()

    monkeypatch.setattr(gc, "collect", collect_in_turn)
    run = like_torchrun(lambda rank: torch.cat([fit(rank, rank.wrap(make_model()), rank.loader()) for _ in range(2)]))
    assert run.reductions == ["servers", "servers"]


class Branches(nn.Module):
    def __init__(self, *, reentrant=False):
        super().__init__()
        self.layers, self.unused, self.reentrant = make_model(), copy.deepcopy(make_model()), reentrant
        self.register_buffer("calls", torch.zeros((), dtype=torch.float64))

    def forward(self, x):
        self.calls += 1
        hidden = self.layers[0](x)
        return checkpoint(self.layers[1:], hidden, use_reentrant=True) if self.reentrant else self.layers[1:](hidden)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"gradient_as_bucket_view": True}], ids=str)
@pytest.mark.parametrize("set_to_none", [True, False])
def test_unused_parameters_keep_no_gradient_and_buffers_are_broadcast(options, set_to_none):
    def script(rank):
        model = rank.wrap(Branches(), find_unused_parameters=True, **options)
        fit(rank, model, itertools.islice(rank.loader(), 2), set_to_none=set_to_none)
        model.module.calls += rank.index
        result = fit(rank, model, epochs(rank.loader()), set_to_none=set_to_none)
        assert all(param.grad is None for param in model.module.unused.parameters())
        return torch.cat([result, model.module.calls[None]])

    like_torchrun(script)


@pytest.mark.slow
def test_reentrant_checkpointing():
    def script(rank):
        module = Branches(reentrant=True)
        module.unused.requires_grad_(False)
        return fit(rank, rank.wrap(module), epochs(rank.loader()))

    like_torchrun(script)


@pytest.mark.slow
def test_the_communication_hook_of_a_script_stays_in_use():
    def script(rank):
        def doubled(group, bucket):
            return group.allreduce([bucket.buffer()]).get_future().then(lambda done: done.value()[0])

        model = rank.wrap(make_model())
        model.register_comm_hook(rank.group, doubled)
        return fit(rank, model, epochs(rank.loader()))

    run = like_torchrun(script, moves=False, compression={"rules": ["*=int8"]})
    assert run.reductions == ["torch"] and "--compression has no effect" in run.warnings
    assert "may not treat the ranks' gradients as a sum" in run.warnings


@pytest.mark.slow
def test_static_graph():
    run = like_torchrun(lambda rank: fit(rank, rank.wrap(make_model(), static_graph=True), epochs(rank.loader())))
    assert run.reductions == ["torch"]


@pytest.mark.slow
def test_compression_applies_and_keeps_the_replicas_equal():
    def script(rank):
        return fit(rank, rank.wrap(make_model().float()), ((x.float(), y) for x, y in epochs(rank.loader())))

    run = with_hpcps(script, compression={"rules": ["*=int8"]}, comm={"reduce": "auto"})
    assert run.reductions == ["servers"] and torch.equal(*run.results)
    assert 1e-6 < (run.results[0] - with_torch(script)[0]).abs().max() < 0.02


def test_an_untested_framework_version_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "lightning", types.SimpleNamespace(__version__="9.1.0"))
    run = with_hpcps(lambda rank: fit(rank, rank.wrap(make_model()), itertools.islice(rank.loader(), 2)))
    assert "tested with lightning 2.6, not with 9.1.0" in run.warnings


def test_settings_that_a_ddp_script_cannot_follow_are_named() -> None:
    run = with_hpcps(lambda rank: None, precision=["bf16"], checkpoint={"replicas": 1, "time_limit": "2h"})
    assert all(flag in run.notes for flag in ("--precision", "--replicas", "--time-limit"))
    assert "has no effect" not in with_hpcps(lambda rank: None).notes


@pytest.mark.slow
@pytest.mark.parametrize("reduce", ["torch", "servers"])
def test_a_captured_step_is_left_to_torch(monkeypatch, reduce):
    local = threading.local()
    monkeypatch.setattr(session, "is_capturing", lambda _: local.is_capturing)

    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        x, y = make_dataset(8, seed=rank.index).tensors
        for step in range(4):
            local.is_capturing = step == 3
            rank.backward(F.cross_entropy(model(x), y))
            optimizer.step()
        return flat(model)

    if reduce == "servers":
        with pytest.raises(DataError, match=r"CUDA graph .* comm\.reduce=torch"):
            with_hpcps(script)
        return
    run = with_hpcps(script, comm={"reduce": reduce})
    torch.testing.assert_close(run.results, with_torch(script), atol=1e-10, rtol=0)
    assert "captures its step in a CUDA graph" in run.warnings and run.ranks[0].session.job.loop.metrics.num_steps == 3


def training(num_steps):
    return lambda rank: fit(rank, rank.wrap(make_model()), rank.loader(make_dataset(rank.size * BATCH * num_steps)))


@pytest.mark.slow
@pytest.mark.parametrize("reduce", ["servers", "mpi", "torch"], ids="by {}".format)
def test_rows_follow_the_speeds_with_each_reduction(reduce):
    run = like_torchrun(training(10), 3, comm={"reduce": reduce})
    assert [rank.sizes[-1] for rank in run.ranks] == [12, 4, 8] and run.reductions == [reduce]


@pytest.mark.slow
def test_a_served_model_that_the_script_drops_is_freed():
    def script(rank):
        model = rank.wrap(make_model())
        fit(rank, model, rank.loader())
        return weakref.ref(model.module)

    run = with_hpcps(script)
    nn.parallel.DistributedDataParallel._active_ddp_module = None  # threads may leave each other's model in it
    gc.collect()  # frees the wrapper, and so what hpcps knows of it
    gc.collect()
    assert run.is_uneven and [module() for module in run.results] == [None, None]


def test_the_warning_about_an_unwrapped_model_names_the_remedy_without_gpus(monkeypatch):
    def script(rank):
        return fit(rank, make_model(), itertools.islice(rank.loader(), 2))

    started = types.SimpleNamespace(distributed=types.SimpleNamespace(is_initialized=lambda: True))
    monkeypatch.setattr("hpcps.ddp.balancing.balancer.torch", started)
    assert "give TrainingArguments use_cpu=True" in with_hpcps(script, 2).warnings


def test_no_rows_move_if_balancing_is_off():
    assert not like_torchrun(training(8), moves=False, heterogeneous=False).warnings


@pytest.mark.parametrize("speeds", [{}, {"emulate": {"speeds": [3, 1], "sample_s": 0.1}}], ids=["given", "measured"])
def test_batches_of_one_sample_stay_and_one_line_says_why(monkeypatch, speeds):
    simulate_time(monkeypatch)

    def script(rank):
        return fit(rank, rank.wrap(make_model()), itertools.islice(rank.loader(batch=1), 12))

    (line,) = like_torchrun(script, moves=False, **speeds).warnings.splitlines()
    assert "hpcps does not speed this up" in line and "only one row" in line


@pytest.mark.slow
def test_a_dummy_batch_before_the_loop_causes_no_warning():
    def script(rank):
        model = rank.wrap(make_model())
        rank.backward(model(torch.zeros(3, 6, dtype=torch.float64)).mean())
        return fit(rank, model, rank.loader())

    assert not like_torchrun(script).warnings


@pytest.mark.slow
def test_a_worker_that_becomes_slow_is_relieved(monkeypatch):
    simulate_time(monkeypatch)
    run = like_torchrun(training(140), emulate={"speeds": [1, 1], "sample_s": 0.02, "script": ["70:1=0.33"]})
    assert set(run.ranks[0].sizes[:70]) == {BATCH} and set(run.ranks[0].sizes[110:]) == {12}


def test_one_emulated_worker_beside_a_real_one_joins_the_same_collectives():
    like_torchrun(training(6), moves=None, emulate={"script": ["2:1=0.5"]}, comm={"reduce": "torch"})
