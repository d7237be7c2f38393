"""Custom optimizers give the result of plain PyTorch on the servers, or a message with the remedy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from beside_pytorch import PLACES, Script, batches, check, make_model, run, train, weights, wrap
from scripted_groups import cycle, follow
from torch import nn
from torch.nn.utils import clip_grad_norm_

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.engine.model.optimizer_trial import try_on_servers
from hpcps.engine.update import site as update_site
from hpcps.errors import ConfigError
from hpcps.policy.optimizer_place import place_optimizer
from hpcps.runtime.job import Job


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


@pytest.mark.slow
@pytest.mark.parametrize("name", [*NAMES, "accumulating"])
def test_servers_run_optimizers_that_need_shapes_or_rows(name: str) -> None:
    check(with_optimizer(name), optimizer_on="servers")


@pytest.mark.parametrize("name", NAMES)
def test_a_single_process_runs_optimizers_that_need_shapes_or_rows(name: str) -> None:
    script = with_optimizer(name)
    torch.testing.assert_close(ht.run(script, optimizer_on="servers"), script(None))


@pytest.mark.slow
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
        (Counting, "its step changes 'count' in a parameter group"),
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
    monkeypatch.setattr("hpcps.engine.model.trained_model.num_moments", lambda _: 1)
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
        return place_optimizer(config.replace(optimizer_on="servers") if facts.num_optimizers > 1 else config, facts)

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


@pytest.mark.slow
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
