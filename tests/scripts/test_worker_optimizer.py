"""With one group the script's own optimizer steps: whatever plain PyTorch can do with it, beside plain PyTorch."""

from __future__ import annotations

import copy
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks, seeded
from scripted_groups import cycle, follow
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.cli.ckpt import main as ckpt
from hpcps.core.config import CapacityConfig, CheckpointConfig, CommConfig, CompressionConfig, RunConfig
from hpcps.engine.update import replicas
from hpcps.engine.update import site as update_site
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job

_DRAW = torch.Generator().manual_seed(0)
DATA = TensorDataset(
    torch.randint(40, (60,), generator=_DRAW), torch.randn(60, 2, generator=_DRAW, dtype=torch.float64)
)
UNEVEN = {
    "heterogeneous": True,
    "capacity": CapacityConfig(prior=(3.0, 2.0, 1.0)),
    "comm": CommConfig(shard_bytes=1024),
}


class Lion(torch.optim.Optimizer):
    """With state of every kind: a tensor an element, a Python number, a list, and a count of its own."""

    def __init__(self, params: Any, lr: float = 0.01) -> None:
        super().__init__(params, {"lr": lr, "name": "lion"})
        self.num_steps = 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        self.num_steps += 1
        for group in self.param_groups:
            for param in (each for each in group["params"] if each.grad is not None):
                state = self.state[param] or {"mean": torch.zeros_like(param), "count": 0, "norms": []}
                assert type(state["count"]) is int
                state["norms"] = [*state["norms"][-1:], param.norm()]
                state["count"] += 1
                param.sub_(
                    (0.9 * state["mean"] + 0.1 * param.grad).sign() * state["norms"][0],
                    alpha=group["lr"] / state["count"],
                )
                state["mean"].lerp_(param.grad, 0.05)
                self.state[param] = state


class Lars(torch.optim.SGD):
    """Needs unsplit tensors in their shapes."""

    def step(self, closure: Any = None) -> Any:
        for param in (each for group in self.param_groups for each in group["params"] if each.ndim > 1):
            param.grad.mul_(param.detach().norm() / (param.grad.norm() + 1e-9))
        return super().step(closure)


OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "lion": Lion,
    "lars": lambda params: Lars(params, lr=0.02, momentum=0.9),
    "fused": lambda params: torch.optim.AdamW(params, lr=0.01, fused=True),
    "adafactor": lambda params: torch.optim.Adafactor(params, lr=0.01),
    "lbfgs": lambda params: torch.optim.LBFGS(params, max_iter=2, history_size=3, line_search_fn="strong_wolfe"),
}


def make_model(*, sparse: bool = False) -> nn.Sequential:
    with seeded(1):
        return nn.Sequential(
            nn.Embedding(40, 20, sparse=sparse), nn.Tanh(), nn.Linear(20, 20), nn.Linear(20, 2)
        ).double()


def train(
    job: Job | None, model: nn.Module, wrapped: Any, *, epochs: int = 3, each_epoch: Any = lambda *_: None
) -> list[torch.Tensor]:
    optimizer = ht.DistributedOptimizer(wrapped, model, job) if job else wrapped
    loader = ht.DistributedLoader(DATA, 12, job, shuffle=False) if job else DataLoader(DATA, 12)
    for epoch in job.epochs(epochs) if job else range(epochs):
        each_epoch(epoch, optimizer)
        for x, y in loader:

            def closure(x: torch.Tensor = x, y: torch.Tensor = y) -> torch.Tensor:
                optimizer.zero_grad()
                loss = (model(x) - y).square().mean()
                loss.backward()
                return loss

            optimizer.step(closure) if isinstance(wrapped, torch.optim.LBFGS) else (closure(), optimizer.step())
    return [param.detach().clone() for param in model.parameters()]


def check(script: Callable[..., list[torch.Tensor]], num_workers: int = 3, **settings: Any) -> None:
    config = RunConfig(**(UNEVEN if num_workers == 3 else {}), **settings)
    results = run_ranks(script, num_workers=num_workers, config=config).results if num_workers else [ht.run(script)]
    torch.testing.assert_close(results, [script(None)] * len(results), rtol=1e-7, atol=1e-9)
    assert all(all(map(torch.equal, each, results[0])) for each in results)


def with_optimizer(name: str) -> Callable[..., list[torch.Tensor]]:
    def script(job: Job | None, epochs: int = 3) -> list[torch.Tensor]:
        model = make_model()
        return train(job, model, OPTIMIZERS[name](model.parameters()), epochs=epochs)

    return script


def growing(job: Job | None, epochs: int = 4, *, again: bool = False) -> list[torch.Tensor]:
    """The middle layer is unfrozen in epoch 1, the embedding is added in epoch 2; `again`: also when resumed later."""
    model, added = make_model(), []
    model[:3].requires_grad_(False)

    def each_epoch(epoch: int, optimizer: Any) -> None:
        if epoch == 1:
            model[2].requires_grad_(True)
        if epoch == 2 or (again and epoch > 2 and not added):
            added.append(epoch)
            optimizer.add_param_group({"params": model[0].requires_grad_(True).parameters(), "lr": 0.05})

    return train(job, model, torch.optim.Adam(model[2:].parameters(), lr=0.01), epochs=epochs, each_epoch=each_epoch)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 3])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_any_optimizer(name: str, num_workers: int) -> None:
    check(with_optimizer(name), num_workers)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 3])
def test_parameters_are_unfrozen_and_added(num_workers: int) -> None:
    check(growing, num_workers)


@pytest.mark.parametrize("num_workers", [0, 3])
def test_sparse_gradients_stay_sparse_for_optimizers_that_need_it(num_workers: int) -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model(sparse=True)
        model[1:].requires_grad_(False)
        return train(job, model, torch.optim.SparseAdam(model[0].parameters(), lr=0.05))

    check(script, num_workers)


def test_parameters_keep_their_storage_tied_or_not_contiguous() -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = nn.Sequential(make_model()[:3], copy.deepcopy(make_model()[2]), make_model()[3])
        model[1].weight.data = model[0][2].weight.data.t()
        before = [(param.data_ptr(), param.stride()) for param in model.parameters()]
        found = train(job, model, torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9))
        assert [(param.data_ptr(), param.stride()) for param in model.parameters()] == before
        return found

    check(script)


def test_the_wrapper_has_what_the_optimizer_has_and_hooks_run_once() -> None:
    model, calls = make_model(), []
    with ht.init() as job:
        wrapped = Lion(model.parameters())
        optimizer = ht.DistributedOptimizer(wrapped, model, job)
        optimizer.register_step_post_hook(lambda *_: calls.append(1))
        model(DATA.tensors[0]).sum().backward()
        optimizer.step()
    assert (optimizer.num_steps, calls, optimizer.state is wrapped.state) == (1, [1], True)
    assert optimizer.state_dict()["state"][0]["count"] == 1


@pytest.mark.slow
def test_a_compiled_step() -> None:
    @torch.compile(backend="aot_eager")
    def step(model: nn.Module, optimizer: Any, x: torch.Tensor, y: torch.Tensor) -> None:
        optimizer.zero_grad()
        (model(x) - y).square().mean().backward()
        optimizer.step()

    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
        for x, y in DataLoader(DATA, 12):
            step(model, optimizer, x, y)
        return [param.detach() for param in model.parameters()]

    check(script, 0)


def test_a_lazy_module_is_refused_with_the_remedy() -> None:
    model = nn.LazyLinear(1)
    with (
        ht.init() as job,
        pytest.raises(DataError, match="'weight': it belongs to a lazy module .* call the model on one"),
    ):
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)


@pytest.mark.parametrize("settings", [{"sync_mode": "async"}, {"sync_mode": "hybrid"}, {"optimizer_on": "servers"}])
def test_features_that_servers_lack_are_refused_with_the_reason(settings: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"cannot run .*Lion on servers: .* this job needs the servers: \w+"):
        run_ranks(with_optimizer("lion"), num_workers=2, config=RunConfig(**settings))
    with pytest.raises(DataError, match=r"frozen when .* do not hold it \(.+\); freeze after"):
        run_ranks(growing, num_workers=2, config=RunConfig(**settings))


def test_workers_that_train_different_parameters_get_an_error() -> None:
    def worker(job: Job) -> None:
        model = make_model()
        model[0].requires_grad_(False)
        unfreeze = lambda epoch, _: model[0].requires_grad_(epoch == 1 and job.is_first)  # noqa: E731
        train(job, model, torch.optim.SGD(model.parameters(), lr=0.1), each_epoch=unfreeze)

    with pytest.raises(DataError, match="the workers train different parameters; unfreeze"):
        run_ranks(worker, num_workers=2, timeout_s=10)


# --- checkpoints ------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(3, 2), (1, 3)])
@pytest.mark.parametrize("name", [*OPTIMIZERS, "growing", "growing again"])
def test_any_job_resumes(tmp_path: Path, name: str, first: int, second: int) -> None:
    script = with_optimizer(name) if name in OPTIMIZERS else lambda job, n: growing(job, n, again="again" in name)
    saving = CheckpointConfig(dir=str(tmp_path))
    run_ranks(lambda job: script(job, 3), num_workers=first, num_servers=2, config=RunConfig(checkpoint=saving))
    check(lambda job: script(job, 4), second, checkpoint=saving)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [("workers", "servers"), ("servers", "workers")])
@pytest.mark.parametrize("name", ["fused", "adafactor"])
def test_a_job_resumes_with_the_optimizer_on_the_other_side(tmp_path: Path, name: str, before: str, after: str) -> None:
    script, saving = with_optimizer(name), CheckpointConfig(dir=str(tmp_path))
    run_ranks(lambda job: script(job, 2), num_workers=2, config=RunConfig(checkpoint=saving, optimizer_on=before))
    check(script, checkpoint=saving, optimizer_on=after)


@pytest.mark.slow
def test_residuals_of_added_parameters_resume_to_the_bit(tmp_path: Path) -> None:
    def run(folder: Path) -> list[torch.Tensor]:
        compression, saving = (
            CompressionConfig(rules=("*=fp32",)),
            CheckpointConfig(dir=str(folder), every="17", keep=9),
        )
        return run_ranks(growing, num_workers=2, config=RunConfig(compression=compression, checkpoint=saving)).results[
            0
        ]

    whole = run(tmp_path)
    shutil.rmtree(max(tmp_path.glob("step-*")))
    assert all(map(torch.equal, run(tmp_path), whole))


def test_the_export_has_all_of_any_optimizer(tmp_path: Path) -> None:
    run_ranks(with_optimizer("lion"), num_workers=2, config=RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path))))
    assert ckpt(["export", str(tmp_path), str(tmp_path / "all.pt")]) == 0
    model, found = make_model(), torch.load(tmp_path / "all.pt")
    train(None, model, optimizer := Lion(model.parameters()))
    torch.testing.assert_close(found["model"], model.state_dict())
    torch.testing.assert_close(found["optimizer"]["state"], optimizer.state_dict()["state"])


# --- between workers and servers --------------------------------------------------------------------------


def test_the_servers_take_a_state_that_does_not_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    script, optimizers = with_optimizer("fused"), []

    def worker(job: Job) -> list[torch.Tensor]:
        job.loop.client.free_memory = lambda: 10**9 * (2 - job.worker_index)
        found = script(job)
        optimizers.append(job.loop.stepper.models[0].optimizer)
        return found

    monkeypatch.setattr(
        update_site,
        "available_memory",
        lambda _, free, at_peak: 100 if free() < 2e9 else None,
    )
    outcome = run_ranks(worker, num_workers=2)
    assert [each["on"] for each in outcome.of_event("optimizer")] == ["servers"]
    assert "would not fit" in outcome.of_event("optimizer")[-1]["reason"]
    assert not any(optimizer.state for optimizer in optimizers)
    torch.testing.assert_close(outcome.results, [script(None)] * 2, rtol=1e-7, atol=1e-9)


@pytest.mark.slow
def test_the_state_stays_on_the_servers_when_groups_split_and_join(monkeypatch: pytest.MonkeyPatch) -> None:
    """Adam counts each batch once, in whatever groups."""

    def worker(job: Job) -> list[float]:
        """Adam's step counts per batch; trains until the groups have split and merged, however long warm-up takes."""
        model = make_model()
        optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
        loader = ht.DistributedLoader(DATA, 12, job, shuffle=False)
        for epoch in job.epochs(200):
            for x, y in loader:
                optimizer.zero_grad()
                (model(x) - y).square().mean().backward()
                optimizer.step()
            if job.any(epoch >= 7 and job.loop.client.grouping.generation >= 2):
                break
        job.finish()
        return [float(each["step"]) / (5 * (epoch + 1)) for each in optimizer.state_dict()["state"].values()]

    follow(monkeypatch, cycle(([[1], [2]], [[1, 2]])))
    outcome = run_ranks(worker, num_workers=2, config=RunConfig(sync_mode="hybrid", heterogeneous=True))
    assert [each["on"] for each in outcome.of_event("optimizer")] == ["servers"]
    assert outcome.results[0] == outcome.results[1] == pytest.approx([1] * 5, rel=0.25)


# --- replicas ---------------------------------------------------------------------------------------------


def drifting(by: float) -> Callable[[Job], list[tuple[torch.Tensor, torch.Tensor]]]:
    """The second worker's device steps a little differently. Gives weights and momentum before each step."""

    def worker(job: Job) -> list[tuple[torch.Tensor, torch.Tensor]]:
        model, seen = make_model(), []
        wrapped, weight = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9), model[2].weight

        def drift(*_: object) -> None:
            for tensor in (weight.data, wrapped.state[weight]["momentum_buffer"]):
                tensor.mul_(1 + by * job.worker_index)

        wrapped.register_step_post_hook(drift)
        wrapped.register_step_pre_hook(
            lambda *_: seen.append(
                copy.deepcopy((weight.data, wrapped.state[weight].get("momentum_buffer", weight.data)))
            )
        )
        final = train(job, model, wrapped, epochs=10)
        return [*seen, (final[1], final[1])]

    return worker


def equal_steps(by: float) -> list[int]:
    first, second = run_ranks(drifting(by), num_workers=2).results
    return [step for step, pair in enumerate(zip(first, second, strict=True), 1) if all(map(torch.equal, *pair))]


@pytest.mark.slow
def test_rounding_drift_is_repaired_periodically_and_at_the_end(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(replicas, "REPAIR_STEPS", 20)
    assert equal_steps(2e-16) == [1, 2, 32, 51]
    assert "more than rounding" not in caplog.text


@pytest.mark.slow
def test_any_other_difference_is_reported_and_repaired_in_every_step(caplog: pytest.LogCaptureFixture) -> None:
    assert equal_steps(0.01) == list(range(1, 52))
    assert caplog.text.count("parameters differ by more than rounding") == 1


def test_weights_that_only_the_first_worker_loads_count_at_once() -> None:
    def worker(job: Job) -> list[bool]:
        model, is_small = make_model(), []
        wrapped = torch.optim.SGD(model.parameters(), lr=1e-6)
        wrapped.register_step_post_hook(lambda *_: is_small.append(bool(model[2].weight.abs().max() < 1e-3)))
        train(
            job,
            model,
            wrapped,
            each_epoch=lambda epoch, _: epoch == 1 and job.is_first and nn.init.zeros_(model[2].weight),
        )
        return is_small

    assert run_ranks(worker, num_workers=2).results == [[False] * 5 + [True] * 10] * 2


# --- habits that the exchange must not notice -------------------------------------------------------------


class Optimistic(torch.optim.Optimizer):
    """Keeps the last gradient itself and a wider copy of the weights, and counts in a group and in an attribute."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": 0.05, "k": 0})
        self.num_steps = 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        self.num_steps += 1
        for group in self.param_groups:
            group["k"] += 1
            for param in group["params"]:
                state = self.state[param] or {"last": 0 * param.grad, "master": param.double(), "count": 0}
                state["master"] -= (2 * param.grad - state["last"]) * group["lr"] * group["k"] / self.num_steps
                self.state[param] = state | {"last": param.grad, "count": state["count"] + 1}
                param.copy_(state["master"])


def test_a_skipped_batch_is_refused_where_the_optimizer_calls_the_closure() -> None:
    def worker(job: Job) -> None:
        model = make_model()
        optimizer = ht.DistributedOptimizer(torch.optim.LBFGS(model.parameters()), model, job)
        for x, _ in ht.DistributedLoader(DATA, 12, job):
            if job.is_first:
                optimizer.step(lambda x=x: model(x).sum().backward())

    with pytest.raises(DataError, match=r"has no gradient for a batch .* job\.any"):
        run_ranks(worker, num_workers=2, timeout_s=10)


def test_a_backward_that_reaches_only_unfrozen_parameters_is_summed() -> None:
    def script(job: Job | None) -> list[torch.Tensor]:
        model = make_model()
        model[:3].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
        for index, (x, y) in enumerate(
            ht.DistributedLoader(DATA, 12, job, shuffle=False) if job else DataLoader(DATA, 12)
        ):
            model[2].requires_grad_(index >= 2)
            model[3].requires_grad_(index < 2)
            (model(x) - y).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)
            optimizer.step()
            optimizer.zero_grad()
        return [param.detach() for param in model.parameters()]

    check(script)


@pytest.mark.slow
def test_state_of_another_shape_is_saved_beside_the_shards(tmp_path: Path) -> None:
    def script(job: Job | None, epochs: int = 3) -> list[torch.Tensor]:
        model = make_model()
        return train(job, model, RowScaled(model.parameters(), lr=0.01), epochs=epochs)

    saving = CheckpointConfig(dir=str(tmp_path))
    run_ranks(lambda job: script(job, 2), num_workers=2, config=RunConfig(checkpoint=saving, comm=UNEVEN["comm"]))
    check(script, checkpoint=saving)


class RowScaled(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        for param in (each for each in self.param_groups[0]["params"] if each.ndim > 1):
            rows = self.state[param].setdefault("rows", torch.ones_like(param[:, :1]))
            param.grad /= rows.add_(param.grad.norm(dim=1, keepdim=True))
        return super().step(closure)


@pytest.mark.slow
def test_a_job_that_lacked_memory_resumes_on_the_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script, config = with_optimizer("fused"), RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path)))
    monkeypatch.setattr(update_site, "available_memory", lambda *_, at_peak: 100)
    run_ranks(lambda job: script(job, 2), num_workers=2, config=config)
    outcome = run_ranks(script, num_workers=2, config=config)
    assert (outcome.stepped_weight, outcome.of_event("optimizer")[-1]["on"]) == (0, "servers")
    torch.testing.assert_close(outcome.results, [script(None)] * 2, rtol=1e-7, atol=1e-9)
