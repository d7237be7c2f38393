"""A job starts from the checkpoint or export of another one."""

from __future__ import annotations

import pickle
import shutil
import weakref
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from daily_jobs import ALL_IDS, NUM_IDS, TABLES, Model, adagrad, assert_equal, ckpt, day_ids, train
from ranks import run_ranks
from safetensors.torch import load_file
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.core.settings import Layer, resolve
from hpcps.errors import ConfigError

FULL = partial(Model, list(TABLES))
Day = tuple[Path, dict[str, torch.Tensor]]


@pytest.fixture(scope="module")
def monday(tmp_path_factory: pytest.TempPathFactory) -> Day:
    folder = tmp_path_factory.mktemp("monday")
    _, trained = train(folder / "run", day_ids(0), FULL, ranks=(2, 1))
    for words in (["whole.safetensors"], ["whole.pt"], ["keyed.safetensors", "--trained-rows"]):
        assert ckpt("export", folder / "run", folder / words[0], *words[1:]) == 0
    return folder, trained


def adam(model: Model) -> list[torch.optim.Optimizer]:
    dense = torch.optim.Adam([param for param in model.parameters() if param.numel()], lr=0.01)
    return [dense, torch.optim.SparseAdam(model.tables.parameters(), lr=0.01)] if model.tables else [dense]


class Dense(Model):
    def __init__(self, seed: int = 0) -> None:
        super().__init__(["item"], seed)
        self.tables.clear()

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return (self.out(self.hidden((ids[:, None] * ALL_IDS[:3]).sin())) - 1).square().mean()


@pytest.mark.slow
@pytest.mark.parametrize(("make", "optimizers"), [(FULL, adagrad), (Model, adam), (Dense, adam)])
def test_two_days_equal_one_job_on_both(tmp_path: Path, make: Any, optimizers: Any) -> None:
    """This needs the optimizer state, the step counts, the seeds, and the counts and ages of ids."""
    run = partial(train, make_optimizers=optimizers)
    _, expected = run("", torch.cat([day_ids(0), day_ids(1)]), make)
    run(tmp_path / "0", day_ids(0), make, ranks=(2, 2))
    _, got = run(tmp_path / "1", day_ids(1), partial(make, seed=9), start_from=tmp_path / "0", ranks=(3, 2))
    torch.testing.assert_close(got, expected)
    shutil.rmtree(tmp_path / "0")
    assert_equal(run(tmp_path / "1", day_ids(1), make, start_from=tmp_path / "0")[0], got)


@pytest.mark.parametrize("source", ["run", "whole.safetensors", "whole.pt", "keyed.safetensors"])
def test_every_id_keeps_its_vector(monday: Day, source: str) -> None:
    config = RunConfig(checkpoint=CheckpointConfig(start_from=str(monday[0] / source)))
    assert_equal(train("", None, partial(FULL, seed=9), config=config, ranks=(2, 2)), (monday[1], monday[1]))


@pytest.mark.parametrize("source", ["run", "keyed.safetensors"])
def test_tables_are_matched_by_name(monday: Day, source: str, capsys: pytest.CaptureFixture[str]) -> None:
    changes = {"shop": {"embedding_dim": 4}, "item": {"num_embeddings": 100}}
    make = partial(Model, ["shop", "item", "user"], 9, **changes)
    got, _ = train("", None, make, start_from=monday[0] / source)
    for name in ("user", "item", "out.weight", "hidden.bias"):
        assert_equal(got[name], monday[1][name][: len(got[name])])
    assert_equal(got["hidden.weight"], make().hidden.weight)
    assert not got["shop"].any()
    said = capsys.readouterr().err
    assert "new: table 'tables.shop' of width 4, hidden.weight [5, 10]\n" in said
    assert "except ids from 100" in said
    assert f"loaded 3 dense tensors, {3 if source == 'run' else 0} with optimizer state" in said
    assert all(name in said.partition("left out:")[2] for name in ("tables.shop", "tables.page", "[5, 18]"))


def test_a_table_may_grow_or_become_dense(monday: Day) -> None:
    def worker(job: Any) -> None:
        model = Model(["item"])
        model.tables["item"] = ht.ServerEmbedding.from_pretrained(torch.ones(NUM_IDS + 1, 3))
        model.tables["page"] = nn.Embedding(NUM_IDS, 3)
        ht.DistributedOptimizer(torch.optim.SGD(model.out.parameters()), model, job)
        job.checkpoint(start_from=monday[0] / "run")
        ht.DistributedOptimizer(torch.optim.SGD(model.hidden.parameters()), model, job)  # resets the servers
        list(job.epochs(1))
        rows = model.tables["item"].rows(torch.arange(NUM_IDS + 1))
        assert_equal(rows, torch.cat([monday[1]["item"], torch.ones(1, 3)]))
        assert_equal(model.tables["page"].weight, monday[1]["page"])

    run_ranks(worker, num_workers=1)


def test_a_loaded_table_that_is_frozen_has_zeros_after_a_restart(monday: Day, tmp_path: Path) -> None:
    make = partial(Model, ["shop"], shop={"_freeze": True})
    for _ in range(2):
        assert_equal(train(tmp_path, day_ids(1), make, start_from=monday[0] / "run")[1]["shop"], monday[1]["shop"])
    assert ckpt("export", tmp_path, tmp_path / "a.safetensors") == 0
    assert "tables.shop.seed" not in load_file(tmp_path / "a.safetensors")


def test_another_optimizer_starts_with_new_state(monday: Day) -> None:
    run = partial(train, "", day_ids(1), partial(Model, ["item", "shop"]), make_optimizers=adam)
    assert_equal(run(start_from=monday[0] / "run"), run(start_from=monday[0] / "whole.pt"))


@pytest.mark.slow
@pytest.mark.parametrize("peeks", [True, False])
@pytest.mark.parametrize(
    "values", [{"sync_mode": "hybrid", "local_steps": 2}, {"sync_mode": "async", "local_steps": "off"}, {"overlap": 1}]
)
def test_every_mode_trains_from_the_loaded_values(monday: Day, values: dict[str, Any], peeks: bool) -> None:
    run = partial(train, make_optimizers=lambda model: [torch.optim.Adagrad(model.parameters(), lr=1e-5)], peeks=peeks)
    config = resolve([Layer(source="test", values=values)]).config
    _, got = run("", day_ids(1), partial(Model, seed=9), start_from=monday[0] / "run", config=config, ranks=(2, 4))
    for name in ("item", "out.weight", "hidden.bias"):
        assert 0 < (got[name] - monday[1][name]).abs().max() < 1e-3


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("missing", "no such file or directory"),
        (".", "it has none"),
        ("text.pt", "need a file of hpcps ckpt export"),
        ("cut.safetensors", "need a file of hpcps ckpt export"),
        ("other.pt", r"no name and shape matches: it has x \[2\], the model has table 'tables.user'"),
        ("increment.safetensors", "hpcps ckpt apply"),
        ("damaged", "server-1.h5"),
    ],
)
def test_a_wrong_source_is_refused(monday: Day, tmp_path: Path, name: str, said: str) -> None:
    base = monday[0] / "whole.safetensors"
    (tmp_path / "text.pt").write_text("text")
    (tmp_path / "cut.safetensors").write_bytes(base.read_bytes()[:-1])
    torch.save({"x": torch.ones(2)}, tmp_path / "other.pt")
    ckpt("export", monday[0] / "run", tmp_path / "increment.safetensors", "--since", base)
    next(shutil.copytree(monday[0] / "run", tmp_path / "damaged").glob("*/server-1.h5")).unlink()
    with pytest.raises(ConfigError, match=f"cannot start from .*{said}"):
        train("", None, start_from=tmp_path / name, ranks=(2, 2))


# --- load_state_dict -----------------------------------------------------------------------------------


def test_an_export_serves_without_a_job(monday: Day) -> None:
    exported = load_file(monday[0] / "keyed.safetensors")
    model = FULL(seed=9)
    model.load_state_dict(exported)
    assert_equal(dict(model.state_dict()), exported)
    assert_equal(pickle.loads(pickle.dumps(model)).evaluate(), monday[1])


@pytest.mark.parametrize("when", [0, 1, 2])
def test_ids_and_rows_replace_all_rows(monday: Day, when: int) -> None:
    """Before the first optimizer, before the second, or after steps on other ids."""

    def worker(job: Any) -> Any:
        model = FULL(seed=9)
        load = partial(model.load_state_dict, load_file(monday[0] / "keyed.safetensors"))
        optimizers = []
        for index, optimizer in enumerate(reversed(adam(model))):
            if index == when:
                load()
            optimizers.append(ht.DistributedOptimizer(optimizer, model, job))
        if when == 2:
            model(ALL_IDS).backward()
            optimizers[0].step()
            load()
        return model.evaluate()

    assert_equal(run_ranks(worker, num_workers=2, num_servers=2).results[1], monday[1])


def test_loaded_rows_are_admitted_keep_their_state_and_expire() -> None:
    def worker(job: Any) -> None:
        table = ht.ServerEmbedding(None, 1, padding_idx=0, admit_after=2, expire_after=5)
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(table.parameters(), lr=1.0), table, job)

        def step(ids: list[int], count: int) -> list[float]:
            for _ in range(count):
                optimizer.zero_grad()
                table.train()(torch.tensor(ids)).sum().backward()
                optimizer.step()
            with torch.no_grad():
                return table.eval()(ALL_IDS[:4]).flatten().tolist()

        step([1], 4)
        table.load_state_dict({"ids": ALL_IDS[1:4], "rows": torch.full((3, 1), 7.0)})
        assert step([0, 1, 2], 1) == [0, 6.5, 6, 7]
        assert step([9], 262) == [0, 0, 0, 0]
        assert table.train()(ALL_IDS[:1]).item() == 0, "the padding row never expires"

    run_ranks(worker, num_workers=1)


@pytest.mark.parametrize(
    ("ids", "shape", "said"),
    [([2, 1], (2, 3), "ascending"), ([1], (2, 3), "one int64 id"), ([1], (1, 2), "2 values"), ([9], (1, 3), "up to 9")],
)
def test_wrong_ids_and_rows_are_refused(ids: list[int], shape: tuple[int, int], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        ht.ServerEmbedding(9, 3).load_state_dict({"ids": torch.tensor(ids), "rows": torch.ones(shape)})


def test_workers_free_the_pretrained_matrix() -> None:
    def worker(job: Any) -> None:
        table = ht.ServerEmbedding.from_pretrained(torch.arange(200_000.0)[:, None], freeze=False)
        matrix = weakref.ref(table.first_values)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=1.0), table, job, loss="mean")
        assert (matrix() is not None) == job.is_first
        table(ALL_IDS[:1]).sum().backward()
        optimizer.step()
        assert matrix() is None
        assert table.rows(torch.tensor([0, 70_000, 199_999])).flatten().tolist() == [-1, 70_000, 199_999]

    run_ranks(worker, num_workers=2, num_servers=2)
