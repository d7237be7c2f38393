"""The state that a resume restores, and its warnings. ``prop/test_resume_props.py`` combines the habits."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from resume_loops import Case, assert_same, check_case
from torch import nn
from torch.utils import data

import hpcps.torch as ht
from hpcps.checkpoint import script_state
from hpcps.cli.main import main
from hpcps.core.config import RunConfig
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")

POINTS = data.TensorDataset(torch.randn(80, 4, generator=torch.Generator().manual_seed(0)))


@pytest.fixture(autouse=True)
def fast_disk_and_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda file: None)
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)


def sgd(model: nn.Module, **options: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, **options})


def train(
    job: Job,
    *,
    folder: Path,
    make_model: Callable[[], nn.Module] = lambda: nn.Linear(4, 1),
    make_optimizer: Callable[[nn.Module], torch.optim.Optimizer] = sgd,
    make_loader: Callable[[Job], Any] = lambda job: ht.DistributedLoader(POINTS, 8, job),
    make_kept: Callable[[Any], dict[str, Any]] = lambda optimizer: {},
    in_setup: Callable[[Any], object] = lambda optimizer: None,
    decay: float = 1.0,
    num_epochs: int = 2,
) -> dict[str, Any]:
    model = make_model()
    for param in model.parameters():
        nn.init.constant_(param, 0.1) if param.numel() else None
    optimizer = ht.DistributedOptimizer(make_optimizer(model), model, job)
    loader, batches = make_loader(job), []
    job.checkpoint(str(folder), every=14, keep=100, **make_kept(optimizer))
    in_setup(optimizer)
    for epoch in job.epochs(num_epochs):
        optimizer.param_groups[0]["lr"] *= decay
        for (x,) in loader:
            optimizer.zero_grad()
            (model(x) - 1).square().mean().backward()
            optimizer.step()
            batches.append((epoch, loader.batch_index))
    return {"model": model, "state": model.state_dict(), "optimizer": optimizer.state_dict(), "batches": batches}


def run(folder: Path, num_workers: int = 1, config: RunConfig | None = None, **options: Any) -> list[dict[str, Any]]:
    return run_ranks(partial(train, folder=folder, **options), num_workers=num_workers, config=config).results


def interrupt(folder: Path, num_workers: int = 1, config: RunConfig | None = None, **options: Any) -> dict[str, Any]:
    """Train to the end, and keep only the checkpoint before batch 4 of the second epoch."""
    whole = run(folder, num_workers, config, **options)[0]
    first, last = sorted(folder.glob("step-*"))
    shutil.rmtree(last)
    assert first.name == "step-00000014"
    return whole


# --- code that runs again ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_the_top_of_an_epoch_acts_once_and_batches_keep_their_numbers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: str
) -> None:
    config = RunConfig(sync_mode=mode)
    interrupt(tmp_path, 2, config, decay=0.5)
    assert "mid-epoch" not in caplog.text
    for got in run(tmp_path, 3, config, decay=0.5):
        assert got["optimizer"]["param_groups"][0]["lr"] == 0.025
        assert got["batches"] == [(1, index) for index in range(4, 10)]
    assert caplog.text.count("after 4 batches: enumerate(loader) counts from 0 again") == 1
    assert "other samples" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_weights_can_change_between_the_checkpoint_and_the_first_step(tmp_path: Path, num_workers: int) -> None:
    """The first attempt is saved between two epochs."""
    case = Case(habits=frozenset({"clamps weights", "shrinks weights"}), intervals=(6,))
    config = RunConfig(optimizer_on="servers")
    check_case(case, tmp_path, lambda worker: run_ranks(worker, num_workers=num_workers, config=config).results)


def test_a_script_that_numbers_its_epochs_resumes_in_mid_epoch(tmp_path: Path) -> None:
    def script(job: Job) -> torch.Tensor:
        model = nn.Linear(4, 1, bias=False)
        nn.init.constant_(model.weight, 0.1)
        optimizer, loader = ht.DistributedOptimizer(sgd(model), model, job), ht.DistributedLoader(POINTS, 8, job)
        job.checkpoint(str(tmp_path), every=14, keep=100)
        for epoch in range(job.num_steps // 10, 3):
            job.epoch = epoch
            for (x,) in loader:
                optimizer.zero_grad()
                (model(x) - 1).square().mean().backward()
                optimizer.step()
        job.finish()
        return model.weight.detach().clone()

    (whole,) = run_ranks(script, num_workers=1).results
    for later in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(later)
    assert torch.equal(run_ranks(script, num_workers=1).results[0], whole)


def test_a_long_history_is_saved_but_not_copied_in_every_epoch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    history, packed, pack = [float(number) for number in range(5000)], [], script_state.pack_tree
    monkeypatch.setattr(script_state, "pack_tree", lambda value: packed.append(value) or pack(value))
    interrupt(tmp_path, make_kept=lambda _: {"state": {"losses": history}})
    assert packed and not any(each is history for each in packed)
    state = {"losses": []}
    run(tmp_path, make_kept=lambda _: {"state": state})
    assert state == {"losses": history}


def test_data_may_differ_in_its_last_bits(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    interrupt(tmp_path)
    rounded = data.TensorDataset(torch.nextafter(POINTS.tensors[0], 2 * POINTS.tensors[0]))
    (got,) = run(tmp_path, make_loader=lambda job: ht.DistributedLoader(rounded, 8, job))
    assert got["batches"] == [(1, index) for index in range(4, 10)]
    assert "other samples" not in caplog.text


@pytest.mark.slow
def test_state_on_the_servers_is_restored_after_a_pass_without_steps(tmp_path: Path) -> None:
    case = Case(habits=frozenset({"resets the optimizer", "statistics first"}), intervals=(8,))
    config = RunConfig(optimizer_on="servers")
    check_case(case, tmp_path, lambda worker: run_ranks(worker, num_workers=1, config=config).results)


@pytest.mark.slow
def test_a_peek_before_a_skipped_pass_draws_the_order_of_that_pass(tmp_path: Path) -> None:
    case = Case(habits=frozenset({"peeks", "two passes"}), loader="kept generator", intervals=(9,))
    check_case(case, tmp_path, lambda worker: run_ranks(worker, num_workers=1).results)


def test_steps_before_the_position_of_the_checkpoint_are_refused(tmp_path: Path) -> None:
    def warm_up(optimizer: Any) -> None:
        sum(param.sum() for param in optimizer.param_groups[0]["params"]).backward()
        optimizer.step()

    interrupt(tmp_path, in_setup=warm_up)
    with pytest.raises(DataError, match="before it reaches the place of the checkpoint.* skip it if job.checkpoint"):
        run(tmp_path, in_setup=warm_up)
    assert run(tmp_path)[0]["batches"][-1] == (1, 9)


# --- hyperparameters and data --------------------------------------------------------------------------


def with_schedule(optimizer: Any, steps: int = 100) -> dict[str, Any]:
    return {"schedule": torch.optim.lr_scheduler.StepLR(optimizer, steps)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"make_optimizer": partial(sgd, lr=0.01)}, "the learning rate was 0.1, now 0.01; restore that"),
        ({"make_optimizer": partial(sgd, weight_decay=0.5)}, "weight_decay was 0, now 0.5; restore that"),
        ({"make_kept": partial(with_schedule, steps=7)}, "step_size of schedule was 100, now 7; restore that"),
        ({"make_loader": partial(ht.DistributedLoader, POINTS, 8, shuffle=False)}, "another order than when"),
    ],
)
def test_a_change_is_refused(tmp_path: Path, changes: Any, text: str) -> None:
    interrupt(tmp_path, make_kept=with_schedule)
    with pytest.raises((ConfigError, DataError), match=text):
        run(tmp_path, **{"make_kept": with_schedule, **changes})


def test_another_global_batch_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    interrupt(tmp_path, 2)
    run(tmp_path, 2, make_loader=partial(ht.DistributedLoader, POINTS, 16))
    assert caplog.text.count("a global batch of 16, had 8") == 1


def test_a_rate_that_is_set_after_the_checkpoint_call_holds(tmp_path: Path) -> None:
    interrupt(tmp_path)
    got = run(tmp_path, in_setup=lambda optimizer: optimizer.param_groups[0].update(lr=0.007))[0]
    assert got["optimizer"]["param_groups"][0]["lr"] == 0.007


def split_loader(kind: str, seed: int, job: Job) -> Any:
    both = data.ConcatDataset([POINTS, POINTS])
    part, _ = data.random_split(both, [80, 80], torch.Generator().manual_seed(seed))
    if kind == "sampler":
        return ht.DistributedLoader(both, 8, job, sampler=data.SubsetRandomSampler(part.indices))
    return ht.DistributedLoader(part if kind == "subset" else data.TensorDataset(POINTS.tensors[0] + seed), 8, job)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["subset", "sampler", "values"])
def test_other_samples_are_refused_in_mid_epoch_and_between_epochs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    interrupt(tmp_path, make_loader=partial(split_loader, kind, 0))
    with pytest.raises(
        DataError, match="middle of an epoch of loader 0: it has other samples .* seed its random split"
    ):
        run(tmp_path, make_loader=partial(split_loader, kind, 1))
    run(tmp_path, 2, make_loader=partial(split_loader, kind, 0))
    assert "other samples" not in caplog.text
    with pytest.raises(DataError, match="cannot resume with loader 0: it has other samples .* --start-from"):
        run(tmp_path, make_loader=partial(split_loader, kind, 1), num_epochs=3)


# --- what is saved -------------------------------------------------------------------------------------


class Counting(nn.Linear):
    """Its output depends on a count, which each subclass puts into the ``state_dict`` in its own way."""

    count = 0

    def __init__(self) -> None:
        super().__init__(4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.count = self.count + 1
        return super().forward(x) * self.count / 20


class ByExtraState(Counting):
    def get_extra_state(self) -> dict[str, int]:
        return {"count": self.count}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.count = state["count"]


class ByHooks(Counting):
    def __init__(self) -> None:
        super().__init__()
        self.register_state_dict_post_hook(lambda _, state, prefix, __: state.update({f"{prefix}n": self.count}))
        self.register_load_state_dict_pre_hook(lambda _, state, key, *__: setattr(self, "count", state.pop(f"{key}n")))


class ByOverride(Counting):
    def state_dict(self, **options: Any) -> dict[str, Any]:
        return super().state_dict(**options) | {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state.pop("count")
        super().load_state_dict(state)


class ByLateBuffer(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 1)
        self.register_buffer("count", None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.count = torch.ones(()) if self.count is None else self.count + 1
        return super().forward(x) * self.count / 20


def compiled(make_model: Callable[[], nn.Module]) -> nn.Module:
    """A model with the names that torch.compile gives, but which runs as it is."""
    model = torch.compile(make_model(), backend="eager")
    model.forward = model._orig_mod.forward
    return model


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ByExtraState, ByHooks, ByOverride, ByLateBuffer])
def test_all_of_a_state_dict_is_restored_and_exported(tmp_path: Path, kind: type[nn.Module]) -> None:
    whole = interrupt(tmp_path / "saved", make_model=kind)
    got = run(tmp_path / "saved", make_model=partial(compiled, kind))[0]
    assert_same(got["model"]._orig_mod.state_dict(), whole["state"], kind.__name__)
    for name in ("both.pt", "model.safetensors"):
        assert main(["ckpt", "export", str(tmp_path / "saved"), str(tmp_path / name)]) == 0
    assert_same(torch.load(tmp_path / "both.pt", weights_only=True)["model"], dict(whole["state"]), "the export")


@pytest.mark.slow
def test_a_table_resumes_beside_extra_state_and_without_its_compile_prefix(tmp_path: Path) -> None:
    class Net(ByExtraState):
        def __init__(self) -> None:
            super().__init__()
            self.table = ht.ServerEmbedding(10, 4, seed=1)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return super().forward(self.table((x[:, 0].abs() * 3).long() % 10))

    whole = interrupt(tmp_path, make_model=partial(compiled, Net))["state"]
    got = run(tmp_path, make_model=Net)[0]["state"]
    assert_same({f"_orig_mod.{name}": each for name, each in got.items()}, whole, "the model")


def test_extra_state_that_cannot_be_saved_is_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Opaque(Counting):
        def get_extra_state(self) -> object:
            return object()

    run(tmp_path, 2, make_model=Opaque)
    assert caplog.text.count("cannot save '_extra_state' of the model's state_dict: it is a object") == 1


class Averaging(torch.optim.Optimizer):
    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), {"lr": 0.1})

    @torch.no_grad()
    def step(self) -> None:
        for param in self.param_groups[0]["params"]:
            state = self.state[param]
            state["count"], state["decay"] = state.get("count", 0) + 1, state.get("decay", 1.0) * 0.97
            state["norms"] = [*state.get("norms", [])[-2:], float(param.grad.norm())]
            param -= state["decay"] / state["count"] / max(state["norms"]) * param.grad


@pytest.mark.slow
def test_plain_numbers_of_an_optimizer_are_restored(tmp_path: Path, both_places: str) -> None:
    if both_places == "servers":
        pytest.skip("servers cannot hold a list")
    whole = interrupt(tmp_path, 2, make_optimizer=Averaging)
    got = run(tmp_path, 2, make_optimizer=Averaging)[0]
    assert_same([got["optimizer"]["state"][0]["count"], got["optimizer"]["state"][1]["count"]], [20, 20], "the counts")
    assert_same(got["optimizer"], whole["optimizer"], "the optimizer")
    assert_same(got["state"], whole["state"], "the model")


def test_an_object_without_state_is_refused_with_the_remedy(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"cannot save best: it is a float, need .* state = \{'best': \.\.\.\}"):
        run(tmp_path, make_kept=lambda optimizer: {"best": 1e9})


# --- buffers -------------------------------------------------------------------------------------------


class Caching(nn.Linear):
    def __init__(self, size: int, *, persistent: bool = False) -> None:
        super().__init__(4, 1)
        self.register_buffer("cache", torch.full((size,), float(size)), persistent=persistent)
        self.register_buffer("last", torch.zeros(()), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.last = x.sum()
        return super().forward(x)


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True])
def test_buffers_of_other_shapes_and_non_persistent_ones_stay_local(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, persistent: bool
) -> None:
    def worker(job: Job) -> nn.Module:
        make_model = partial(Caching, 2 + job.worker_index, persistent=persistent)
        return train(job, folder=tmp_path, make_model=make_model)["model"]

    first, second = run_ranks(worker, num_workers=2).results
    assert (first.cache.tolist(), second.cache.tolist()) == ([2.0] * 2, [3.0] * 3)
    assert first.last != second.last
    assert caplog.text.count("each worker keeps its own buffer cache") == persistent


@pytest.mark.slow
@pytest.mark.parametrize("has_names", [True, False])
def test_a_non_persistent_buffer_is_neither_restored_nor_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_names: bool
) -> None:
    """A checkpoint of release 0.1 has all buffers, without names, and nothing about the loop."""

    def pack_as_released(state: Any) -> bytes:
        if isinstance(state, dict) and "buffers" in state:
            added = ("buffer_names", "initial_shapes", "extra", "trainable", "initial", "loop")
            state = {name: each for name, each in state.items() if name not in added}
            state["buffers"] = [torch.zeros(2), torch.zeros(())]
        return pack_tree(state)

    pack_tree = script_state.pack_tree
    with monkeypatch.context() as patch:
        patch.setattr(script_state, "pack_tree", pack_tree if has_names else pack_as_released)
        whole = interrupt(tmp_path, make_model=partial(Caching, 2), decay=0.5)
    got = run(tmp_path, make_model=partial(Caching, 5), decay=0.5)[0]
    assert got["model"].cache.tolist() == [5.0] * 5
    assert_same(got["state"], whole["state"], "the model")


def test_a_persistent_buffer_of_another_shape_is_refused(tmp_path: Path) -> None:
    run(tmp_path, make_model=partial(Caching, 2, persistent=True))
    with pytest.raises(ConfigError, match="its model has other buffers"):
        run(tmp_path, make_model=partial(Caching, 5, persistent=True))
