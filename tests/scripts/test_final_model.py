"""A job that ends without an error leaves its model in a checkpoint, and stays finished."""

from __future__ import annotations

import copy
import os
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.nn.utils import prune
from torch.optim import lr_scheduler
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, TensorDataset

import hpcps.torch as ht
from hpcps.checkpoint import feature
from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, CommConfig, RunConfig
from hpcps.errors import ConfigError, DataError, StorageError
from hpcps.runtime.job import Job

IDS = TensorDataset(torch.arange(48))
GROUPS = {"sync_mode": "hybrid", "sync_group_size": 1}
MODES = {
    "workers": {},
    "servers": {"optimizer_on": "servers"},
    "overlap": {"overlap": 1},
    "async": {"sync_mode": "async"},
    "pushing groups": {**GROUPS, "local_steps": "off"},
    "local steps": {**GROUPS, "local_steps": "4"},
}


@pytest.fixture(autouse=True)
def fast_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda file: None)


class Script:
    """The parts of a training script. An epoch has six batches."""

    def __init__(self, job: Job, *, has_table: bool = False) -> None:
        with seeded(0):
            first = ht.ServerEmbedding(48, 16, seed=1) if has_table else nn.Embedding(48, 16)
            self.model = nn.Sequential(first, nn.BatchNorm1d(16), nn.Linear(16, 1))
        self.job = job
        self.optimizer = ht.DistributedOptimizer(torch.optim.SGD(self.model.parameters(), lr=0.05), self.model, job)
        self.loader = ht.DistributedLoader(IDS, 8, job)
        self.num_steps = 0

    def epoch(self, after_step: Callable[[], object] = lambda: None) -> None:
        for (ids,) in self.loader:
            self.optimizer.zero_grad()
            (self.model(ids) - ids[:, None] / 48).square().mean().backward()
            self.optimizer.step()
            self.num_steps += 1
            after_step()

    def state(self) -> dict[str, torch.Tensor]:
        return {name: each.clone() for name, each in self.model.state_dict().items()}


def run(
    folder: Path,
    body: Callable[[Script], Any],
    *,
    num_workers: int = 1,
    has_table: bool = False,
    every: str = "1h",
    keep: int = 1,
    **settings: Any,
) -> Any:
    """Return what the first worker's ``body`` returns."""
    checkpoint = CheckpointConfig(dir=str(folder / "saved"), every=every, keep=keep)
    config = RunConfig(checkpoint=checkpoint, comm=CommConfig(shard_bytes=1024), **settings)
    worker = lambda job: body(Script(job, has_table=has_table))  # noqa: E731
    return run_ranks(worker, num_workers=num_workers, config=config).results[0]


def exported(folder: Path, name: str = "") -> dict[str, torch.Tensor]:
    assert main(["ckpt", "export", str(folder / "saved" / name), str(folder / "model.pt"), "--force"]) == 0
    return torch.load(folder / "model.pt", weights_only=True)["model"]


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in (folder / "saved").glob("step-*"))


def assert_equal(got: Any, want: Any) -> None:
    torch.testing.assert_close(got, want, rtol=0, atol=0)


def plain(script: Script, count: int = 2) -> dict[str, torch.Tensor]:
    for _ in script.job.epochs(count):
        script.epoch()
    return script.state()


# --- the model as the script has left it ---------------------------------------------------------------


@pytest.mark.parametrize(
    "mode", [each if each == "workers" else pytest.param(each, marks=pytest.mark.slow) for each in MODES]
)
@pytest.mark.parametrize(
    "ending", ["breaks", "breaks and loads", "loads", "first loads", "loads and finishes", "edits"]
)
def test_the_checkpoint_has_the_model_as_the_script_left_it(tmp_path: Path, mode: str, ending: str) -> None:
    def body(script: Script) -> tuple[Script, Any]:
        best = script.state()
        for epoch in script.job.epochs(2):
            script.epoch()
            if "breaks" in ending and epoch:
                break
        if ending == "edits":
            script.model[2].bias.data.fill_(7.0)
        elif "loads" in ending and (script.job.is_first or ending != "first loads"):
            script.model.load_state_dict(best)
        left = script.state()
        if "finishes" in ending:
            script.job.finish()
        return script, left

    script, left = run(tmp_path, body, num_workers=2, **MODES[mode])
    assert names(tmp_path) == ["step-00000012"]
    assert_equal(exported(tmp_path), script.state())
    if ending != "breaks" or mode in ("workers", "servers"):  # else closing the job merges the groups' last steps
        assert_equal(script.state(), left)


EDITS: dict[str, Callable[[Any], object]] = {
    "assigns": lambda model: model.load_state_dict({k: 2 * v for k, v in model.state_dict().items()}, assign=True),
    "replaces a layer": lambda model: model.__setitem__(2, nn.Linear(16, 3)),
    "prunes": lambda model: prune.l1_unstructured(model[2], "weight", 0.5),
    "renews statistics": lambda model: model[1].reset_running_stats(),
    "halves": lambda model: model.half(),
}


@pytest.mark.parametrize("mode", ["workers", pytest.param("async", marks=pytest.mark.slow)])
@pytest.mark.parametrize("edit", EDITS)
def test_other_edits_after_the_loop_are_saved(tmp_path: Path, mode: str, edit: str) -> None:
    def body(script: Script) -> Any:
        plain(script, 1)
        EDITS[edit](script.model)
        return script.state()

    left = run(tmp_path, body, num_workers=2, **MODES[mode])
    assert_equal(exported(tmp_path), left)
    if edit not in ("assigns", "replaces a layer"):  # these give other weights each time
        assert_equal([run(tmp_path, body, num_workers=2, **MODES[mode]), exported(tmp_path)], [left, left])


def test_rows_that_are_loaded_after_the_loop_are_saved(tmp_path: Path) -> None:
    def body(script: Script) -> Any:
        table = script.model[0]
        rows = copy.deepcopy(table.state_dict())
        plain(script)
        table.load_state_dict(rows)
        return rows["weight"]

    assert_equal(run(tmp_path, body, has_table=True), exported(tmp_path)["0.weight"])


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["workers", "async", "local steps"])
@pytest.mark.parametrize("ending", ["closes", "breaks"])
def test_the_first_worker_alone_loads_the_best_rows(tmp_path: Path, mode: str, ending: str) -> None:
    def body(script: Script) -> Any:
        best = script.state()
        for _ in script.job.epochs(1):
            script.epoch()
            if ending == "breaks":
                break
        if script.job.is_first:
            script.model.load_state_dict(best)
        return best

    assert_equal(run(tmp_path, body, num_workers=2, has_table=True, **MODES[mode]), exported(tmp_path))


def test_an_unchanged_model_is_written_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written, write = [], feature.write_file
    monkeypatch.setattr(feature, "write_file", lambda path, arrays: written.append(path) or write(path, arrays))
    for _ in range(2):
        run(tmp_path, plain, num_workers=2)
    assert len(written) == 1


@pytest.mark.parametrize("fault", ["no space", "altered bytes"])
@pytest.mark.parametrize("num_faults", [1, 2])
def test_a_final_checkpoint_is_tried_twice_and_then_fails_the_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, num_faults: int
) -> None:
    faults, write, ends = [fault] * num_faults, feature.write_file, []

    def write_badly(path: Path, arrays: Any) -> Any:
        facts = write(path, arrays)
        if faults and faults.pop() == "no space":
            raise OSError(28, "No space left on device")
        if len(ends) < num_faults:
            path.write_bytes(bytes(facts.num_bytes))
        return facts

    monkeypatch.setattr(feature, "write_file", write_badly)
    if num_faults == 1:
        run(tmp_path, lambda script: ends.append(plain(script)))
        assert_equal(exported(tmp_path), ends[0])
        return
    with pytest.raises(StorageError, match="cannot save the final model to .*(No space left|checksum does not match)"):
        run(tmp_path, lambda script: ends.append(plain(script)))
    assert ends, "the script can still save its model by itself"
    assert not names(tmp_path)


def test_a_directory_that_cannot_be_written_is_refused_at_the_start(tmp_path: Path) -> None:
    (tmp_path / "saved").symlink_to("/proc/self")
    with pytest.raises(ConfigError, match="cannot write checkpoints to .*; choose a directory"):
        run(tmp_path, lambda script: script.job.checkpoint())


def test_a_script_without_a_place_to_resume_is_refused_at_its_first_step(tmp_path: Path) -> None:
    def body(script: Script) -> None:
        script.model(torch.arange(8)).mean().backward()
        script.optimizer.step()

    with pytest.raises(ConfigError, match="trains without job.epochs and without a DistributedLoader"):
        run(tmp_path, body)


# --- a finished job ------------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", ["breaks", "finishes", "finishes and fails", "finishes in a pass"])
def test_a_job_that_stopped_early_stays_finished(tmp_path: Path, ending: str) -> None:
    def body(script: Script) -> tuple[int, Any]:
        for epoch in script.job.epochs(10):
            if epoch == 1 and ending == "finishes in a pass":
                next(batches := iter(script.loader))
                script.job.finish()
                batches.close()
                break
            script.epoch()
            if epoch == 1:
                if ending != "breaks":
                    script.job.finish()
                break
        if ending == "finishes and fails" and script.num_steps:
            raise InterruptedError
        return script.num_steps, script.state()

    if ending == "finishes and fails":
        with pytest.raises(InterruptedError):
            run(tmp_path, body, num_workers=2)
        (tmp_path / "saved" / ".hpcps-lock").unlink(missing_ok=True)
    else:
        run(tmp_path, body, num_workers=2)
    before = exported(tmp_path)
    for _ in range(2):
        assert_equal(run(tmp_path, body, num_workers=2), (0, before))
        assert_equal(exported(tmp_path), before)


def test_a_later_loop_resumes_after_one_that_stopped_early(tmp_path: Path) -> None:
    def body(script: Script) -> Any:
        for epoch in script.job.epochs(10):
            script.epoch()
            if epoch == 1:
                break
        script.optimizer.param_groups[0]["lr"] /= 2
        return plain(script)

    whole = run(tmp_path, body, every="20", keep=9)
    shutil.rmtree(tmp_path / "saved" / names(tmp_path)[1])
    assert names(tmp_path) == ["step-00000020"]
    assert_equal(run(tmp_path, body), whole)


def test_a_script_that_goes_on_after_finish_resumes_where_it_was(tmp_path: Path) -> None:
    def body(script: Script) -> Any:
        for _ in script.job.epochs(3):
            script.epoch()
            script.job.finish()
        return script.state()

    whole = run(tmp_path, body, keep=9)
    assert names(tmp_path) == ["step-00000006", "step-00000018"]
    shutil.rmtree(tmp_path / "saved" / "step-00000018")
    assert_equal(run(tmp_path, body), whole)


@pytest.mark.parametrize("finishes", [False, True])
def test_a_finished_script_that_counts_from_zero_is_refused(tmp_path: Path, finishes: bool) -> None:
    def body(script: Script) -> None:
        for _ in range(2):
            script.epoch()
        if finishes:
            script.job.finish()

    run(tmp_path, body)
    with pytest.raises(DataError, match="counts its epochs or steps from 0 again"):
        run(tmp_path, body)
    assert names(tmp_path) == ["step-00000012"]


@pytest.mark.parametrize("has_table", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_second_run_cannot_replace_the_result_without_training(tmp_path: Path, has_table: bool) -> None:
    """Its copy of the best weights is not registered, so the second run loads the initial ones."""

    def body(script: Script) -> None:
        part = script.model[0] if has_table else script.model
        best = copy.deepcopy(part.state_dict())
        for _ in script.job.epochs(2):
            script.epoch()
            best = copy.deepcopy(part.state_dict())
        part.load_state_dict(best)

    run(tmp_path, body, has_table=has_table)
    before = exported(tmp_path)
    with pytest.raises(StorageError, match="changed its weights without training.*register what it loads"):
        run(tmp_path, body, has_table=has_table)
    assert_equal(exported(tmp_path), before)


@pytest.mark.parametrize("has_table", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_registered_best_weights_are_loaded_in_every_run(tmp_path: Path, has_table: bool) -> None:
    def body(script: Script) -> Any:
        best: dict[str, Any] = {}
        script.job.checkpoint(best=best)
        for _ in script.job.epochs(2):
            script.epoch()
            best.setdefault("state", script.state())
        script.model.load_state_dict(best["state"])
        return best["state"]

    first = run(tmp_path, body, has_table=has_table)
    for _ in range(2):
        assert_equal([run(tmp_path, body, has_table=has_table), exported(tmp_path)], [first, first])


@pytest.mark.slow
def test_workers_may_load_averages_of_their_own_in_every_run(tmp_path: Path) -> None:
    def body(script: Script) -> Any:
        own = {"state": script.state()}
        own["state"]["2.bias"] += script.job.worker_index
        script.job.checkpoint(own=own)
        plain(script, 1)
        script.model.load_state_dict(own["state"])
        return own["state"]

    first = run(tmp_path, body, num_workers=2)
    assert_equal([run(tmp_path, body, num_workers=2), exported(tmp_path)], [first, first])


# --- pruning -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["0.weight", "2.weight"])
@pytest.mark.parametrize("settings", ["workers", pytest.param("servers", marks=pytest.mark.slow)])
def test_the_newest_finite_checkpoint_is_kept(tmp_path: Path, place: str, settings: str) -> None:
    def body(script: Script) -> None:
        plain(script, 1)
        for _ in range(3):
            for _ in script.job.epochs(1):
                script.epoch()
                state = script.state()
                state[place][0, 0] = torch.nan
                script.model.load_state_dict(state)

    run(tmp_path, body, has_table=True, **MODES[settings])
    assert names(tmp_path) == ["step-00000006", "step-00000024"]
    assert all(each.isfinite().all() for each in exported(tmp_path, "step-00000006").values())


@pytest.mark.parametrize("call", ["rename", "unlink", "rmdir"])
def test_a_checkpoint_of_the_same_step_is_replaced_without_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    def commit(text: bytes) -> None:
        place = directory.create_partial(5)
        (place / "server-0.h5").write_bytes(text)
        directory.commit(place, 5, [], {"is_finite": True})

    def die(*_: object) -> None:
        raise SystemExit

    directory = CheckpointDirectory(tmp_path, keep=1)
    commit(b"old")
    monkeypatch.setattr(Path, call, die)
    with pytest.raises(SystemExit):
        commit(b"new")
    assert (directory.newest_first()[0] / "server-0.h5").read_bytes() == (b"old" if call == "rename" else b"new")


# --- a resume continues the same run -------------------------------------------------------------------


def interrupt(folder: Path, body: Callable[[Script], Any], **options: Any) -> Any:
    """Train to the end, and keep only the checkpoint before the third batch of the second epoch."""
    whole = run(folder, body, every="8", keep=9, **options)
    for name in names(folder)[1:]:
        shutil.rmtree(folder / "saved" / name)
    assert names(folder) == ["step-00000008"]
    return whole


class Wrapper:
    def __init__(self, inner: Any) -> None:
        self.inner, self.step = inner, inner.step

    def state_dict(self) -> Any:
        return self.inner.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.inner.load_state_dict(state)


def in_sequence(optimizer: Any, length: int) -> Any:
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, length)]
    return lr_scheduler.SequentialLR(optimizer, parts, [3])


SCHEDULES: dict[str, Callable[[Any, int], Any]] = {
    "cosine": lr_scheduler.CosineAnnealingLR,
    "function": lambda optimizer, length: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / length),
    "sequence": in_sequence,
    "wrapped": lambda optimizer, length: Wrapper(lr_scheduler.StepLR(optimizer, length)),
    "class": lambda optimizer, length: (lr_scheduler.LinearLR if length == 12 else lr_scheduler.PolynomialLR)(
        optimizer
    ),
}


@pytest.mark.parametrize("kind", SCHEDULES)
def test_only_the_same_schedule_resumes(tmp_path: Path, kind: str) -> None:
    def body(script: Script, length: int = 12) -> Any:
        schedule = SCHEDULES[kind](script.optimizer, length)
        script.job.checkpoint(schedule=schedule)
        for _ in script.job.epochs(2):
            script.epoch(schedule.step)
        return script.state()

    whole = interrupt(tmp_path, body)
    with pytest.raises(ConfigError, match="of schedule was .*, now .*; restore that, .* --start-from"):
        run(tmp_path, partial(body, length=24))
    assert_equal(run(tmp_path, body), whole)


@pytest.mark.parametrize("kind", ["cosine", "plateau", "made late", "one of two"])
def test_an_unsaved_scheduler_is_refused_before_the_first_step(tmp_path: Path, kind: str) -> None:
    def body(script: Script) -> None:
        make = lr_scheduler.ReduceLROnPlateau if kind == "plateau" else partial(lr_scheduler.StepLR, step_size=3)
        schedules = [make(script.optimizer) for _ in range({"made late": 0, "one of two": 2}.get(kind, 1))]
        script.job.checkpoint(**({"second": schedules[1]} if schedules[1:] else {}))
        schedules = schedules or [make(script.optimizer)]
        with pytest.raises(ConfigError, match=r"LR\w* is in no checkpoint.* job.checkpoint\(schedule=schedule\)"):
            plain(script)
        assert not script.num_steps
        raise InterruptedError

    with pytest.raises(InterruptedError):
        run(tmp_path, body)


@pytest.mark.slow
@pytest.mark.parametrize("has_table", [False, True])
def test_initial_weights_cannot_replace_those_of_a_resume(tmp_path: Path, has_table: bool) -> None:
    def body(script: Script, *, asks: bool) -> Any:
        first = script.model[0]
        initial = copy.deepcopy(first.state_dict())
        first.load_state_dict(initial)
        if not (script.job.checkpoint() and asks):
            first.load_state_dict(initial)
        return plain(script)

    whole = interrupt(tmp_path, partial(body, asks=False), has_table=has_table)
    with pytest.raises(ConfigError, match="changed the restored weights before job.epochs; .* before job.checkpoint"):
        run(tmp_path, partial(body, asks=False), has_table=has_table)
    (tmp_path / "saved" / ".hpcps-lock").unlink(missing_ok=True)
    assert_equal(run(tmp_path, partial(body, asks=True), has_table=has_table), whole)


@pytest.mark.parametrize("uses_epochs", [True, False])
def test_edits_at_the_top_of_an_epoch_apply_once(tmp_path: Path, uses_epochs: bool) -> None:
    def body(script: Script) -> Any:
        job = script.job
        job.checkpoint()
        for _ in job.epochs(2) if uses_epochs else range(job.num_steps // 6, 2):
            state = script.state()
            script.model.load_state_dict(state | {name: state[name] / 2 for name in ("0.weight", "2.weight")})
            script.epoch()
        return script.state()

    whole = interrupt(tmp_path, body, has_table=True)
    assert_equal(run(tmp_path, body, has_table=True), whole)


@pytest.mark.parametrize("num_workers", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_the_top_of_an_epoch_sees_the_rows_that_it_loads(tmp_path: Path, num_workers: int) -> None:
    def body(script: Script) -> Any:
        table = script.model[0]
        script.job.checkpoint()
        for epoch in script.job.epochs(2):
            table.load_state_dict({"weight": torch.full((48, 16), epoch / 8)})
            assert table.rows(torch.arange(48)).unique().tolist() == [epoch / 8]
            script.epoch()
        return script.state()

    whole = interrupt(tmp_path, body, has_table=True, num_workers=num_workers)
    assert_equal(run(tmp_path, body, has_table=True, num_workers=num_workers), whole)


def test_a_script_with_its_own_prefetcher_is_saved_between_epochs_only(tmp_path: Path) -> None:
    def prefetched(loader: Any) -> Any:
        batches = iter(loader)
        held = next(batches)
        for batch in batches:
            yield held
            held = batch
        yield held

    def body(script: Script) -> None:
        loader = script.loader
        for _ in script.job.epochs(3):
            script.loader = prefetched(loader)
            script.epoch()

    run(tmp_path, body, every="2", keep=99)
    assert "step-00000018" in names(tmp_path)
    assert all(int(name.removeprefix("step-")) % 6 == 0 for name in names(tmp_path))


def test_a_finished_job_recognizes_the_dataset_of_its_own_loader(tmp_path: Path) -> None:
    def body(script: Script, dataset: Any = IDS) -> int:
        sampler = ht.BalancedBatchSampler(BatchSampler(RandomSampler(dataset), 8, False), script.job)
        for _ in script.job.epochs(1):
            script.loader = sampler.iterate(DataLoader(dataset, batch_sampler=sampler))
            script.epoch()
        return script.num_steps

    assert [run(tmp_path, body), run(tmp_path, body)] == [6, 0]
    with pytest.raises(DataError, match="loader 1 has other data"):
        run(tmp_path, partial(body, dataset=TensorDataset(torch.arange(48) // 2)))


class MasterWeights(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self) -> None:
        for param in self.param_groups[0]["params"]:
            param.copy_(self.state[param].setdefault("master", param.clone()).sub_(0.05 * param.grad))


@pytest.mark.slow
def test_saved_master_weights_equal_the_merged_model(tmp_path: Path) -> None:
    def worker(job: Job) -> None:
        with seeded(0):
            model = nn.Embedding(48, 16)
        optimizer = ht.DistributedOptimizer(MasterWeights(model.parameters(), {"lr": 0.05}), model, job)
        loader = ht.DistributedLoader(IDS, 8, job)
        for _ in job.epochs(20):
            for (ids,) in loader:
                optimizer.zero_grad()
                model(ids).square().mean().backward()
                optimizer.step()

    checkpoint = CheckpointConfig(dir=str(tmp_path / "saved"), every="9", keep=99)
    run_ranks(worker, num_workers=2, config=RunConfig(checkpoint=checkpoint, **MODES["local steps"]))
    for name in names(tmp_path):
        weight = exported(tmp_path, name)["weight"]
        master = torch.load(tmp_path / "model.pt", weights_only=True)["optimizer"]["state"][0]["master"]
        torch.testing.assert_close(master, weight)


@pytest.mark.slow
def test_a_clean_stop_with_local_steps_blames_nobody(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def body(script: Script) -> object:
        with pytest.raises(SystemExit) as end:
            for _ in script.job.epochs(1000):
                script.epoch((tmp_path / "saved" / "stop").touch)
        return end.value.code

    monkeypatch.setattr("hpcps.checkpoint.schedule._STOP_POLL_S", 0.0)
    assert run(tmp_path, body, num_workers=2, **MODES["local steps"]) == 85
    assert "saving a checkpoint" in caplog.text and "job.finish" not in caplog.text


def test_more_epochs_do_not_continue_from_weights_that_the_script_has_loaded_after_training(tmp_path: Path) -> None:
    def body(script: Script, count: int) -> dict[str, torch.Tensor]:
        best = script.state()
        plain(script, count)
        script.model.load_state_dict(best)
        return best

    best = run(tmp_path, partial(body, count=1))
    with pytest.raises(ConfigError, match="changed the weights after training.*--start-from"):
        run(tmp_path, partial(body, count=2))
    assert_equal(exported(tmp_path), best)


def test_weights_that_are_loaded_before_a_finish_leave_the_servers_their_optimizer_state(tmp_path: Path) -> None:
    def worker(job: Job) -> None:
        model = nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters()), model, job)
        loader = ht.DistributedLoader(IDS, 8, job)
        best = copy.deepcopy(model.state_dict())
        for _ in job.epochs(1):
            for (ids,) in loader:
                model(ids[:, None].float()).mean().backward()
                optimizer.step()
        before = copy.deepcopy(optimizer.state_dict()["state"])
        model.load_state_dict(best)
        job.finish()
        assert len(before) == 2
        assert_equal(copy.deepcopy(optimizer.state_dict()["state"]), before)

    run_ranks(
        worker, num_workers=2, config=RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path)), optimizer_on="servers")
    )
