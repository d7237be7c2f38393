"""Loops, loaders and models as DDP scripts have them."""

import copy
import gc
import itertools
import sys
import threading
import types

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import BATCH, flat, make_dataset, make_model, with_hpcps, with_torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset

from hpcps.errors import DataError


def fit(rank, model, batches, *, set_to_none=True):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x, y in batches:
        optimizer.zero_grad(set_to_none)
        rank.backward(F.cross_entropy(model(x), y))
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return flat(model)


def epochs(loader, count=2):
    for epoch in range(count):
        loader.sampler.set_epoch(epoch)
        yield from loader


def prefetched(batches, depth):
    ahead = list(itertools.islice(batches, depth))
    for batch in batches:
        ahead.append(batch)
        yield ahead.pop(0)
    yield from ahead


def like_torchrun(script, num_workers=2, *, is_uneven=True, **settings):
    run, expected = with_hpcps(script, num_workers, **settings), with_torch(script, num_workers)
    for result, wanted in zip(run.results, expected, strict=True):
        torch.testing.assert_close(result, wanted, atol=1e-10, rtol=0)
    assert run.is_uneven == is_uneven
    return run


def with_peeks(rank, loader):
    for batch in epochs(loader):
        if rank.index == 0:
            next(iter(loader))
        yield batch
        if rank.index == 0:
            next(iter(loader))


LOOPS = {
    "ranks prefetch to different depths": lambda rank: prefetched(iter(rank.loader()), 1 + 4 * rank.index),
    "prefetch across epochs": lambda rank: prefetched(epochs(rank.loader(), 3), 2),
    "skipped batches": lambda rank: (each for at, each in enumerate(epochs(rank.loader())) if at > 3 and at % 3),
    "a new loader per epoch": lambda rank: (each for seed in range(3) for each in rank.loader(seed=seed)),
    "another batch size": lambda rank: itertools.chain(rank.loader(), rank.loader(batch=12)),
    "epochs left early": lambda rank: (x for loader in [rank.loader()] * 3 for x in itertools.islice(loader, 7)),
    "cached batches": lambda rank: itertools.islice(itertools.cycle(rank.loader()), 30),
    "one rank peeks": lambda rank: with_peeks(rank, rank.loader()),
    "drop_last": lambda rank: epochs(rank.loader(drop_last=True)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_trains_on_the_global_batches_of_torchrun(name):
    run = like_torchrun(lambda rank: fit(rank, rank.wrap(make_model()), LOOPS[name](rank)))
    assert not run.warnings
    assert set(run.ranks[0].sizes[len(run.ranks[0].sizes) // 2 :]) - {BATCH, 4}


@pytest.mark.slow
def test_samplers_that_drift_apart_are_found_in_a_later_epoch():
    def script(rank):
        model, loader = rank.wrap(make_model()), rank.loader()
        for epoch in range(3):
            loader.sampler.set_epoch(epoch * rank.index)
            fit(rank, model, loader)

    run = with_hpcps(script, capacity={"prior": [3, 1]})
    assert "shuffle differently" in run.warnings and set(run.ranks[0].sizes[-13:-1]) == {BATCH}


def test_a_backward_pass_of_one_rank_before_the_model_is_wrapped():
    def script(rank):
        if rank.index == 0:
            rank.backward(make_model()(make_dataset()[:4][0]).sum())
        return fit(rank, rank.wrap(make_model()), rank.loader())

    like_torchrun(script)


@pytest.mark.slow
@pytest.mark.parametrize(("speeds", "sizes"), [([3, 1], [12, 4]), ([3, 2, 1], [12, 8, 4])])
def test_local_batch_sizes_follow_the_speeds(speeds, sizes):
    run = like_torchrun(
        lambda rank: fit(rank, rank.wrap(make_model()), rank.loader()),
        len(speeds),
        capacity={"prior": speeds, "rebalance": False},
    )
    assert [rank.sizes[4] for rank in run.ranks] == sizes


@pytest.mark.slow
def test_evaluation_stays_even_also_on_the_training_loader():
    def script(rank):
        model, train, other, seen = rank.wrap(make_model()), rank.loader(), rank.loader(make_dataset(64, seed=1)), []
        for _ in range(2):
            seen += [len(x) for x, _ in other]
            fit(rank, model.train(), train)
            with torch.no_grad():
                seen += [len(model.eval()(x)) for x, _ in train]
            seen += [len(model(x)) for x, _ in other]  # without no_grad
        return torch.cat([flat(model), torch.tensor(seen)])

    assert not like_torchrun(script).warnings


@pytest.mark.slow
def test_a_batch_dimension_that_is_not_the_first():
    class Transposed(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = make_model()

        def forward(self, x):
            return self.layers(x.T)

    def script(rank):
        return fit(rank, rank.wrap(Transposed()), ((x.T, y) for x, y in prefetched(epochs(rank.loader()), 1)))

    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    samples = [event["num_samples"] for name, event in run.outcome.worker_events[0] if name == "step"]
    assert len(set(samples)) > 2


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

    run = like_torchrun(script, compression={"rules": ["*=int8"]})
    assert run.reductions == ["torch"] and "--compression has no effect" in run.warnings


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


class Custom(Dataset):
    def __init__(self, seed):
        self.inputs, self.labels = make_dataset(seed=seed).tensors

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return self.inputs[index], self.labels[index]


class Stateful(DistributedSampler):
    def __iter__(self):
        return iter(list(super().__iter__())[:: 1 if id(self) == self.original else -1])


def unfaithful(rank):
    sampler = Stateful(make_dataset(), rank.size, rank.index)
    sampler.original = id(sampler)
    loader = DataLoader(sampler.dataset, BATCH, sampler=sampler)
    return loader if rank.session is None else rank.session.balance(loader)


EVEN = {
    "unseeded split": (lambda rank: rank.loader(Subset(make_dataset(), range(rank.index, 150))), "dataset differs"),
    "other tensors": (lambda rank: rank.loader(make_dataset(seed=rank.index)), "dataset differs"),
    "own dataset class": (lambda rank: rank.loader(Custom(rank.index)), "dataset differs"),
    "seed by rank": (lambda rank: rank.loader(seed=rank.index), "shuffle differently"),
    "sampler with hidden state": (unfaithful, "copy of its sampler"),
    "no DataLoader": (lambda rank: [make_dataset()[rank.index :: 20]] * 5, "sampler=DistributedSampler(dataset)"),
    "one sample each": (lambda rank: itertools.islice(rank.loader(batch=1), 9), "too small"),
    "two loaders": (
        lambda rank: ((x + other, y) for (x, y), (other, _) in zip(rank.loader(), rank.loader(seed=1), strict=True)),
        "several loaders",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EVEN)
def test_a_loop_that_cannot_be_balanced_runs_as_under_torchrun_and_says_why(name):
    batches, reason = EVEN[name]
    run = like_torchrun(lambda rank: fit(rank, rank.wrap(make_model()), batches(rank)), is_uneven=False)
    assert reason in run.warnings and len(run.warnings.splitlines()) == 1


@pytest.mark.slow
def test_a_dataset_class_of_the_script_is_balanced():
    like_torchrun(lambda rank: fit(rank, rank.wrap(make_model()), rank.loader(Custom(0))))


def test_a_worker_that_ends_early_is_named():
    with pytest.raises(DataError, match="the script of worker 1 has ended"):
        with_hpcps(lambda rank: fit(rank, rank.wrap(make_model()), itertools.islice(rank.loader(), 6 - rank.index)))


@pytest.mark.slow
def test_a_loss_without_its_weight_is_refused():
    def script(rank):
        model = rank.wrap(make_model())
        for step, (x, y) in enumerate(rank.loader()):
            loss = F.cross_entropy(model(x), y)
            rank.backward(loss) if step < 5 else loss.backward()

    with pytest.raises(DataError, match=r"the loss has no weight .* call loss.backward\(\)"):
        with_hpcps(script)


@pytest.mark.parametrize(("first_step", "is_refused"), [(0, False), (5, True)])
def test_a_gather_into_the_loss_keeps_the_batches_even_or_is_refused(first_step, is_refused):
    def script(rank):
        model = rank.wrap(make_model())
        for step, (x, y) in enumerate(rank.loader()):
            out = model(x)
            if step >= first_step:
                out = out * rank.gather(out.detach())[rank.index * len(x) :][: len(x)]
            rank.backward(F.cross_entropy(out, y))

    if is_refused:
        with pytest.raises(DataError, match="cannot run all_gather: .* --heterogeneous off"):
            with_hpcps(script)
    else:
        run = with_hpcps(script)
        assert not run.is_uneven and "calls all_gather" in run.warnings


@pytest.mark.parametrize("is_before_forward", [False, True])
def test_a_gather_that_has_served_a_log_and_then_feeds_the_loss_is_refused(is_before_forward):
    def script(rank):
        model = rank.wrap(make_model())
        for step, (x, y) in enumerate(rank.loader()):
            early = rank.gather(x[:, :1]) if is_before_forward else None
            out = model(x)
            gathered = early if is_before_forward else rank.gather(x[:, :1])
            factors = gathered[rank.index * len(x) :][: len(x)] if step >= 9 else x[:, :1]
            rank.backward(F.cross_entropy(out * factors, y))

    with pytest.raises(DataError, match="cannot run all_gather: .* --heterogeneous off"):
        with_hpcps(script)


@pytest.mark.slow
@pytest.mark.parametrize("first_step", [0, 7])
def test_a_gather_for_a_log_is_balanced_and_returns_the_global_batch(first_step):
    def modes():
        return sorted(type(each).__name__ for each in torch.utils._python_dispatch._get_current_dispatch_mode_stack())

    def script(rank):
        model, logged = rank.wrap(make_model()), []
        loader = rank.loader()
        for step, (x, y) in enumerate(loader):
            losses = F.cross_entropy(model(x), y, reduction="none")
            if step >= first_step:
                logged.append(rank.gather(losses.detach()).mean())
            rank.backward(losses.mean())
            first_uneven = max(4, first_step)
            is_traced = step < 2 or first_uneven <= step <= first_uneven + 2
            expected = ["KeptGathers"] * (step >= first_uneven) + ["LossTrace"] * is_traced
            assert modes() == (expected if rank.session is not None else []), step
        logged = [each.item() for each in logged]
        for x, y in itertools.islice(loader, 2):
            rank.backward(F.cross_entropy(model(x), y, reduction="none").mean())
            assert modes() == []
        return torch.cat([model.module[0].weight.grad.flatten(), torch.tensor(logged, dtype=torch.float64)])

    assert not like_torchrun(script).warnings


def test_an_untested_framework_version_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "lightning", types.SimpleNamespace(__version__="9.1.0"))
    run = with_hpcps(lambda rank: fit(rank, rank.wrap(make_model()), itertools.islice(rank.loader(), 2)))
    assert "tested with lightning 2.6, not with 9.1.0" in run.warnings


def test_settings_that_a_ddp_script_cannot_follow_are_named() -> None:
    run = with_hpcps(lambda rank: None, precision=["bf16"], checkpoint={"replicas": 1, "time_limit": "2h"})
    assert all(flag in run.notes for flag in ("--precision", "--replicas", "--time-limit"))
    assert "has no effect" not in with_hpcps(lambda rank: None).notes
