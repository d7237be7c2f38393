"""Less common scripts give the result of plain PyTorch wherever the optimizer runs, or a message with the remedy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from beside_pytorch import DATA, PLACES, Script, batches, check, loader_of, make_model, run, train, weights, wrap
from clocks import simulate_time
from ranks import run_ranks
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job

# --- tied and self-modifying weights ----------------------------------------------------------------------


def tied(way: str) -> Script:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        model.insert(1, make_model()[1])
        if way == "parameter":
            model[2].weight = model[1].weight
        elif way == "columns":
            model[1].weight.data, model[2].weight.data = torch.cat([model[1].weight.data] * 2, 1).chunk(2, 1)
        elif way == "buffer":
            model.register_buffer("rows", model[1].weight.data[3:])
        elif way != "late":
            model[2].weight.data = model[1].weight.data.t() if way == "transposed" else model[1].weight.data
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
        if way == "late":
            model[2].weight.data = model[1].weight.data
        return [*train(job, model, optimizer), *model.buffers()]

    return script


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"optimizer_on": "servers"}, {"sync_mode": "hybrid"}, {"sync_mode": "async"}])
@pytest.mark.parametrize("way", ["data", "transposed"])
def test_servers_refuse_weights_that_share_memory(way: str, settings: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"'1.weight' shares its memory .* = model\[1\].weight"):
        run(tied(way), **settings)


def test_servers_refuse_weights_that_are_tied_later() -> None:
    with pytest.raises(ConfigError, match=r"as in model\[2\].weight = model\[1\].weight"):
        run(tied("late"), optimizer_on="servers")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "place"), [("parameter", "servers"), ("columns", "servers"), ("buffer", "servers"), ("late", "workers")]
)
def test_other_ties_train_as_in_one_process(way: str, place: str) -> None:
    check(tied(way), optimizer_on=place)


def test_max_norm_is_refused_only_where_workers_would_differ() -> None:
    def script(job: Job | None, *, trains: bool = True) -> list[torch.Tensor]:
        model = make_model(max_norm=1.0)
        model[0].requires_grad_(trains)
        return train(job, model, wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job))[1 - trains :]

    with pytest.raises(ConfigError, match="embedding '0' with max_norm=1.0 on several workers.*remove max_norm"):
        run(script)
    check(lambda job: script(job, trains=False))
    for place in PLACES:
        torch.testing.assert_close(
            run_ranks(script, num_workers=1, config=RunConfig(optimizer_on=place)).results, [script(None)]
        )


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("by_own_batch", [False, True])
@pytest.mark.parametrize("steps", [range(1), range(3, 10)])
def test_weights_that_follow_the_local_batch_are_warned_of(
    caplog: pytest.LogCaptureFixture, place: str, by_own_batch: bool, steps: range
) -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        for step, (x, y) in enumerate(batches(job)):
            if step in steps:
                model[2].bias.data.lerp_(y.mean(0) if by_own_batch else DATA.tensors[1][step], 0.5)
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
        return weights(model)

    (run if by_own_batch else check)(script, optimizer_on=place)
    assert caplog.text.count("differently on each") == by_own_batch


@pytest.mark.slow
@pytest.mark.parametrize("has_loader", [True, False])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"optimizer_on": "servers"},
        {"overlap": 1},
        {"sync_mode": "async"},
        {"sync_mode": "hybrid", "sync_group_size": 1},
    ],
)
def test_weights_may_be_initialized_after_the_optimizer(settings: dict[str, Any], has_loader: bool) -> None:
    def worker(job: Job) -> list[torch.Tensor]:
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=1e-9), model, job)
        nn.init.constant_(model[1].weight, 0.25)
        model[2].bias.data.fill_(0.5)
        for x, y in batches(job) if has_loader else loader_of(None):
            optimizer.zero_grad()
            own = slice(None) if has_loader else slice(job.worker_index, job.worker_index + 1)
            (model(x[own]) - y[own]).square().mean().backward()
            optimizer.step()
        job.finish()
        return weights(model)

    expected = weights(make_model())
    expected[1].fill_(0.25), expected[4].fill_(0.5)
    torch.testing.assert_close(run(worker, **settings), [expected] * 3, rtol=0, atol=1e-6)


# --- assigned gradients -----------------------------------------------------------------------------------


def assign(loss: torch.Tensor, params: list[nn.Parameter]) -> None:
    for param, gradient in zip(params, torch.autograd.grad(loss, params, retain_graph=True), strict=True):
        param.grad = gradient


CLIPS: dict[str, Callable[[Any, list[nn.Parameter]], object]] = {
    "norm": lambda _, params: clip_grad_norm_(params, 0.3),
    "value": lambda _, params: clip_grad_value_(params, 0.02),
    "method": lambda own, params: own.clip_grad_norm_(0.3) if hasattr(own, "no_sync") else clip_grad_norm_(params, 0.3),
    "none": lambda *_: None,
}


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("clip", CLIPS)
@pytest.mark.parametrize("way", ["all", "after_backward", "in_turn", "before_both_steps"])
def test_assigned_gradients_are_pooled_before_they_are_used(way: str, clip: str, place: str) -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        params = list(model.parameters())
        parts = [params] if way in ("all", "after_backward") else [params[:2], params[2:]]
        optimizers = [wrap(torch.optim.SGD(each, lr=0.1, momentum=0.5), model, job, loss="mean") for each in parts]
        for x, y in batches(job):
            if way == "after_backward":
                model.zero_grad()
                (model(x) - y).abs().mean().backward(inputs=params[2:])
            for optimizer, own in zip(optimizers, parts, strict=True):
                assign((model(x) - y).square().mean(), own[:2] if way == "after_backward" else own)
                if job:
                    optimizer.average_gradients()
                CLIPS[clip](optimizer, own)
                if way != "before_both_steps":
                    optimizer.step()
            for optimizer in optimizers if way == "before_both_steps" else ():
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"loss": "sum"}, {"loss": "mean"}, {"gradients": "sharded"}], ids=str)
def test_missing_gradients_may_be_filled_with_zeros(options: dict[str, str]) -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.01), model, job, **options)
        for x, y in batches(job):
            optimizer.zero_grad()
            errors = (model(x) - y).square()
            (errors.sum() if options.get("loss") == "sum" else errors.mean()).backward(inputs=params[2:])
            for param in params:
                if param.grad is None:
                    param.grad = torch.zeros_like(param)
                elif "loss" in options:
                    param.grad = param.grad * 0.5
            optimizer.step()
        return weights(model)

    check(script)


def test_assigned_gradients_cannot_be_sharded() -> None:
    def worker(job: Job) -> None:
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job, gradients="sharded")
        assign(model(DATA.tensors[0]).mean(), list(model.parameters()))
        optimizer.step()

    with pytest.raises(DataError, match="pass gradients='replicated'"):
        run(worker)


# --- the loader -------------------------------------------------------------------------------------------


UNTRAINED = "Each worker saw only its part of the data"


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before_the_optimizer", "before_training", "after_training", "peek", "never"])
def test_a_pass_without_backward_is_warned_of(caplog: pytest.LogCaptureFixture, when: str) -> None:
    def worker(job: Job) -> None:
        model, loader = make_model(), loader_of(job, 60 if when == "after_training" else 12)
        when == "before_the_optimizer" and list(loader)
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        when == "before_training" and list(loader)
        when == "peek" and next(iter(loader))
        train(job, model, optimizer)
        when == "after_training" and list(loader)
        list(ht.DistributedLoader(DATA, 12, job, train=False))

    run(worker)
    assert caplog.text.count(UNTRAINED) == (when not in ("peek", "never"))


@pytest.mark.parametrize("follows_advice", [False, True])
def test_kept_batches_need_a_weight(follows_advice: bool) -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        for x, y in list(loader_of(job)) * 2:
            optimizer.zero_grad()
            if job and follows_advice:
                optimizer.set_batch_weight(len(x))
            (model(x) - y).square().mean().backward()
            optimizer.step()
        return weights(model)

    if follows_advice:
        check(script)
    else:
        with pytest.raises(DataError, match="set_batch_weight"):
            run(script)


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("num_batches", [1, 4])
def test_time_between_backward_and_step_counts(monkeypatch: pytest.MonkeyPatch, num_batches: int, place: str) -> None:
    """It follows the local batch size at once, or the coordinator would take it for a fixed cost."""
    clock, sample_s = simulate_time(monkeypatch), 1000.0

    def worker(job: Job) -> None:
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        sizes = [1] * 6 * num_batches + [3] * 2 * num_batches
        loader = ht.DistributedLoader(DATA, job=job, batch_sampler=[list(range(size)) for size in sizes])
        for index, (x, y) in enumerate(loader, 1):
            (model(x) - y).square().mean().backward()
            if index % num_batches == 0:
                clock.sleep(sample_s * len(x))
                optimizer.step()
                optimizer.zero_grad()

    steps = run_ranks(worker, num_workers=1, config=RunConfig(optimizer_on=place)).of_event("step")
    assert [round(step["compute_s"] / sample_s) for step in steps[-3:]] == [1, 3, 3]
