"""A ``state_dict``, a copy or an average of a model holds the rows of every kind of table, and loads back."""

from __future__ import annotations

import copy
import io
import pickle
import shlex
import shutil
from functools import partial

import pytest
import safetensors.torch
import torch
from ranks import run_ranks
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, RunConfig, TablesConfig
from hpcps.embedding import client
from hpcps.errors import ConfigError

DIM = 3
TABLES = {
    "small": partial(ht.ServerEmbedding, 60, DIM, padding_idx=2),
    "large": partial(ht.ServerEmbedding, 10**9, DIM, padding_idx=2),
    "hashed": partial(ht.ServerEmbedding, None, DIM),
    "expiring": partial(ht.ServerEmbedding, 60, DIM, expire_after=1000),
}
EARLY, LATE, ALL = torch.arange(0, 24), torch.arange(16, 48), torch.arange(60)


def build(kind, job=None, *, seed=1):
    model = nn.ModuleDict({"table": TABLES[kind](seed=seed)})
    return model, job and ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=2.0), model, job)


def step(model, optimizer, ids):
    optimizer.zero_grad()
    (model.table(ids) - 1).square().mean().backward()
    optimizer.step()


@torch.no_grad()
def outputs(model):
    """In both modes, because they differ for a hashed id without a row."""
    return [model.train(is_training).table(ALL) for is_training in (False, True)]


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def saved(value):
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


@pytest.mark.parametrize("kind", TABLES)
def test_one_worker_saves_a_state_that_another_job_loads(kind, monkeypatch):
    monkeypatch.setattr(client, "_LISTED_IDS", 10)
    monkeypatch.setattr("hpcps.checkpoint.keyed_rows.CHUNK_ROWS", 7)

    def save(job):
        model, optimizer = build(kind, job)
        step(model, optimizer, EARLY)
        return job.is_first and (saved(model.state_dict()), outputs(model))

    def load(job):
        model, _ = build(kind, job, seed=2)
        model.load_state_dict(torch.load(io.BytesIO(data)))
        return outputs(model)

    data, expected = run_ranks(save, num_workers=2, num_servers=3).results[0]
    assert_equal(run_ranks(load, num_workers=2, num_servers=2).results, [expected] * 2)
    assert_equal(load(None), expected)


@pytest.mark.parametrize("kind", TABLES)
def test_the_best_state_and_copies_keep_their_rows_and_replace_later_ones(kind):
    def worker(job):
        model, optimizer = build(kind, job)
        step(model, optimizer, EARLY)
        expected = outputs(model)
        state = copy.deepcopy(model.state_dict())
        copies = [copy.deepcopy(model), pickle.loads(pickle.dumps(model))]
        for best in (state, *(each.state_dict() for each in copies)):
            step(model, optimizer, LATE)
            assert_equal(best, state)
            model.load_state_dict(best)
            assert_equal(outputs(model), expected)
            assert_equal(model.state_dict(), state)
        step(model, optimizer, LATE)
        assert_equal([outputs(each) for each in copies], [expected] * 2)
        copies[0].load_state_dict(model.state_dict())
        assert_equal(outputs(copies[0]), outputs(model))

    run_ranks(worker, num_workers=2, num_servers=2)


@pytest.mark.parametrize("kind", TABLES)
def test_a_state_from_before_the_optimizer_restores_the_initial_rows(kind):
    with ht.init() as job:
        model, _ = build(kind)
        initial = model.state_dict()
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=2.0), model, job)
        expected = model.table.rows(ALL)
        step(model, optimizer, EARLY)
        model.load_state_dict(initial)
        assert_equal(model.table.rows(ALL), expected)


@pytest.mark.parametrize("kind", TABLES)
def test_a_model_keeps_its_rows_after_the_job(kind):
    def worker(job):
        model, optimizer = build(kind, job)
        step(model, optimizer, EARLY)
        return model, model.state_dict(), outputs(model)

    for model, state, expected in run_ranks(worker, num_workers=2, num_servers=2).results:
        assert_equal(model.state_dict(), state)
        assert_equal(outputs(model), expected)


def test_rows_that_were_too_large_to_keep_are_refused_after_the_job():
    def worker(job):
        model, optimizer = build("hashed", job)
        step(model, optimizer, EARLY)
        return model

    config = RunConfig(tables=TablesConfig(state_dict_bytes=4 * DIM * len(EARLY)))
    first, other, _ = run_ranks(worker, num_workers=3, config=config).results
    assert_equal(first.state_dict()["table.ids"], EARLY)
    for use in (nn.Module.state_dict, copy.deepcopy, pickle.dumps, outputs):
        with pytest.raises(ConfigError, match="the job is over"):
            use(other)
    with pytest.raises(ConfigError, match="were lost when the previous job ended"), ht.init() as job:
        ht.DistributedOptimizer(torch.optim.SGD(other.parameters()), other, job)


@pytest.mark.parametrize("has_directory", [False, True])
def test_rows_of_any_size_stay_with_the_first_worker_or_in_a_checkpoint(has_directory, tmp_path, monkeypatch):
    def worker(job):
        model, optimizer = build("hashed", job)
        job.checkpoint(tmp_path / "saved" if has_directory else "")
        step(model, optimizer, EARLY)
        return model, model.state_dict()

    config = RunConfig(tables=TablesConfig(state_dict_bytes=1))
    model, state = run_ranks(worker, num_workers=2, config=config).results[0]
    if not has_directory:
        assert_equal(model.state_dict(), state)
        return
    for use in (nn.Module.state_dict, outputs):
        with pytest.raises(ConfigError, match=f"the job is over.*hpcps ckpt export {tmp_path}/saved") as refusal:
            use(model)
    monkeypatch.chdir(tmp_path)
    assert main(shlex.split(str(refusal.value).partition(" hpcps ")[2])) == 0
    assert_equal(safetensors.torch.load_file(tmp_path / "model.safetensors")["table.rows"], state["table.rows"])


@pytest.mark.parametrize("state", [{}, {"table.weight": torch.empty(0, DIM)}, {"table.ids": EARLY}])
@pytest.mark.parametrize("has_job", [False, True])
def test_a_state_without_rows_lacks_the_weight(state, has_job):
    with ht.init() as job:
        model, _ = build("large", job if has_job else None)
        before = model.state_dict()
        with pytest.raises(RuntimeError, match='Missing key.*"table.weight"'):
            model.load_state_dict(state)
        assert model.load_state_dict(state, strict=False).missing_keys == ["table.weight"]
        assert_equal(model.state_dict(), before)


@pytest.mark.parametrize("options", [{}, {"multi_avg_fn": get_ema_multi_avg_fn(0.75), "use_buffers": True}])
@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("kind", TABLES)
def test_an_averaged_model_has_the_rows_of_plain_torch(kind, is_early, options):
    def script(model, job=None):
        model["dense"] = nn.Linear(1, 1)
        average = AveragedModel(model, **options)
        optimizer = torch.optim.SGD(model.parameters(), lr=2.0)
        optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
        average = average if is_early else AveragedModel(model, **options)
        first = outputs(model)[1]
        for ids in (EARLY, LATE, EARLY):
            step(model, optimizer, ids)
            average.update_parameters(model)
            average.load_state_dict(average.state_dict())
        return first, outputs(average.module)[1]

    first, found = ht.run(lambda job: script(build(kind)[0], job))
    plain = nn.Embedding.from_pretrained(first.clone(), freeze=False, padding_idx=TABLES[kind]().padding_idx)
    torch.testing.assert_close(found, script(nn.ModuleDict({"table": plain}))[1])


def test_an_average_of_a_small_table_can_be_updated_through_its_state():
    with ht.init() as job:
        model, optimizer = build("small", job)
        average, first = copy.deepcopy(model), model.table.rows(ALL)
        step(model, optimizer, EARLY)
        for own, new in zip(average.state_dict().values(), model.state_dict().values(), strict=True):
            own.lerp_(new, 0.5)
        torch.testing.assert_close(average.table.rows(ALL), (first + model.table.rows(ALL)) / 2)


@pytest.mark.parametrize(
    "update",
    [
        lambda own, new: own.data.mul_(0.9).add_(new.data, alpha=0.1),
        lambda own, new: own.copy_(0.9 * own + 0.1 * new),
        lambda own, new: setattr(own, "data", 0.9 * own.data + 0.1 * new.data),
        lambda own, new: torch._foreach_lerp_([own], [new], 0.1),
        lambda own, new: (shadow := new.detach().clone()).sub_(0.1 * (shadow - new)),
    ],
)
def test_an_average_by_hand_is_refused_at_its_first_update(update):
    with ht.init() as job, torch.no_grad():
        model, _ = build("large", job)
        for average in (copy.deepcopy(model), build("large")[0]):
            with pytest.raises(ConfigError, match="cannot use the weight of .*AveragedModel"):
                update(average.table.weight, model.table.weight)


def test_an_edit_of_the_weight_of_a_copy_is_refused():
    with ht.init() as job:
        twin = copy.deepcopy(build("small", job)[0])
    with pytest.raises(ConfigError, match="cannot use the weight of table 'table' in mul_"):
        twin.table.weight.data.mul_(0.5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["small", "hashed"])
def test_a_resume_restores_the_rows_of_an_average_and_of_the_best_state(kind, tmp_path):
    def worker(job):
        model, optimizer = build(kind, job)
        average, kept = AveragedModel(model), {"best": model.state_dict()}
        loader = ht.DistributedLoader(ALL[:48], 24, job)
        job.checkpoint(every=3, keep=100, average=average, kept=kept)
        for epoch in job.epochs(3):
            for ids in loader:
                step(model, optimizer, ids)
                average.update_parameters(model)
            if epoch == 0:
                kept["best"] = model.state_dict()
        return outputs(average.module), kept["best"]

    run = partial(run_ranks, worker, num_workers=2, config=RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path))))
    expected = run().results
    _, *later = sorted(tmp_path.glob("step-*"))
    assert later
    for each in later:
        shutil.rmtree(each)
    assert_equal(run().results, expected)
