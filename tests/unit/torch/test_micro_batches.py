"""A step of micro-batches is the step of one process on the pooled batch, or is refused with the remedy."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import IterableDataset, TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.errors import DataError
from hpcps.runtime.job import Job

BATCH, LENGTH, CLASSES = 14, 6, 3
UNEVEN = RunConfig(heterogeneous=True, capacity=CapacityConfig(prior=(4.0, 2.0, 1.0), warmup_steps=1000))
_DRAW = torch.Generator().manual_seed(1)
X = torch.randn(3 * BATCH + 2, LENGTH, 4, generator=_DRAW, dtype=torch.float64)
"""The last batch has 2 samples, so a worker gets fillers."""
Y = torch.randint(CLASSES, X.shape[:2], generator=_DRAW)
Y[torch.arange(LENGTH) >= torch.randint(1, LENGTH + 1, (len(X), 1), generator=_DRAW)] = -100
IDS = TensorDataset(torch.arange(len(X)))

Body = Callable[[nn.Module, Any, Any, Job | None], None]


@pytest.fixture(autouse=True)
def logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)


def tokens(model: nn.Module, ids: torch.Tensor, **options: Any) -> torch.Tensor:
    return cross_entropy(model(X[ids]).flatten(0, 1), Y[ids].flatten(), **options)


def labels(model: nn.Module, ids: torch.Tensor) -> torch.Tensor:
    return cross_entropy(model(X[ids, 0]), Y[ids, 0])


def penalty(model: nn.Module) -> torch.Tensor:
    return 0.1 * sum(param.square().sum() for param in model.parameters())


def plain(loss: Callable[[nn.Module, torch.Tensor], torch.Tensor]) -> Body:
    def body(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
        optimizer.zero_grad()
        for (ids,) in step:
            loss(model, ids).backward()
        optimizer.step()

    return body


def linear() -> nn.Module:
    model = nn.Linear(4, CLASSES).double()
    model.weight.data, model.bias.data = X[0, :CLASSES].clone(), X[1, 0, :CLASSES].clone()
    return model


def train(
    job: Job | None,
    body: Body,
    *,
    make_model: Callable[[], nn.Module] = linear,
    dataset: Any = IDS,
    sizes: tuple[Any, ...] = (3, 2, 1),
    options: dict[str, Any] | None = None,
    keeps: Callable[[int], bool] = lambda index: True,
    **loading: Any,
) -> torch.Tensor:
    """Train as a worker, or without a job as one process with one forward pass on the samples that it ``keeps``."""
    model = make_model()
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    steps: Any = [[(torch.tensor([at for at in ids if keeps(at)]),)] for ids in torch.arange(len(X)).split(BATCH)]
    if job is not None:
        optimizer = ht.DistributedOptimizer(optimizer, model, job, **options or {})
        size = sizes[job.worker_index]
        steps = ht.DistributedLoader(dataset, BATCH, job, shuffle=False, micro_batch=size, **loading)
    for step in steps:
        body(model, optimizer, step, job)
    if job is not None:
        job.finish()
    return torch.cat([param.detach().flatten() for param in model.parameters()])


def assert_exact(body: Body, config: RunConfig = UNEVEN, *, num_workers: int = 3, **options: Any) -> None:
    results = run_ranks(lambda job: train(job, body, **options), num_workers=num_workers, config=config).results
    for each in results:
        torch.testing.assert_close(each, train(None, body, **options), rtol=0, atol=1e-10)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


LOSSES: dict[str, Callable[[nn.Module, torch.Tensor], torch.Tensor]] = {
    "mean": labels,
    "tokens": tokens,
    "selected values": lambda model, ids: model(X[ids])[Y[ids] >= 0].square().mean(),
    "sum and mean": lambda model, ids: tokens(model, ids, reduction="sum") + model(X[ids]).square().mean(),
    "sum": lambda model, ids: tokens(model, ids, reduction="sum"),
    "sum over samples": lambda model, ids: tokens(model, ids, reduction="sum") / len(ids),
    "tokens with a penalty": lambda model, ids: tokens(model, ids) + penalty(model),
    "sum with a penalty": lambda model, ids: tokens(model, ids, reduction="sum") + penalty(model),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("num_workers", [1, 3])
@pytest.mark.usefixtures("both_places")
def test_a_step_is_that_of_the_pooled_batch(name: str, num_workers: int, caplog: pytest.LogCaptureFixture) -> None:
    assert_exact(plain(LOSSES[name]), UNEVEN if num_workers > 1 else RunConfig(), num_workers=num_workers)
    assert warnings(caplog) == []


def test_a_mean_over_a_varying_number_of_values_is_refused() -> None:
    body = plain(lambda model, ids: model(X[ids][Y[ids] >= 0]).square().mean())
    with pytest.raises(DataError, match="a mean over a number of values that varies"):
        run_ranks(lambda job: train(job, body), num_workers=1)


def test_a_faster_worker_runs_more_micro_batches_and_only_its_last_reduces() -> None:
    def body(model: nn.Module, optimizer: Any, step: Any, job: Any) -> None:
        optimizer.zero_grad()
        own = []
        state = job.loop.stepper.gradients.state
        before = state.num_reduced
        for (ids,) in step:
            labels(model, ids).backward()
            own.append((len(ids), state.num_reduced > before))
        seen.setdefault(job.worker_index, (own, len(step), step.num_samples))
        optimizer.step()

    seen: dict[int, Any] = {}
    outcome = run_ranks(lambda job: train(job, body, sizes=(2, 2, 2)), num_workers=3, config=UNEVEN)
    counts = [len(seen[index][0]) for index in range(3)]
    assert counts[0] > counts[2] and sum(total for _, _, total in seen.values()) == BATCH
    for own, length, total in seen.values():
        assert [is_reduced for _, is_reduced in own] == [False] * (length - 1) + [True]
        assert max(size for size, _ in own) <= 2 and sum(size for size, _ in own) == total
    assert sum(job.num_samples for job in outcome.jobs) == len(X)


@pytest.mark.parametrize("change", [nn.Module.zero_grad, lambda model: nn.utils.clip_grad_norm_(model.parameters(), 1)])
def test_a_change_of_the_gradient_inside_the_loop_is_refused(change: Any) -> None:
    def body(model: nn.Module, optimizer: Any, step: Any, job: Job) -> None:
        optimizer.zero_grad()
        for (ids,) in step:
            labels(model, ids).backward()
            change(model)
        optimizer.step()

    with pytest.raises(DataError, match="changed p.grad inside the loop over micro-batches"):
        run_ranks(lambda job: train(job, body), num_workers=3, config=UNEVEN)


def by_token_weights(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    optimizer.zero_grad()
    for (ids,) in step:
        if job is not None:
            optimizer.set_batch_weight(int((Y[ids] >= 0).sum()))
        (model(X[ids]).square().sum(2)[Y[ids] >= 0]).mean().backward()
    optimizer.step()


def counts_tokens_first(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    count = sum(int((Y[ids] >= 0).sum()) for (ids,) in step) if job is None or step.num_samples else 0
    assert count > 0
    plain(tokens)(model, optimizer, step, job)


def clips(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    for (ids,) in step:
        tokens(model, ids).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    model.zero_grad(set_to_none=False)


def adds_a_penalty_afterwards(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    optimizer.zero_grad()
    for (ids,) in step:
        labels(model, ids).backward()
    penalty(model).backward()
    optimizer.step()


def adds_a_penalty_first(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    optimizer.zero_grad()
    with optimizer.no_sync() if job else torch.enable_grad():
        penalty(model).backward()
    for (ids,) in step:
        labels(model, ids).backward()
    optimizer.step()


def has_two_backward_passes(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    optimizer.zero_grad()
    for (ids,) in step:
        with optimizer.no_sync() if job else torch.enable_grad():
            labels(model, ids).backward()
        model(X[ids]).square().mean().backward()
    optimizer.step()


def loops_twice(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    optimizer.zero_grad()
    with optimizer.no_sync() if job else torch.enable_grad():
        for (ids,) in step:
            labels(model, ids).backward()
    for (ids,) in step:
        model(X[ids]).square().mean().backward()
    optimizer.step()


def scales_its_loss(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    optimizer.zero_grad()
    for (ids,) in step:
        scaler.scale(tokens(model, ids)).backward()
    scaler.step(optimizer)


HABITS = [
    by_token_weights,
    counts_tokens_first,
    clips,
    adds_a_penalty_afterwards,
    adds_a_penalty_first,
    has_two_backward_passes,
    loops_twice,
    scales_its_loss,
]


@pytest.mark.slow
@pytest.mark.parametrize("body", HABITS)
@pytest.mark.parametrize("num_workers", [1, 3])
@pytest.mark.usefixtures("both_places")
def test_a_script_pattern_is_exact(body: Body, num_workers: int) -> None:
    assert_exact(body, UNEVEN if num_workers > 1 else RunConfig(), num_workers=num_workers)


@pytest.mark.slow
@pytest.mark.parametrize("weighs", [False, True])
@pytest.mark.parametrize("skipped", [{0, 20}, {7, 11, 13}, {12, 27}])
@pytest.mark.usefixtures("both_places")
def test_a_skipped_micro_batch_is_left_out(skipped: set[int], weighs: bool) -> None:
    def body(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
        optimizer.zero_grad()
        for (ids,) in step:
            if int(ids[0]) not in skipped:
                if job and weighs:
                    optimizer.set_batch_weight(len(ids))
                labels(model, ids).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    assert_exact(body, sizes=(1, 1, 1), keeps=lambda index: int(index) not in skipped)


@pytest.mark.parametrize("fails_in", ["forward", "backward"])
@pytest.mark.usefixtures("both_places")
def test_a_worker_that_abandons_a_step_alone_is_refused(fails_in: str) -> None:
    lost: set[int] = set()

    def fail(*_: object) -> None:
        raise torch.OutOfMemoryError

    def body(model: nn.Module, optimizer: Any, step: Any, job: Job | None) -> None:
        optimizer.zero_grad()
        try:
            for (ids,) in step:
                loss = labels(model, ids)
                if job and int(ids[0]) == BATCH + 2:
                    model.weight.register_hook(lambda _: None if lost else fail()) if fails_in == "backward" else fail()
                loss.backward()
        except torch.OutOfMemoryError:
            lost.update(int(ids) for (ids,) in step)
            return
        optimizer.step()

    with pytest.raises(DataError, match=r"has no gradient for a batch .* job\.any"):
        assert_exact(body, sizes=(1, 1, 1))


class Numbers(IterableDataset):
    def __iter__(self) -> Iterator[tuple[int]]:
        return ((index,) for index in range(len(X)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"dataset": Numbers()},
        {"num_workers": 1},
        {"cost": (Y >= 0).sum(1).tolist()},
        {"options": {"gradients": "sharded"}},
        {"sizes": ("auto",) * 3},
    ],
    ids=lambda options: next(iter(options)),
)
def test_an_option_is_exact(options: dict[str, Any]) -> None:
    body = plain(tokens)
    (found, *_) = run_ranks(lambda job: train(job, body, **options), num_workers=3, config=UNEVEN).results
    torch.testing.assert_close(found, train(None, body), rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["hybrid", "async"])
def test_every_mode_applies_each_sample_once(mode: str) -> None:
    config = UNEVEN.replace(sync_mode=mode, sync_group_size=2 if mode == "hybrid" else 0)
    outcome = run_ranks(lambda job: train(job, plain(labels)), num_workers=3, config=config)
    assert outcome.applied_weight == len(X) * len(outcome.jobs[0].loop.client.route.shards)
    assert_exact(plain(tokens), RunConfig(sync_mode=mode, optimizer_on="servers"), num_workers=1)


@pytest.mark.parametrize("prefetches", [False, True])
def test_a_table_on_the_servers_gets_the_pooled_gradient(prefetches: bool) -> None:
    def run(job: Job | None) -> torch.Tensor:
        start, head = X[:5, 0].float(), linear().float()
        table = ht.ServerEmbedding.from_pretrained(start, freeze=False) if job else nn.Embedding(5, 4, _weight=start)
        model = nn.ModuleList([table, head])
        optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.5)
        steps: Any = [[(ids,)] for ids in torch.arange(len(X)).split(BATCH)]
        if job:
            optimizer = ht.DistributedOptimizer(optimizer, model, job)
            rows = (lambda batch: {table: batch[0] % 5}) if prefetches else None
            steps = ht.DistributedLoader(IDS, BATCH, job, shuffle=False, micro_batch=2, rows=rows)
        for step in steps:
            plain(lambda _, ids: cross_entropy(head(table(ids % 5)), Y[ids, 0]))(model, optimizer, step, job)
        if job:
            job.finish()
        return head(table(torch.arange(5))).detach()

    torch.testing.assert_close(run_ranks(run, num_workers=3, config=UNEVEN).results[0], run(None))


@pytest.mark.slow
@pytest.mark.usefixtures("both_places")
def test_a_job_resumes_between_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(job: Job, num_epochs: int, size: int) -> torch.Tensor:
        model = linear()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5), model, job)
        loader = ht.DistributedLoader(IDS, BATCH, job, micro_batch=size)
        resumed.append(job.checkpoint(str(folder), every=3, keep=10))
        for _ in job.epochs(num_epochs):
            for step in loader:
                plain(tokens)(model, optimizer, step, job)
        job.finish()
        return model.weight.detach()

    monkeypatch.setattr(os, "fsync", lambda file: None)
    folder, resumed = tmp_path / "first", []
    whole = run_ranks(lambda job: run(job, 2, 2), num_workers=3, config=UNEVEN).results[0]
    folder = tmp_path / "second"
    folder.mkdir()
    earliest = min((tmp_path / "first").glob("step-*"), key=lambda path: int(path.name[5:]))
    earliest.rename(folder / earliest.name)
    again = run_ranks(lambda job: run(job, 2, 3), num_workers=2).results[0]
    assert resumed == [False] * 3 + [True] * 2
    torch.testing.assert_close(again, whole, rtol=0, atol=1e-10)


def test_an_evaluation_sees_every_sample_once_and_each_part_is_collated_by_itself() -> None:
    def worker(job: Job) -> list[list[int]]:
        loader = ht.DistributedLoader(list(range(11)), 8, job, train=False, micro_batch=3, collate_fn=list)
        return [part for step in loader for part in step]

    parts = [part for each in run_ranks(worker, num_workers=2).results for part in each]
    assert sorted(index for part in parts for index in part) == list(range(11))
    assert max(map(len, parts)) == 3


def mistake(name: str) -> Body:
    def body(model: nn.Module, optimizer: Any, step: Any, job: Any) -> None:
        if name != "no zero_grad":
            optimizer.zero_grad()
        if name == "weight":
            optimizer.set_batch_weight(step.num_samples)
        for (ids,) in list(step) if name == "list" else step:
            if name == "zero_grad":
                optimizer.zero_grad()
            labels(model, ids).backward()
            if name == "break":
                break
            inside = {
                "step": optimizer.step,
                "clip": lambda: optimizer.clip_grad_norm_(1.0),
                "sum": lambda: job.sum(1),
                "second backward": lambda ids=ids: len(step) and labels(model, ids).backward(),
            }
            inside.get(name, lambda: None)()
        optimizer.step()

    return body


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("zero_grad", r"zero_grad\(\) before that loop"),
        ("no zero_grad", r"zero_grad\(\) before the loop"),
        ("step", r"step\(\) after that loop"),
        ("clip", r"step\(\) after that loop"),
        ("sum", "move the call after that loop"),
        ("break", "skip micro-batches with continue"),
        ("list", r"without list\(step\)"),
        ("weight", "call it inside the loop"),
        ("second backward", "no_sync"),
    ],
)
@pytest.mark.parametrize("num_workers", [1, 3])
def test_code_that_depends_on_the_number_of_micro_batches_is_refused(name: str, remedy: str, num_workers: int) -> None:
    with pytest.raises(DataError, match=remedy):
        run_ranks(lambda job: train(job, mistake(name), sizes=(2, 2, 2)), num_workers=num_workers)


def test_kept_steps_and_sync_batch_norm_are_refused() -> None:
    def keeps(job: Job) -> None:
        model = linear()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        for step in list(ht.DistributedLoader(IDS, BATCH, job, micro_batch=2)):
            plain(labels)(model, optimizer, step, job)

    def normalized() -> nn.Module:
        return nn.Sequential(linear(), nn.SyncBatchNorm(CLASSES).double())

    with pytest.raises(DataError, match="outside the loop over its micro-batches"):
        run_ranks(keeps, num_workers=2)
    with pytest.raises(DataError, match="use BatchNorm or GroupNorm"):
        run_ranks(lambda job: train(job, plain(labels), make_model=normalized), num_workers=2)


@pytest.mark.parametrize("size", [0, -1, 1.5, True, "2", "Auto"])
def test_a_bad_size_is_refused(size: Any) -> None:
    with pytest.raises(DataError, match="need a whole number of at least 1"):
        run_ranks(lambda job: ht.DistributedLoader(IDS, BATCH, job, micro_batch=size), num_workers=1)


@pytest.mark.parametrize("num_workers", [1, 3])
def test_a_micro_batch_with_a_clamped_count_has_no_weight(num_workers: int, caplog: pytest.LogCaptureFixture) -> None:
    def loss(model: nn.Module, ids: torch.Tensor) -> torch.Tensor:
        mask = ids % 5 == 0
        return (model(X[ids, 0]).square().sum(1) * mask).sum() / mask.sum().clamp(min=1)

    assert_exact(plain(loss), UNEVEN if num_workers > 1 else RunConfig(), num_workers=num_workers)
    assert warnings(caplog) == []
