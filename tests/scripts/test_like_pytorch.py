"""Less common scripts give the result of plain PyTorch wherever the optimizer runs, or a message with the remedy."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from clocks import simulate_time
from ranks import run_ranks, seeded
from scripted_groups import cycle, follow
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, CheckpointConfig, CommConfig, RunConfig
from hpcps.errors import ConfigError, DataError
from hpcps.policy.optimizer_place import place_optimizer
from hpcps.runtime.job import Job
from hpcps.torch.model.optimizer_trial import try_on_servers
from hpcps.torch.update import site as update_site

_DRAW = torch.Generator().manual_seed(0)
DATA = TensorDataset(torch.randint(40, (60,), generator=_DRAW), torch.randn(60, 2, generator=_DRAW).double())
PLACES = ["workers", "servers"]
Script = Callable[[Job | None], Any]


def make_model(**options: Any) -> nn.Sequential:
    with seeded(1):
        return nn.Sequential(nn.Embedding(40, 20, **options), nn.Linear(20, 20), nn.Linear(20, 2)).double()


def wrap(optimizer: torch.optim.Optimizer, model: nn.Module, job: Job | None, **options: Any) -> Any:
    return ht.DistributedOptimizer(optimizer, model, job, **options) if job else optimizer


def loader_of(job: Job | None, batch: int = 12) -> Any:
    return ht.DistributedLoader(DATA, batch, job, shuffle=False) if job else DataLoader(DATA, batch)


def batches(job: Job | None, epochs: int = 2) -> Any:
    loader = loader_of(job)
    return (batch for _ in (job.epochs(epochs) if job else range(epochs)) for batch in loader)


def weights(model: nn.Module) -> list[torch.Tensor]:
    return [param.detach().clone() for param in model.parameters()]


def train(job: Job | None, model: nn.Module, optimizer: Any, epochs: int = 2) -> list[torch.Tensor]:
    for x, y in batches(job, epochs):
        optimizer.zero_grad()
        ((model(x) - y).square() * (y[:, :1] < 0.5)).mean().backward()  # some rows get a gradient of 0
        optimizer.step()
    return weights(model)


def run(script: Script, **settings: Any) -> list[Any]:
    """Run on three workers with unequal local batches, and two servers whose shards would split the tensors."""
    config = RunConfig(
        heterogeneous=True,
        capacity=CapacityConfig(prior=(3.0, 2.0, 1.0)),
        comm=CommConfig(shard_bytes=1024),
        **settings,
    )
    return run_ranks(script, num_workers=3, num_servers=2, config=config, timeout_s=20).results


def check(script: Script, **settings: Any) -> None:
    torch.testing.assert_close(run(script, **settings), [script(None)] * 3, rtol=1e-6, atol=1e-8)


# --- optimizers on the servers ----------------------------------------------------------------------------


class Centered(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        for param in (each for group in self.param_groups for each in group["params"] if each.ndim > 1):
            param.grad.sub_(param.grad.mean(1, keepdim=True))
        return super().step(closure)


class Factored(torch.optim.Optimizer):
    """Its state has a tensor per element, one per row, and Python numbers."""

    def __init__(self, params: Any, lr: float = 0.01) -> None:
        super().__init__(params, {"lr": lr, "betas": (0.9, 0.5)})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for param in group["params"]:
                rows = param.grad.square().mean(-1, keepdim=True)
                state = self.state[param] or {"mean": torch.zeros_like(param), "rows": rows, "count": 0}
                assert type(state["count"]) is int
                state["count"] += 1
                state["mean"].lerp_(param.grad, 1 - group["betas"][0])
                state["rows"].lerp_(rows, 1 - self.defaults["betas"][1])
                param.addcdiv_(state["mean"], state["rows"].sqrt() + 1e-3, value=-group["lr"] / state["count"])
                self.state[param] = state


class Accumulating(torch.optim.Adagrad):
    """Its constructor creates the state."""

    def step(self, closure: Any = None) -> Any:
        for param in self.param_groups[0]["params"]:
            self.state[param]["sum"].add_(0.1)
        return super().step(closure)


class Normalized(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        clip_grad_norm_([param for group in self.param_groups for param in group["params"]], 0.1)
        return super().step(closure)


class Counting(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        self.param_groups[0]["count"] = self.param_groups[0].get("count", 0) + 1
        return super().step(closure)


class OwnCounting(torch.optim.Optimizer):
    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, {"lr": lr})

    def step(self, closure: Any = None) -> Any:
        self.param_groups[0]["count"] = self.param_groups[0].get("count", 0) + 1


class Exempting(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        for param in (each for group in self.param_groups if group.get("exempt") for each in group["params"]):
            param.grad.zero_()
        return super().step(closure)


class Closing(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        return closure()


class Noisy(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        for param in self.param_groups[0]["params"]:
            param.grad.add_(torch.randn_like(param))
        return super().step(closure)


def with_optimizer(name: str, epochs: int = 2) -> Script:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model(sparse=name == "sparse_adam")
        model[1:].requires_grad_(name != "sparse_adam")
        kind = {"centered": Centered, "factored": Factored, "sparse_adam": torch.optim.SparseAdam}.get(name)
        kind = kind or (Accumulating if name == "accumulating" else Normalized)
        params = [param for param in model.parameters() if param.requires_grad]
        return train(job, model, wrap(kind(params, lr=0.02), model, job), epochs)

    return script


NAMES = ["centered", "factored", "sparse_adam"]


@pytest.mark.full(ci=1)
@pytest.mark.parametrize("name", [*NAMES, "accumulating"])
def test_servers_run_optimizers_that_need_shapes_or_rows(name: str) -> None:
    check(with_optimizer(name), optimizer_on="servers")


@pytest.mark.parametrize("name", NAMES)
def test_a_single_process_runs_optimizers_that_need_shapes_or_rows(name: str) -> None:
    script = with_optimizer(name)
    torch.testing.assert_close(ht.run(script, optimizer_on="servers"), script(None))


@pytest.mark.slow
@pytest.mark.full(ci=1)
@pytest.mark.parametrize("mode", ["hybrid", "async"])
@pytest.mark.parametrize("name", NAMES)
def test_optimizers_that_need_shapes_train_with_several_groups(
    monkeypatch: pytest.MonkeyPatch, name: str, mode: str
) -> None:
    if mode == "hybrid":
        follow(monkeypatch, cycle(([[1], [2, 3]], [[1, 2, 3]])))
    first, expected = (
        torch.cat([*map(torch.flatten, each)]) for each in (weights(make_model()), with_optimizer(name, 8)(None))
    )
    found = torch.cat([*map(torch.flatten, run(with_optimizer(name, 8), sync_mode=mode)[0])])
    assert torch.cosine_similarity(found - first, expected - first, dim=0) > 0.6


@pytest.mark.slow
@pytest.mark.full(ci=1)
@pytest.mark.parametrize(("before", "after"), [("servers", "servers"), ("workers", "servers"), ("servers", "workers")])
@pytest.mark.parametrize("name", ["factored", "sparse_adam"])
def test_optimizers_that_need_shapes_resume(tmp_path: Path, name: str, before: str, after: str) -> None:
    saving = CheckpointConfig(dir=str(tmp_path))
    run(with_optimizer(name, 1), checkpoint=saving, optimizer_on=before)
    check(with_optimizer(name), checkpoint=saving, optimizer_on=after)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (Normalized, "no norm or sum over several parameters"),
        (Exempting, "put all settings there"),
        (OwnCounting, "its step changes 'count' in a parameter group"),
        (Closing, "without a closure .* raised TypeError"),
    ],
)
def test_the_trial_names_what_servers_would_get_wrong(kind: type, message: str) -> None:
    model = make_model()
    optimizer = kind([{"params": model[0].parameters(), "exempt": True}, {"params": model[1:].parameters()}], lr=0.1)
    with pytest.raises(ConfigError, match=message):
        try_on_servers(optimizer)
    torch.testing.assert_close(weights(model), weights(make_model()), rtol=0, atol=0)
    assert not optimizer.state and "count" not in optimizer.param_groups[0]


def test_a_subclass_may_count_in_its_group_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)
    assert try_on_servers(Counting(make_model().parameters(), lr=0.1)).kind.endswith(":Counting")
    assert "checkpoints do not save it" in caplog.text


def test_the_trial_is_not_fooled_by_a_warm_up_from_zero() -> None:
    normalized, adaptive = (kind(make_model().parameters(), lr=0.1) for kind in (Normalized, Factored))
    for optimizer in (normalized, adaptive):
        torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)
    with pytest.raises(ConfigError, match="no norm or sum over several parameters"):
        try_on_servers(normalized)
    assert try_on_servers(adaptive).is_adaptive
    assert adaptive.param_groups[0]["lr"] == 0


def test_the_trial_finds_adaptive_optimizers_and_accepts_noise() -> None:
    found = [try_on_servers(kind(make_model().parameters(), lr=0.1)) for kind in (Centered, Factored, Noisy)]
    assert [(each.is_adaptive, each.numbers) for each in found[:2]] == [(False, ()), (True, (("count", "int"),))]
    assert found[2].kind.endswith(":Noisy")


def test_an_optimizer_that_fails_the_trial_stays_on_the_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(update_site, "available_memory", lambda *_, **__: 100)
    monkeypatch.setattr("hpcps.torch.model.trained_model.num_moments", lambda _: 1)
    check(with_optimizer("normalized"))
    with pytest.raises(ConfigError, match="cannot run Normalized on servers"):
        run(with_optimizer("normalized"), sync_mode="async")


def test_a_custom_optimizer_may_precede_one_that_needs_the_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        model[0] = (ht.ServerEmbedding if job else nn.Embedding).from_pretrained(
            model[0].weight.detach().float(), freeze=False
        )
        model.float()
        dense = wrap(Factored(model[1:].parameters()), model[1:], job)
        rows = wrap(torch.optim.SGD(model[0].parameters(), lr=0.1), model[0], job)
        assert job is None or job.loop.stepper.site.on_servers
        for x, y in batches(job):
            (model(x) - y.float()).square().mean().backward()
            for optimizer in (dense, rows):
                optimizer.step()
                optimizer.zero_grad()
        return list(model.state_dict().values())

    def place(config: RunConfig, facts: Any) -> Any:
        return place_optimizer(replace(config, optimizer_on="servers") if facts.num_optimizers > 1 else config, facts)

    monkeypatch.setattr("hpcps.runtime.models.place_optimizer", place)
    monkeypatch.setattr(update_site, "place_optimizer", place)
    torch.testing.assert_close(run(script), [script(None)] * 3)


def test_the_advice_for_a_later_parameter_group_gives_the_same_result() -> None:
    def script(job: Job | None, *, follows_advice: bool = True) -> list[torch.Tensor]:
        model, is_early = make_model(), job is not None and follows_advice
        late = {"params": list(model[0].parameters()), "lr": 0.05}
        optimizer = wrap(torch.optim.AdamW([{"params": model[1:].parameters()}, *[late] * is_early]), model, job)
        model[0].requires_grad_(False)
        for step, (x, y) in enumerate(batches(job)):
            if step == 4:
                model[0].requires_grad_(True)
                is_early or optimizer.add_param_group(late)
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
        return weights(model)

    with pytest.raises(ConfigError, match=r"call requires_grad_\(False\) on the later ones"):
        run(lambda job: script(job, follows_advice=False), optimizer_on="servers")
    check(script, optimizer_on="servers")


@pytest.mark.full(ci=1)
@pytest.mark.parametrize("place", PLACES)
def test_state_dict_hooks_see_and_change_the_state(place: str) -> None:
    def pack(_: object, saved: dict[str, Any]) -> dict[str, Any]:
        return {**saved, "total": sum(each["exp_avg"].sum() for each in saved["state"].values())}

    def halve(_: object, saved: dict[str, Any]) -> dict[str, Any]:
        state = {number: each | {"exp_avg": each["exp_avg"] / 2} for number, each in saved["state"].items()}
        return {**saved, "state": state}

    def script(job: Job | None) -> list[torch.Tensor]:
        model, totals = make_model(), []
        optimizer = wrap(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
        optimizer.register_state_dict_post_hook(pack)
        optimizer.register_load_state_dict_pre_hook(halve)
        optimizer.register_load_state_dict_post_hook(lambda own: own.param_groups[0].update(lr=0.03))
        for step, (x, y) in enumerate(batches(job)):
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
            if step == 4:
                totals.append((saved := optimizer.state_dict())["total"])
                optimizer.load_state_dict(saved)
        return weights(model) + totals

    check(script, optimizer_on=place)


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
        return train(job, model, optimizer)

    return script


@pytest.mark.full(ci=4)
@pytest.mark.parametrize("settings", [{"optimizer_on": "servers"}, {"sync_mode": "hybrid"}, {"sync_mode": "async"}])
@pytest.mark.parametrize("way", ["data", "transposed", "buffer"])
def test_servers_refuse_weights_that_share_memory(way: str, settings: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"'1.weight' shares its memory .* = model\[1\].weight"):
        run(tied(way), **settings)


def test_servers_refuse_weights_that_are_tied_later() -> None:
    with pytest.raises(DataError, match=r"as in model\[2\].weight = model\[1\].weight"):
        run(tied("late"), optimizer_on="servers")


@pytest.mark.full(ci=1)
@pytest.mark.parametrize(("way", "place"), [("parameter", "servers"), ("columns", "servers"), ("late", "workers")])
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


@pytest.mark.full(ci=1)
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


@pytest.mark.full(ci=2)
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
            (model(x) - y).square().mean().backward()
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


@pytest.mark.full(ci=1)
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
                CLIPS[clip](optimizer, own)
                if way != "before_both_steps":
                    optimizer.step()
            for optimizer in optimizers if way == "before_both_steps" else ():
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.full(ci=2)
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

UNTRAINED, KEPT = "Each worker saw only its part of the data", "no longer weighted by their samples"


@pytest.mark.full(ci=2)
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
    assert (caplog.text.count(UNTRAINED), caplog.text.count(KEPT)) == (when not in ("peek", "never"), 0)


@pytest.mark.parametrize("follows_advice", [False, True])
def test_kept_batches_need_a_weight(caplog: pytest.LogCaptureFixture, follows_advice: bool) -> None:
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

    (check if follows_advice else run)(script)
    assert caplog.text.count(KEPT) == (not follows_advice)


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
