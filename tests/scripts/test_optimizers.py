"""Several optimizers in one job, as in a GAN or with an actor and a critic, beside plain PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
import torch
from faults import Faults
from ranks import run_ranks
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CommConfig, CompressionConfig, EmulateConfig, RunConfig, StalenessConfig
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")

CONFIG = RunConfig(sync_mode="sync", heterogeneous=False)
BATCH = 12

Optimizers = list[torch.optim.Optimizer]
Script = Callable[[nn.Module, nn.Module, Optimizers, Iterable[list[torch.Tensor]]], None]


def data() -> TensorDataset:
    return TensorDataset(torch.randn(62, 3, generator=torch.Generator().manual_seed(1)))


def models() -> tuple[nn.Module, nn.Module]:
    """A generator and a critic; not from the seed that the threads of a test share."""
    pair = (
        nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 3)),
        nn.Sequential(nn.Linear(3, 6), nn.Linear(6, 1)),
    )
    numbers = torch.Generator().manual_seed(3)
    for model in pair:
        for param in model.parameters():
            nn.init.uniform_(param, -0.5, 0.5, generator=numbers)
    return pair


def gan(generator: nn.Module, critic: nn.Module, optimizers: Optimizers, batches: Iterable[list[torch.Tensor]]) -> None:
    """In the manner of the DCGAN example: two backward calls a critic's step, gradients cleared by the model."""
    for_generator, for_critic = optimizers
    for (real,) in batches:
        critic.zero_grad()
        softplus(critic(real)).mean().backward()
        fake = generator(real[:, :2])
        softplus(-critic(fake.detach())).mean().backward()
        for_critic.step()
        generator.zero_grad()
        softplus(critic(fake)).mean().backward()
        for_generator.step()


def one_loss(
    actor: nn.Module, critic: nn.Module, optimizers: Optimizers, batches: Iterable[list[torch.Tensor]]
) -> None:
    """One backward for both."""
    for (x,) in batches:
        y = actor(x[:, :2])
        (y.pow(2).mean() + (critic(y) - x[:, :1]).pow(2).mean()).backward()
        nn.utils.clip_grad_norm_(critic.parameters(), 0.1)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def in_turns(
    generator: nn.Module, critic: nn.Module, optimizers: Optimizers, batches: Iterable[list[torch.Tensor]]
) -> None:
    """Each learns from every other batch, and what the other one got of a gradient is cleared late."""
    for index, (x,) in enumerate(batches):
        (critic(generator(x[:, :2])) - x[:, :1]).pow(2).mean().backward()
        optimizers[index % 2].step()
        optimizers[0].zero_grad()
        optimizers[1].zero_grad()


def whole_batches(epochs: int) -> Iterator[list[torch.Tensor]]:
    """The batches of the job, as one process sees them."""
    samples = data().tensors[0]
    for _ in range(epochs):
        for begin in range(0, len(samples), BATCH):
            yield [samples[begin : begin + BATCH]]


@pytest.mark.slow
@pytest.mark.parametrize("script", [gan, one_loss, in_turns])
@pytest.mark.parametrize("num_workers", [1, 2, 3])
@pytest.mark.parametrize("num_servers", [1, 2])
def test_each_optimizer_moves_its_own_model(script: Script, num_workers: int, num_servers: int) -> None:
    def optimizers(first: nn.Module, second: nn.Module) -> Optimizers:
        return [
            torch.optim.Adam(first.parameters(), lr=0.01, betas=(0.5, 0.9)),
            torch.optim.Adam(second.parameters(), lr=0.03),
        ]

    samples: list[int] = []

    def worker(job: Job) -> list[torch.Tensor]:
        both = models()
        made = [
            ht.DistributedOptimizer(optimizer, model, job)
            for optimizer, model in zip(optimizers(*both), both, strict=True)
        ]
        loader = ht.DistributedLoader(data(), BATCH, job, shuffle=False)
        script(*both, list(made), (batch for _ in job.epochs(2) for batch in loader))
        samples.append(job.loop.metrics.num_samples)
        return [param.detach().clone() for model in both for param in model.parameters()]

    alone = models()
    script(*alone, optimizers(*alone), whole_batches(2))
    outcome = run_ranks(worker, num_workers=num_workers, num_servers=num_servers, config=CONFIG, timeout_s=20)
    assert sum(samples) == 2 * len(data()), "each counts once, whatever the steps"
    for found in outcome.results:
        for ours, theirs in zip(found, (param for model in alone for param in model.parameters()), strict=True):
            torch.testing.assert_close(ours, theirs, rtol=2e-4, atol=2e-5)


def made(job: Job, *kinds: type[torch.optim.Optimizer], **settings: Any) -> Optimizers:
    return [
        ht.DistributedOptimizer(kind(model.parameters(), lr=0.1), model, job, **settings)  # type: ignore[call-arg]
        for kind, model in zip(kinds, models(), strict=False)
    ]


def test_incompatible_optimizers_are_refused() -> None:
    sgd = torch.optim.SGD

    def shared(job: Job) -> None:
        model = models()[0]
        for _ in range(2):
            ht.DistributedOptimizer(sgd(model.parameters(), lr=0.1), model, job)

    def late(job: Job) -> None:
        (optimizer,) = made(job, sgd)
        optimizer.param_groups[0]["params"][0].sum().backward()
        made(job, sgd)

    for worker, message in (
        (lambda job: made(job, sgd, sgd, gradients="owned"), "gradients='sharded' needs a single optimizer"),
        (shared, "cannot train a parameter by two optimizers"),
        (late, "the job trains already; make all of them before the first gradient"),
    ):
        with pytest.raises(ConfigError, match=message):
            run_ranks(worker, num_workers=1)


def test_a_batch_that_one_worker_skips_is_an_error() -> None:

    def worker(job: Job) -> None:
        both = models()
        optimizers = [ht.DistributedOptimizer(torch.optim.SGD(m.parameters(), lr=0.1), m, job) for m in both]
        batches = ht.DistributedLoader(data(), BATCH, job)
        gan(*both, list(optimizers), (x for i, x in enumerate(batches) if i != 2 or job.is_first))

    with pytest.raises(DataError, match=r"has no gradient for a batch .* job\.any"):
        run_ranks(worker, num_workers=2)


def test_an_optimizer_clears_only_what_its_own_model_accumulated() -> None:
    def worker(job: Job) -> list[float]:
        one, other = nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False)
        first, second = (
            ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job) for model in (one, other)
        )
        for model in (one, other):
            with torch.no_grad():
                model.weight.zero_()
        ones = TensorDataset(torch.ones(8, 1))
        for index, (x,) in enumerate(ht.DistributedLoader(ones, 4, job)):
            if index == 0:
                with first.no_sync():
                    (one(x) + other(x)).mean().backward()
                first.zero_grad()
            else:
                (one(x) + other(x)).mean().backward()
                first.step()
                second.step()
        job.finish()
        return [one.weight.item(), other.weight.item()]

    assert run_ranks(worker, num_workers=2, config=CONFIG, timeout_s=10).results == [[-1.0, -2.0]] * 2


def test_optimizers_of_two_kinds() -> None:
    def kinds(first: nn.Module, second: nn.Module) -> Optimizers:
        return [
            torch.optim.AdamW(first.parameters(), lr=0.01),
            torch.optim.SGD(second.parameters(), lr=0.1, momentum=0.9),
        ]

    def worker(job: Job) -> list[torch.Tensor]:
        both = models()
        optimizers = [ht.DistributedOptimizer(*pair, job) for pair in zip(kinds(*both), both, strict=True)]
        loader = ht.DistributedLoader(data(), BATCH, job, shuffle=False)
        gan(*both, list(optimizers), (batch for _ in job.epochs(2) for batch in loader))
        return [param.detach().clone() for model in both for param in model.parameters()]

    alone = models()
    gan(*alone, kinds(*alone), whole_batches(2))
    for found in run_ranks(worker, num_workers=2, num_servers=2, config=CONFIG, timeout_s=20).results:
        for ours, theirs in zip(found, (param for model in alone for param in model.parameters()), strict=True):
            torch.testing.assert_close(ours, theirs, rtol=2e-4, atol=2e-5)


def pair(job: Job, **settings: Any) -> tuple[list[nn.Linear], list[ht.DistributedOptimizer]]:
    """Two models of one weight, 0; every step of a mean loss over ones moves it by -0.01."""
    both = [nn.Linear(1, 1, bias=False) for _ in range(2)]
    for model in both:
        nn.init.zeros_(model.weight)
    return both, [
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job, **settings) for model in both
    ]


def ones(job: Job, num_samples: int = 48) -> ht.DistributedLoader:
    return ht.DistributedLoader(TensorDataset(torch.ones(num_samples, 1)), BATCH, job)


def weights(both: list[nn.Linear]) -> list[float]:
    return [model.weight.item() for model in both]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("codec", ["none", "topk:0.05"])
def test_a_step_of_one_leaves_the_other_where_it_is(mode: str, codec: str) -> None:
    """Groups at different points of their scripts push gradients of different models; each has its own residual."""

    def worker(job: Job) -> list[float]:
        both, optimizers = pair(job)
        for _ in job.epochs(1):
            for (x,) in ones(job, 1200):
                for model, optimizer in zip(both, optimizers, strict=True):
                    optimizer.zero_grad()
                    model(x).mean().backward()
                    optimizer.step()
        return weights(both)

    config = RunConfig(
        sync_mode=mode,
        heterogeneous=False,
        staleness=StalenessConfig(decay="none"),
        compression=CompressionConfig(rules=(f"*={codec}",) if codec != "none" else ()),
        emulate=EmulateConfig(speeds=(4.0, 1.0, 1.0), sample_s=0.0003),
    )
    for found in run_ranks(worker, num_workers=3, config=config, timeout_s=30).results:
        assert found == pytest.approx([-1.0, -1.0], abs=1e-4 if codec == "none" else 0.02)


@pytest.mark.parametrize("num_workers", [1, 2, 3])
def test_clipping_and_steps_in_turn(num_workers: int) -> None:
    def worker(job: Job) -> list[float]:
        both, optimizers = pair(job)
        for (x,) in ones(job):
            sum(model(x).mean() for model in both).backward()
            for optimizer in optimizers:
                optimizer.clip_grad_norm_(0.5)
                optimizer.step()
                optimizer.zero_grad()
        return weights(both)

    for found in run_ranks(worker, num_workers=num_workers, config=CONFIG, timeout_s=20).results:
        assert found == pytest.approx([-0.02, -0.02], rel=1e-3)


@pytest.mark.parametrize("num_workers", [1, 2, 3])
def test_sums_that_one_model_keeps_while_the_other_steps(num_workers: int) -> None:
    """What is left of a gradient is the group's, and counts once."""

    def worker(job: Job) -> list[float]:
        both, optimizers = pair(job, loss="sum")
        for index, (x,) in enumerate(ones(job)):
            (both[index % 2](x).sum() / BATCH).backward()
            if index % 2:
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
        return weights(both)

    for found in run_ranks(worker, num_workers=num_workers, config=CONFIG, timeout_s=20).results:
        assert found == pytest.approx([-0.02, -0.02])


@pytest.mark.parametrize("num_workers", [1, 2])
def test_sums_that_were_set_to_zero_and_a_step_left_out(num_workers: int) -> None:
    def worker(job: Job) -> list[float]:
        both, optimizers = pair(job, loss="sum")
        for index, (x,) in enumerate(ones(job)):
            for optimizer in optimizers:
                optimizer.zero_grad(set_to_none=False)
            (sum(model(x).sum() for model in both) / BATCH).backward()
            for optimizer in optimizers if index != 1 else ():
                optimizer.step()
        return weights(both)

    for found in run_ranks(worker, num_workers=num_workers, config=CONFIG, timeout_s=20).results:
        assert found == pytest.approx([-0.03, -0.03])


@pytest.mark.slow
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("num_workers", [1, 3])
def test_sums_in_a_gan_whose_generator_learns_through_the_critic(num_workers: int, set_to_none: bool) -> None:
    def script(
        optimizers: Optimizers, both: tuple[nn.Module, nn.Module], batches: Iterable[list[torch.Tensor]]
    ) -> None:
        (generator, critic), (for_generator, for_critic) = both, optimizers
        for (real,) in batches:
            fake = generator(real[:, :2])
            for_critic.zero_grad(set_to_none)
            ((softplus(critic(real)).sum() + softplus(-critic(fake.detach())).sum()) / BATCH).backward()
            for_critic.step()
            for_generator.zero_grad(set_to_none)
            (softplus(critic(fake)).sum() / BATCH).backward()
            for_generator.step()

    def worker(job: Job) -> list[torch.Tensor]:
        both = models()
        optimizers = [
            ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="sum")
            for model in both
        ]
        loader = ht.DistributedLoader(data(), BATCH, job, shuffle=False)
        script(list(optimizers), both, (batch for _ in job.epochs(2) for batch in loader))
        return [param.detach().clone() for model in both for param in model.parameters()]

    alone = models()
    script([torch.optim.SGD(model.parameters(), lr=0.1) for model in alone], alone, whole_batches(2))
    for found in run_ranks(worker, num_workers=num_workers, config=CONFIG, timeout_s=20).results:
        for ours, theirs in zip(found, (param for model in alone for param in model.parameters()), strict=True):
            torch.testing.assert_close(ours, theirs, rtol=2e-4, atol=2e-5)


def test_an_accumulated_batch_that_was_cleared_has_no_weight() -> None:
    def worker(job: Job) -> list[float]:
        both, optimizers = pair(job)
        for index, (x,) in enumerate(ones(job)):
            for optimizer in optimizers:
                optimizer.zero_grad()
            if index == 1:
                with optimizers[0].no_sync():
                    sum(model(x).mean() for model in both).backward()
                continue
            optimizers[0].set_batch_weight(5.0)
            sum(model(x).mean() for model in both).backward()
            for optimizer in optimizers:
                optimizer.step()
        return weights(both)

    for found in run_ranks(worker, num_workers=2, config=CONFIG, timeout_s=20).results:
        assert found == pytest.approx([-0.03, -0.03])


def test_a_loop_that_began_between_two_optimizers() -> None:
    def worker(job: Job) -> list[float]:
        first, second = (nn.Linear(1, 1, bias=False) for _ in range(2))
        for model in (first, second):
            nn.init.zeros_(model.weight)
        optimizers = [ht.DistributedOptimizer(torch.optim.SGD(first.parameters(), lr=0.01), first, job)]
        batches = iter(ones(job))
        next(batches)
        optimizers.append(ht.DistributedOptimizer(torch.optim.SGD(second.parameters(), lr=0.01), second, job))
        for (x,) in batches:
            (first(x).mean() + second(x).mean()).backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        return weights([first, second])

    for found in run_ranks(worker, num_workers=2, config=CONFIG, timeout_s=20).results:
        assert found == pytest.approx([-0.03, -0.03])


@pytest.mark.parametrize("num_workers", [1, 3])
def test_optimizers_that_need_unsplit_tensors(num_workers: int) -> None:
    """Muon for the matrices, Adafactor for the rest, as it is done for transformers."""

    def kinds(model: nn.Module) -> Optimizers:
        matrices = [param for param in model.parameters() if param.ndim == 2]
        rest = [param for param in model.parameters() if param.ndim != 2]
        return [torch.optim.Muon(matrices, lr=0.02), torch.optim.Adafactor(rest, lr=0.05)]

    def steps(model: nn.Module, optimizers: Optimizers, batches: Iterable[list[torch.Tensor]]) -> None:
        for (x,) in batches:
            (model(x[:, :2]) - x).pow(2).mean().backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()

    def worker(job: Job) -> list[torch.Tensor]:
        model = models()[0]
        optimizers = [ht.DistributedOptimizer(optimizer, model, job) for optimizer in kinds(model)]
        loader = ht.DistributedLoader(data(), BATCH, job, shuffle=False)
        steps(model, list(optimizers), (batch for _ in job.epochs(2) for batch in loader))
        return [param.detach().clone() for param in model.parameters()]

    alone = models()[0]
    steps(alone, kinds(alone), whole_batches(2))
    for found in run_ranks(worker, num_workers=num_workers, num_servers=2, config=CONFIG, timeout_s=20).results:
        for ours, theirs in zip(found, alone.parameters(), strict=True):
            torch.testing.assert_close(ours, theirs, rtol=1e-2, atol=1e-3)  # Muon computes in half precision


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_nothing_of_two_optimizers_is_lost_on_a_bad_network(mode: str) -> None:
    """Frames are late, lost and doubled, shards move and groups differ; every update moves its weights by the rate."""

    def worker(job: Job) -> list[float]:
        both = [nn.Linear(700, 1, bias=False) for _ in range(2)]
        for model in both:
            nn.init.zeros_(model.weight)
        optimizers = [
            ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job) for model in both
        ]
        loader = ht.DistributedLoader(TensorDataset(torch.ones(600, 700)), BATCH, job)
        for epoch in job.epochs(2):
            if job.is_first:
                job.use_servers([epoch])
            for index, (x,) in enumerate(loader):
                sum(model(x).mean() for model in both).backward()
                for optimizer in optimizers[: 1 + index % 2]:
                    optimizer.step()
                for optimizer in optimizers:
                    optimizer.zero_grad()
        return [value for model in both for value in (model.weight.min().item(), model.weight.max().item())]

    config = RunConfig(
        sync_mode=mode,
        sync_group_size=2 if mode == "hybrid" else 0,
        heterogeneous=mode == "hybrid",
        capacity=CapacityConfig(prior=(2.0, 2.0, 1.0, 1.0) if mode == "hybrid" else ()),
        staleness=StalenessConfig(decay="none"),
        comm=CommConfig(shard_bytes=1024),
    )
    faults = Faults(seed=3, delay_s=0.002, drop_frac=0.1, repeat_frac=0.1)
    outcome = run_ranks(worker, num_workers=4, num_servers=2, config=config, faults=faults, timeout_s=60)
    for found in outcome.results:
        assert found == pytest.approx([-1.0, -1.0, -0.5, -0.5], rel=1e-3)
