"""With ``loss="auto"``, uneven batches give the gradient of one process on the pooled batch, or an error."""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
from collections.abc import Callable
from typing import Any

import pytest
import torch
from ranks import run_ranks
from scripted_groups import cycle, follow
from torch import nn
from torch.nn.functional import cross_entropy, kl_div, mse_loss

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, RunConfig, StalenessConfig, WindowConfig
from hpcps.engine.reduce.chunk_reducer import ChunkReducer
from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.worker.control_flow import CountExchange
from hpcps.worker.loss_checks import REFUSALS, Finding

BATCH, LENGTH, CLASSES = 12, 10, 3
UNEVEN = RunConfig(heterogeneous=True, capacity=CapacityConfig(prior=(3.0, 2.0, 1.0), warmup_steps=1000))
"""Local batches of 6, 4 and 2 samples. The last batch has 2 samples, so a worker gets fillers."""
_DRAW = torch.Generator().manual_seed(1)
X = torch.randn(4 * BATCH + 2, LENGTH, 4, generator=_DRAW, dtype=torch.float64)
Y = torch.randint(CLASSES, X.shape[:2], generator=_DRAW)
Y[torch.arange(LENGTH) >= torch.randint(1, LENGTH + 1, (len(X), 1), generator=_DRAW)] = -100
WEIGHTS = torch.tensor([1.0, 10.0, 0.5], dtype=torch.float64)

Loss = Callable[[nn.Module, torch.Tensor, torch.Tensor], torch.Tensor]


def tokens(model: nn.Module, x: torch.Tensor, y: torch.Tensor, **options: Any) -> torch.Tensor:
    return cross_entropy(model(x).flatten(0, 1), y.flatten(), **options)


def labels(model: nn.Module, x: torch.Tensor, y: torch.Tensor, **options: Any) -> torch.Tensor:
    return cross_entropy(model(x[:, 0]), y[:, 0], **options)


def summed(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return tokens(model, x, y, reduction="sum")


def padded(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    length = int((y >= 0).sum(1).max())
    return tokens(model, x[:, :length], y[:, :length])


def masked(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    return (model(x).square().sum(2) * (y >= 0)).sum() / (y >= 0).sum()


def by_sample(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> list[torch.Tensor]:
    return [cross_entropy(scores, own) for scores, own in zip(model(x), y, strict=True)]


def penalty(model: nn.Module) -> torch.Tensor:
    return 0.1 * sum(param.square().sum() for param in model.parameters())


def train(
    job: Job | None,
    loss: Loss,
    *,
    y: torch.Tensor = Y,
    num_samples: int = len(X),
    every: int = 1,
    no_sync: bool = False,
    batch: int = BATCH,
    rate: float = 0.05,
    backward: Callable[[Job, torch.Tensor], None] = lambda job, value: value.backward(),
    options: dict[str, Any] | None = None,
) -> torch.Tensor:
    """Train as a worker, or without a job as one process."""
    model = nn.Linear(4, CLASSES).double()
    model.weight.data, model.bias.data = X[0, :CLASSES].clone(), X[1, 0, :CLASSES].clone()
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.5)
    batches: Any = [(ids,) for ids in torch.arange(num_samples).split(batch)]
    if job is not None:
        optimizer = ht.DistributedOptimizer(optimizer, model, job, **options or {})
        batches = ht.DistributedLoader(
            torch.utils.data.TensorDataset(torch.arange(num_samples)), batch, job, shuffle=False
        )
    for index, (ids,) in enumerate(batches):
        is_last = (index + 1) % every == 0
        with optimizer.no_sync() if job and no_sync and not is_last else contextlib.nullcontext():
            value = loss(model, X[ids], y[ids])
            backward(job, value) if job else value.backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
    if job is not None:
        job.finish()
    return torch.cat([param.detach().flatten() for param in model.parameters()])


def distributed(loss: Loss, config: RunConfig = UNEVEN, **options: Any) -> torch.Tensor:
    return run_ranks(lambda job: train(job, loss, **options), num_workers=3, config=config).results[0]


def assert_exact(loss: Loss, config: RunConfig = UNEVEN, **options: Any) -> None:
    torch.testing.assert_close(distributed(loss, config, **options), train(None, loss, **options), rtol=0, atol=1e-10)


def refused(finding: Finding) -> Any:
    return pytest.raises(DataError, match=re.escape(REFUSALS[finding]))


EXACT: dict[str, Loss] = {
    "class weights": lambda m, x, y: labels(m, x, y, weight=WEIGHTS),
    "ignore_index": tokens,
    "label smoothing": lambda m, x, y: tokens(m, x, y, weight=WEIGHTS, label_smoothing=0.1),
    "dynamic padding": padded,
    "classes in dim 1": lambda m, x, y: cross_entropy(m(x).transpose(1, 2), y),
    "selected rows": lambda m, x, y: cross_entropy(m(x)[y >= 0], y[y >= 0]),
    "masked mean": masked,
    "divided by a constant": lambda m, x, y: tokens(m, x, y) / 4,
    "loss scale": lambda m, x, y: tokens(m, x, y) * torch.tensor(2.0),
    "penalty": lambda m, x, y: tokens(m, x, y) + penalty(m),
    "two heads": lambda m, x, y: tokens(m, x, y) + 0.4 * tokens(m, -x, y),
    "sum": summed,
    "sum with a loss scale": lambda m, x, y: summed(m, x, y) * torch.tensor(2.0),
    "sum with smoothing": lambda m, x, y: tokens(m, x, y, reduction="sum", label_smoothing=0.1),
    "sum with a penalty": lambda m, x, y: summed(m, x, y) + penalty(m),
    "sum over samples": lambda m, x, y: summed(m, x, y) / len(x),
    "sum times 1/samples": lambda m, x, y: summed(m, x, y) * (1 / len(x)),
    "sum over elements": lambda m, x, y: mse_loss(m(x), x[..., :3], reduction="sum") / x[..., :3].numel(),
    "batchmean": lambda m, x, y: kl_div(m(x).log_softmax(2), x[..., :3].softmax(2), reduction="batchmean"),
    "soft labels": lambda m, x, y: cross_entropy(m(x[:, 0]), x[:, 0, :3].softmax(1)),
    "factor that equals one batch size": lambda m, x, y: 6 * labels(m, x, y),
    "two means": lambda m, x, y: labels(m, x, y) + 6 * m(x).square().mean(),
    "sum and mean": lambda m, x, y: summed(m, x, y) + labels(m, x, y) + penalty(m),
    "constant factor": lambda m, x, y: tokens(m, x, y) * 0.5,
    "constant factor and a penalty": lambda m, x, y: tokens(m, x, y) * 0.5 + penalty(m),
    "tokens and samples": lambda m, x, y: tokens(m, x, y) + m(x).square().mean(),
    "three counts": lambda m, x, y: (
        tokens(m, x, y, label_smoothing=0.1) + 0.3 * labels(m, x, y, weight=WEIGHTS) + masked(m, x, y.flip(1) - 1)
    ),
    "selected values": lambda m, x, y: m(x)[y >= 0].square().mean(),
    "selected errors": lambda m, x, y: labels(m, x, y) + mse_loss(m(x)[y == 1], x[y == 1][:, :3]).nan_to_num(),
    "weighted tasks": lambda m, x, y: (WEIGHTS[:2] * torch.stack([tokens(m, x, y), m(x).square().mean()])).mean(),
    "added tasks": lambda m, x, y: (WEIGHTS[:2] * torch.stack([tokens(m, x, y), m(x).square().mean()])).sum(),
    "inputs of a fixed size": lambda m, x, y: labels(m, x, y) + m(x).square().mean() + m(X[0]).square().mean(),
    "lasso": lambda m, x, y: tokens(m, x, y) + 0.01 * torch.cat([p.view(-1) for p in m.parameters()]).norm(1),
    "orthogonality": lambda m, x, y: summed(m, x, y) + 0.01 * (m.weight @ m.weight.T - torch.eye(3)).square().sum(),
    "pull to given weights": lambda m, x, y: labels(m, x, y) + mse_loss(m.weight, X[2, :3], reduction="sum"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EXACT)
@pytest.mark.usefixtures("both_places")
def test_a_known_loss_is_exact_and_silent(name: str) -> None:
    assert_exact(EXACT[name])


@pytest.mark.slow
@pytest.mark.parametrize("config", [RunConfig(), RunConfig(sync_mode="async")], ids=["sync", "async"])
@pytest.mark.parametrize("scaled", [lambda total: total / 4, lambda total: 0.25 * total, lambda total: total / 40])
def test_a_constant_that_may_be_the_local_batch_size_is_refused(config: RunConfig, scaled: Callable) -> None:
    with pytest.raises(DataError, match='fits the local batch of .*loss="mean".*loss="sum" if it is a constant'):
        distributed(lambda m, x, y: scaled(m(x).square().sum()), config)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["soft labels", "label smoothing", "divided by a constant", "two means"])
def test_a_mean_inside_a_loss_function_needs_no_declaration_with_equal_batches(name: str) -> None:
    assert_exact(EXACT[name], RunConfig())


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "divisor"), [("sum", lambda x: 4), ("mean", len)])
def test_the_declarations_that_this_refusal_names_are_exact(kind: str, divisor: Callable) -> None:
    assert_exact(lambda m, x, y: summed(m, x, y) / divisor(x), RunConfig(), options={"loss": kind})


REFUSED: dict[str, tuple[Loss, Finding]] = {
    "generic sum": (lambda m, x, y: m(x).square().sum() / 1000, Finding.UNKNOWN),
    "sum over the global batch": (lambda m, x, y: summed(m, x, y) / BATCH, Finding.UNKNOWN),
    "sum times a small tensor": (lambda m, x, y: summed(m, x, y) * (1 / (y >= 0).sum()), Finding.UNKNOWN),
    "root": (lambda m, x, y: mse_loss(m(x), x[..., :3]).sqrt(), Finding.UNKNOWN),
    "mean times samples": (lambda m, x, y: labels(m, x, y) * len(x), Finding.TIMES_SAMPLES),
    "mean times its fraction": (lambda m, x, y: labels(m, x, y) * (len(x) / BATCH), Finding.MISFIT),
    "mean times its count": (lambda m, x, y: tokens(m, x, y) * int((y >= 0).sum()), Finding.MISFIT),
    "a mean beside each sample": (lambda m, x, y: (tokens(m, x, y) + m(x).square()).mean(), Finding.UNKNOWN),
    "learned weights": (
        lambda m, x, y: (m.bias[:2].exp() * torch.stack([tokens(m, x, y), labels(m, x, y)])).mean(),
        Finding.UNKNOWN,
    ),
    "a term for each sample": (lambda m, x, y: sum(by_sample(m, x, y)), Finding.TIMES_SAMPLES),
    "mean over ragged values": (lambda m, x, y: m(x.flatten(0, 1)[y.flatten() >= 0]).square().mean(), Finding.MISFIT),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REFUSED)
def test_another_loss_is_refused_at_the_first_step_unless_it_is_declared(name: str) -> None:
    loss, finding = REFUSED[name]
    assert 'loss="mean"' in REFUSALS[finding] and 'loss="sum"' in REFUSALS[finding]
    with refused(finding):
        distributed(loss, num_samples=BATCH)
    distributed(loss, num_samples=BATCH, options={"loss": "mean"})


@pytest.mark.parametrize("config", [RunConfig(), RunConfig(sync_mode="async")], ids=["sync", "async"])
def test_a_loss_that_cannot_be_read_is_refused_with_equal_batches_too(config: RunConfig) -> None:
    with refused(Finding.UNKNOWN):
        distributed(REFUSED["generic sum"][0], config, num_samples=BATCH)


def test_a_gradient_that_no_step_applies_is_not_refused() -> None:
    distributed(REFUSED["generic sum"][0], every=100)


def test_a_factor_that_equals_only_the_last_batch_size_is_a_constant() -> None:
    assert_exact(lambda m, x, y: 2 * labels(m, x, y), RunConfig(), num_samples=BATCH + 6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        lambda m, x, y: cross_entropy(m(x[:, 0]) @ m(x[:, 1]).T, torch.arange(len(x))),
        lambda m, x, y: (m(x) - m(x).mean(0)).square().mean(),
    ],
    ids=["in-batch negatives", "centered"],
)
def test_a_loss_that_compares_samples_is_a_mean_over_the_local_batch(loss: Loss) -> None:
    assert torch.equal(distributed(loss), distributed(loss, options={"loss": "mean"}))


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "declared"), [(labels, "mean"), (summed, "sum")])
def test_auto_has_the_bits_of_the_right_declaration(loss: Loss, declared: str) -> None:
    assert torch.equal(distributed(loss), distributed(loss, options={"loss": declared}))


@pytest.mark.slow
def test_the_setting_decides_unless_the_script_does() -> None:
    config, loss = UNEVEN.replace(loss="sum"), REFUSED["sum over the global batch"][0]
    assert_exact(loss, config)
    assert_exact(labels, config, options={"loss": "mean"})
    declared = distributed(tokens, options={"loss": "mean"})
    assert torch.equal(distributed(tokens, UNEVEN.replace(loss="mean")), declared)


def test_a_single_worker_is_plain_pytorch() -> None:
    for loss in (tokens, REFUSED["root"][0]):
        (found,) = run_ranks(lambda job, loss=loss: train(job, loss), num_workers=1).results
        assert torch.equal(found, train(None, loss))


@pytest.mark.parametrize("name", ["ignore_index", "divided by a constant", "constant factor"])
def test_a_loss_with_one_count_waits_for_no_other_worker(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(CountExchange, "exchange")
    assert_exact(EXACT[name])


def test_a_script_that_weights_its_loss_is_not_weighted_twice() -> None:
    def worker(job: Job) -> torch.Tensor:
        def loss(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            count = int((y >= 0).sum())
            return tokens(model, x, y) * (count / job.sum(count) * BATCH / len(x))

        return train(job, loss, num_samples=4 * BATCH)

    found = run_ranks(worker, num_workers=3, config=UNEVEN).results[0]
    torch.testing.assert_close(found, train(None, tokens, num_samples=4 * BATCH), rtol=0, atol=1e-10)


def test_the_remedy_for_terms_of_several_kinds_is_exact() -> None:
    num_samples = 4 * BATCH  # as with drop_last

    def mixed(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return tokens(model, x, y) + 0.01 * model(x).square().sum() + penalty(model)

    def worker(job: Job) -> torch.Tensor:
        def remedied(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
            mean = summed(model, x, y) / job.sum(int((y >= 0).sum()))
            return mean + 0.01 * model(x).square().sum() + penalty(model) / job.num_workers

        return train(job, remedied, num_samples=num_samples, options={"loss": "sum"})

    with refused(Finding.UNKNOWN):
        distributed(mixed)
    found = run_ranks(worker, num_workers=3, config=UNEVEN).results[0]
    torch.testing.assert_close(found, train(None, mixed, num_samples=num_samples), rtol=0, atol=1e-10)


def test_a_count_of_all_workers_is_refused() -> None:
    def worker(job: Job) -> torch.Tensor:
        return train(job, lambda m, x, y: summed(m, x, y) / torch.tensor(job.sum(int((y >= 0).sum()))))

    with refused(Finding.GLOBAL_COUNT):
        run_ranks(worker, num_workers=3, config=UNEVEN)


@pytest.mark.slow
@pytest.mark.parametrize("loss", [tokens, masked, EXACT["label smoothing"]])
@pytest.mark.usefixtures("both_places")
def test_a_worker_without_targets_does_not_count(loss: Loss) -> None:
    y = Y.clone()
    y[:6] = y[BATCH + 10 : 2 * BATCH] = -100
    assert_exact(loss, y=y)


@pytest.mark.usefixtures("both_places")
def test_a_global_batch_without_targets_is_a_step_with_zero_gradient() -> None:
    y = Y.clone()
    y[BATCH : 2 * BATCH] = -100
    assert_exact(tokens, y=y)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "no_sync"), [(tokens, False), (summed, False), (summed, True), (EXACT["sum with a penalty"], False)]
)
@pytest.mark.usefixtures("both_places")
def test_accumulation_is_exact(loss: Loss, no_sync: bool) -> None:
    assert_exact(loss, every=2, no_sync=no_sync)


@pytest.mark.parametrize("loss", [tokens, masked, EXACT["three counts"]])
def test_accumulation_in_no_sync_adds_the_means_of_the_batches(loss: Loss) -> None:
    y = Y.clone()
    y[10:BATCH, 1:] = -100
    assert_exact(lambda m, x, y: loss(m, x, y) / 2, every=2, no_sync=True, num_samples=3 * BATCH + 2, y=y)


@pytest.mark.parametrize("config", [RunConfig(), UNEVEN], ids=["equal", "uneven"])
def test_the_mean_of_a_loop_over_samples_is_weighted_by_samples(config: RunConfig) -> None:
    assert_exact(lambda m, x, y: torch.stack(by_sample(m, x, y)).mean(), config, num_samples=4 * BATCH)


def test_a_term_that_only_some_workers_have_is_refused() -> None:
    def loss(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return labels(model, x, y) + tokens(model, x, y) if len(x) > 2 else labels(model, x, y)

    with refused(Finding.DISAGREEMENT):
        distributed(loss)


def test_a_worker_that_skips_an_accumulated_batch_alone_holds_up_no_other() -> None:
    def worker(job: Job) -> None:
        skips = iter([job.worker_index == 1, False])
        train(job, tokens, every=2, no_sync=True, backward=lambda job, value: next(skips) or value.backward())

    with pytest.raises(DataError, match="job.any"):
        run_ranks(worker, num_workers=3)


def towers(gather: Callable, model: nn.Module, x: torch.Tensor, kind: str) -> torch.Tensor:
    queries, keys = model(x[:, 0]), gather(model(x[:, 1]))
    if kind == "own queries":
        labels = (gather(x[:, 0, 0]) == x[:, :1, 0]).nonzero()[:, 1]
        return cross_entropy(queries @ keys.T * model.bias[0], labels)
    scores = gather(queries) @ keys.T * model.bias[0]
    if kind == "all queries":
        return sum(cross_entropy(each, torch.arange(len(keys))) for each in (scores, scores.T)) / 2
    return mse_loss(scores, torch.eye(len(keys)).double(), reduction=kind) * 0.01 ** (kind == "mean")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own queries", "all queries", "mean"])
@pytest.mark.parametrize("config", [RunConfig(), UNEVEN], ids=["equal", "uneven"])
def test_gathered_negatives_are_those_of_the_global_batch(kind: str, config: RunConfig) -> None:
    def run(job: Job | None) -> torch.Tensor:
        gather = job.gather if job else torch.clone
        return train(job, lambda m, x, y: towers(gather, m, x, kind), num_samples=4 * BATCH, every=2, no_sync=True)

    found = run_ranks(run, num_workers=3, config=config).results[0]
    torch.testing.assert_close(found, run(None), rtol=0, atol=1e-10)


@pytest.mark.parametrize(("kind", "remedy"), [("all queries", "drop_last=True"), ("sum", 'loss="mean"')])
def test_gathered_fillers_and_a_sum_over_gathered_rows_are_refused(kind: str, remedy: str) -> None:
    with pytest.raises(DataError, match=remedy):
        run_ranks(lambda job: train(job, lambda m, x, y: towers(job.gather, m, x, kind)), num_workers=3)


def test_a_count_that_includes_fillers_is_refused() -> None:
    def worker(job: Job) -> torch.Tensor:
        return train(job, lambda m, x, y: summed(m, x, y) / job.sum(len(x)), options={"loss": "sum"})

    with pytest.raises(DataError, match="job.sum has counted.*drop_last=True"):
        run_ranks(worker, num_workers=3)


def assigning(loss: Loss) -> Callable[[Job | None], torch.Tensor]:
    def run(job: Job | None) -> torch.Tensor:
        model = nn.Linear(4, CLASSES, bias=False).double()
        model.weight.data = X[0, :CLASSES].clone()
        data = torch.utils.data.TensorDataset(X[:BATCH], Y[:BATCH])
        optimizer = job and ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        for x, y in ht.DistributedLoader(data, BATCH, job) if job else [data.tensors]:
            (model.weight.grad,) = torch.autograd.grad(loss(model, x, y), model.parameters())
            job and optimizer.average_gradients()
            found = model.weight.grad.clone()
            job and optimizer.step()
        return found

    return run


def test_an_assigned_gradient_is_weighted_by_its_targets_and_that_of_a_sum_is_refused() -> None:
    found = run_ranks(assigning(tokens), num_workers=3, config=UNEVEN).results[0]
    torch.testing.assert_close(found, assigning(tokens)(None))
    with refused(Finding.UNKNOWN):
        run_ranks(assigning(summed), num_workers=3)


@pytest.mark.slow
@pytest.mark.parametrize("order", list(itertools.permutations([tokens, labels, summed], 2)))
def test_two_backward_passes_of_a_step_keep_their_proportions(order: Any) -> None:
    def gradient(job: Job | None) -> torch.Tensor:
        model = nn.Linear(4, CLASSES, bias=False).double()
        model.weight.data = X[0, :CLASSES].clone()
        data = torch.utils.data.TensorDataset(X[:BATCH], Y[:BATCH].clamp(min=0))
        optimizer = job and ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        for x, y in ht.DistributedLoader(data, BATCH, job) if job else [data.tensors]:
            with optimizer.no_sync() if job else contextlib.nullcontext():
                order[0](model, x, y).backward()
            order[1](model, x, y).backward()
            found = model.weight.grad.clone()
            job and optimizer.step()
        return found

    torch.testing.assert_close(run_ranks(gradient, num_workers=3, config=UNEVEN).results[0], gradient(None))


def test_workers_that_disagree_are_refused() -> None:
    with refused(Finding.DISAGREEMENT):
        run_ranks(lambda job: train(job, summed if job.worker_index else labels), num_workers=3)


@pytest.mark.parametrize("loss", [tokens, summed])
def test_the_jobs_loss_scale_is_not_the_scripts_factor(loss: Loss) -> None:
    config = UNEVEN.replace(precision=("fp16", "fp32", "bf16"))
    assert_exact(loss, config, backward=lambda job, value: job.backward(value))


@pytest.mark.parametrize("loss", [tokens, summed])
def test_sharded_gradients(loss: Loss) -> None:
    assert_exact(loss, options={"gradients": "sharded"})


@pytest.mark.parametrize("loss", [tokens, summed])
def test_servers_weight_async_workers_by_their_counts(loss: Loss) -> None:
    """A single step, whose window waits for all groups, so that no gradient is stale."""
    window = WindowConfig(quorum_frac=1.0, deadline="fixed", fixed_s=30.0)
    config = UNEVEN.replace(sync_mode="async", window=window, staleness=StalenessConfig(decay="none"))
    outcome = run_ranks(lambda job: train(job, loss, num_samples=BATCH), num_workers=3, config=config)
    assert len(outcome.jobs[0].loop.client.grouping.groups) == 3
    torch.testing.assert_close(outcome.results[0], train(None, loss, num_samples=BATCH), rtol=0, atol=1e-6)


def test_changing_groups_push_the_counts_of_all_targets(monkeypatch: pytest.MonkeyPatch) -> None:
    follow(monkeypatch, cycle([[[1, 2], [3]], [[1], [2, 3]]]), every=1)
    config = UNEVEN.replace(sync_mode="hybrid", staleness=StalenessConfig(decay="none"))
    outcome = run_ranks(lambda job: train(job, tokens, batch=5), num_workers=3, config=config)
    client = outcome.jobs[0].loop.client
    assert len(client.grouping.groups) == 2
    assert outcome.applied_weight == pytest.approx(len(client.route.shards) * int((Y >= 0).sum()))


def test_own_batches_are_weighted_by_their_valid_fraction() -> None:
    def gradient(job: Job | None) -> torch.Tensor:
        model = nn.Linear(4, CLASSES, bias=False).double()
        model.weight.data = X[0, :CLASSES].clone()
        own = slice(job.worker_index, None, 2) if job else slice(None)
        job and ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        tokens(model, X[own], Y[own]).backward()
        return model.weight.grad.clone()

    torch.testing.assert_close(run_ranks(gradient, num_workers=2).results[0], gradient(None))


@pytest.mark.parametrize(("loss", "is_scaled"), [(labels, False), (tokens, True)])
def test_only_a_large_density_rules_out_fp16(loss: Loss, is_scaled: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(ChunkReducer, "note_scaled", lambda self: calls.append(self))
    distributed(loss, y=Y.clamp(min=0))
    assert bool(calls) == is_scaled


@pytest.mark.parametrize("loss", [tokens, summed])
def test_a_closure_returns_the_loss_of_the_pooled_batch(loss: Loss) -> None:
    y = Y[:BATCH].clone()
    y[10:] = -100

    def first_loss(job: Job | None) -> torch.Tensor:
        model = nn.Linear(4, CLASSES, bias=False).double()
        model.weight.data = X[0, :CLASSES].clone()
        optimizer: Any = torch.optim.LBFGS(model.parameters(), max_iter=1)
        data = torch.utils.data.TensorDataset(X[:BATCH], y)
        optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
        for batch in ht.DistributedLoader(data, BATCH, job, shuffle=False) if job else [data.tensors]:
            found = optimizer.step(lambda batch=batch: (value := loss(model, *batch), value.backward())[0])
        return found.detach()

    torch.testing.assert_close(run_ranks(first_loss, num_workers=3, config=UNEVEN).results[0], first_loss(None))


def test_a_summed_loss_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "hpcps.engine.loss.weights"):
        distributed(summed)
    assert caplog.text.count("the gradient is the sum over all workers") == 1


@pytest.mark.parametrize("guard", [lambda count: count.clamp(min=1), lambda count: count.double() + 1e-12])
def test_a_clamped_count_of_no_targets_is_zero(guard: Any) -> None:
    y = Y.clone()
    y[:6] = y[BATCH + 10 : 3 * BATCH] = -100
    y[BATCH + 10, 0] = 1
    assert_exact(lambda m, x, y: (m(x).square().sum(2) * (y >= 0)).sum() / guard((y >= 0).sum()), y=y)


def test_the_argument_of_backward_is_a_factor_of_the_loss() -> None:
    def worker(job: Job) -> torch.Tensor:
        sizes = []
        return train(
            job,
            lambda m, x, y: sizes.append(len(x)) or summed(m, x, y),
            backward=lambda job, value: value.backward(torch.tensor(1 / sizes[-1])),
        )

    found = run_ranks(worker, num_workers=3, config=UNEVEN).results[0]
    torch.testing.assert_close(found, train(None, EXACT["sum over samples"]), rtol=0, atol=1e-6)


def test_a_backward_pass_of_another_model_is_unchanged() -> None:
    def worker(job: Job) -> torch.Tensor:
        model = nn.Linear(4, CLASSES)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job)
        return train(None, EXACT["sum with a penalty"])

    assert torch.equal(run_ranks(worker, num_workers=2).results[0], train(None, EXACT["sum with a penalty"]))
