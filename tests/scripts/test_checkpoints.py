"""A job that ends anywhere resumes exactly from its newest checkpoint."""

from __future__ import annotations

import itertools
import os
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from checkpoint_scripts import BATCH, NUM_SAMPLES, Died, Points, config_of, made, steps, train
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader

import hpcps.torch as ht
from hpcps.checkpoint import replicas as copies
from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.core.config import CompressionConfig
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")


@pytest.fixture(autouse=True)
def fast_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most tests here are about when a checkpoint begins, which waits for the one before to be on the disk."""
    monkeypatch.setattr(os, "fsync", lambda file: None)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:'pin_memory' argument is set")
@pytest.mark.parametrize(
    ("num_workers", "num_servers", "habit"), [(1, 1, ""), (1, 1, "looks"), (1, 1, "pins"), (2, 2, "")]
)
def test_a_resumed_job_equals_an_uninterrupted_one(
    tmp_path: Path, num_workers: int, num_servers: int, habit: str
) -> None:
    """To the bit where one thread computes; ``tests/mpi_launch`` has the same for several workers."""
    run = partial(run_ranks, partial(train, noise=0.1 if num_workers == 1 else 0.0, habit=habit))
    run = partial(run, num_workers=num_workers, num_servers=num_servers)
    whole = run(config=config_of(tmp_path / "whole")).results
    seen = Counter(pair for each in whole for pair in each["seen"])
    assert seen == {(epoch, index): 1 for epoch in range(3) for index in range(NUM_SAMPLES)}
    saved = sorted((tmp_path / "whole").iterdir())
    assert len(saved) > 1
    assert saved[-1].name == "step-00000033"
    if habit == "looks":  # saved between two epochs it resumes there, and the peek draws numbers as any line does
        saved = [path for path in saved if int(path.name.removeprefix("step-")) % 11]
    for path in saved:
        folder = tmp_path / f"from-{path.name}"
        shutil.copytree(path, folder / path.name)
        later = run(config=config_of(folder)).results
        for before, after in zip(whole, later, strict=True):
            assert after["resumed"] and not before["resumed"]
            assert after["rate"] == before["rate"]
            assert after["seen"] == before["seen"][len(before["seen"]) - len(after["seen"]) :]
            for name, value in before["state"].items():
                rounding = 0.0 if num_workers == 1 else 1e-5
                torch.testing.assert_close(after["state"][name], value, rtol=rounding, atol=rounding)


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "num_servers"), [(1, 1), (2, 2), (2, 3)])
def test_an_in_memory_checkpoint_is_newer_than_the_newest_on_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_workers: int, num_servers: int
) -> None:
    """A host is lost with its in-memory checkpoints."""
    memory, folder = tmp_path / "memory", tmp_path / "saved"
    memory.mkdir()
    monkeypatch.setattr(copies, "_MEMORY", memory)
    for name in ("_REPLICA_INTERVAL_S", "_REPLICA_BACKOFF"):
        monkeypatch.setattr(f"hpcps.checkpoint.schedule.{name}", 0.0)
    run = partial(run_ranks, num_workers=num_workers, num_servers=num_servers)
    whole = run(train, config=config_of(tmp_path / "whole")).results
    config = config_of(folder, every="1000")
    config = config.replace(checkpoint=config.checkpoint.replace(replicas=1))
    with pytest.raises(Died):
        run(partial(train, habit="dies"), config=config)
    assert not list(folder.glob("step-*[0-9]"))
    (home,) = memory.iterdir()
    if num_servers > 1:
        shutil.rmtree(home / "server-1")
    later = run(train, config=config).results
    for before, after in zip(whole, later, strict=True):
        assert after["resumed"]
        assert 0 < len(after["seen"]) < len(before["seen"])
        assert after["seen"] == before["seen"][len(before["seen"]) - len(after["seen"]) :]
        for name, value in before["state"].items():
            torch.testing.assert_close(after["state"][name], value, rtol=1e-5, atol=1e-5)
    assert list(memory.iterdir()) == [], "nobody needs them any more"


@pytest.mark.slow
def test_with_full_memory_only_disk_checkpoints_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(copies, "_MEMORY", tmp_path)
    monkeypatch.setattr(copies.ReplicaStore, "folder", lambda _, place: Path("/proc/none", place))
    for name in ("_REPLICA_INTERVAL_S", "_REPLICA_BACKOFF"):
        monkeypatch.setattr(f"hpcps.checkpoint.schedule.{name}", 0.0)
    config = config_of(tmp_path / "saved", every="10")
    config = config.replace(checkpoint=config.checkpoint.replace(replicas=1))
    run_ranks(train, num_workers=2, num_servers=2, config=config)
    assert caplog.text.count("cannot keep in-memory checkpoints: No such file or directory; they are disabled") == 1
    assert (tmp_path / "saved" / "step-00000033").exists()


def test_in_memory_checkpoints_are_replicated_to_other_hosts() -> None:
    hosts = ["a", "a", "b", "b", "c"]
    assert [copies.find_holders(server, hosts, 1) for server in range(5)] == [(2,), (2,), (4,), (4,), (0,)]
    assert copies.find_holders(3, hosts, 9) == (4, 0)
    assert copies.find_holders(0, ["a", "a"], 1) == ()


@pytest.mark.parametrize("num_workers", [1, 2])
def test_weights_that_a_script_changes_right_after_a_checkpoint_count(tmp_path: Path, num_workers: int) -> None:
    def worker(job: Job) -> list[float]:
        model = nn.Linear(1, 1, bias=False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
        found = []
        for _ in ht.DistributedLoader(Points(0.0), BATCH, job):
            model.weight.data.fill_(5.0)
            optimizer.zero_grad()
            model.weight.sum().backward()
            optimizer.step()
            found.append(model.weight.item())
        return found

    results = run_ranks(worker, num_workers=num_workers, config=config_of(tmp_path, every="3")).results
    assert results == [[4.0] * 11] * num_workers


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
@pytest.mark.parametrize(("before", "after"), [((2, 2), (3, 1)), ((3, 1), (1, 1)), ((1, 1), (2, 3)), ((4, 2), (2, 2))])
def test_a_job_resumes_with_other_workers_and_servers(
    tmp_path: Path, mode: str, before: tuple[int, int], after: tuple[int, int]
) -> None:
    """In the middle of an epoch: every sample once over both attempts, parameters and moments as saved."""
    config = config_of(tmp_path, sync_mode=mode, compression=CompressionConfig(rules=("*=int8",)))
    whole = run_ranks(train, config=config, num_workers=before[0], num_servers=before[1]).results[0]
    for end in run_ranks(train, config=config, num_workers=after[0], num_servers=after[1]).results:
        assert not end["seen"]
        torch.testing.assert_close(end["state"], whole["state"], rtol=0, atol=0)
        torch.testing.assert_close(end["memory"], whole["memory"], rtol=0, atol=0)
    kept = sorted(tmp_path.iterdir())[1]
    for path in tmp_path.iterdir():
        if path != kept:
            shutil.rmtree(path)
    number = int(kept.name.removeprefix("step-"))
    found = run_ranks(train, config=config, num_workers=after[0], num_servers=after[1]).results
    seen = sorted(pair for each in found for pair in each["seen"])
    per_epoch = 11
    epoch, batches = divmod(number, per_epoch)
    assert all(each["resumed"] for each in found)
    assert len(seen) == len(set(seen)) == 3 * NUM_SAMPLES - epoch * NUM_SAMPLES - batches * BATCH
    assert all(number >= epoch for number, _ in seen)


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["plain", "leaves", "looks", "looks alone", "accumulates"])
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("every", ["1", "3"])
def test_no_script_pattern_blocks_on_a_checkpoint(tmp_path: Path, habit: str, mode: str, every: str) -> None:
    """Scripts that do not reach the batch where the others save."""

    def worker(job: Job) -> None:
        loader, optimizer, model = made(job)
        for epoch in range(3):
            if habit == "looks" or (habit == "looks alone" and job.is_first):
                next(iter(loader))
            if habit in ("leaves", "accumulates"):
                for index, (x, y, _) in enumerate(loader):
                    (model(x).squeeze(1) - y).square().mean().backward()
                    if habit == "leaves" or index % 2:
                        optimizer.step()
                        optimizer.zero_grad()
                    if habit == "leaves" and index == 4 + epoch:
                        break
            else:
                steps(job, loader, optimizer, model)

    run_ranks(worker, config=config_of(tmp_path, every=every, sync_mode=mode), num_workers=2, num_servers=2)
    assert len(list(tmp_path.glob("step-*"))) >= 1
    assert not list(tmp_path.glob("*.partial"))


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_nothing_is_saved_during_gradient_accumulation(tmp_path: Path, num_workers: int) -> None:
    """Not after a batch that all workers skip, either."""

    def worker(job: Job) -> None:
        loader, optimizer, model = made(job)
        for index, (x, y, _) in enumerate(itertools.chain.from_iterable(loader for _ in range(8))):
            if index % 4 in (0, 3):
                (model(x).squeeze(1) - y).square().mean().backward()
            if index % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()

    run_ranks(worker, config=config_of(tmp_path, every="1"), num_workers=num_workers)
    saved = [int(path.name.removeprefix("step-")) for path in tmp_path.iterdir()]
    assert saved
    assert not any(number % 4 for number in saved)


@pytest.mark.slow
def test_checkpoints_continue_after_one_worker_peeked_at_data(tmp_path: Path) -> None:
    """It was to save before a batch that is made anew for all."""

    def worker(job: Job) -> None:
        loader, optimizer, model = made(job)
        steps(job, loader, optimizer, model)
        if job.is_first:
            batches = iter(loader)
            next(batches)
            time.sleep(0.1)  # the next assignment has arrived
            del batches
        job.any(False)
        for _ in range(10):
            steps(job, loader, optimizer, model)

    run_ranks(worker, config=config_of(tmp_path, every="12"), num_workers=2, num_servers=2)
    assert CheckpointDirectory(tmp_path).newest_first()


def batches_of(habit: str, loaders: Sequence[Any]) -> Iterator[tuple[int, Any]]:
    """An epoch of a script: its batches, each with the number of its loader."""
    if habit == "in turns":
        for batches in zip(*loaders, strict=True):
            yield from enumerate(batches)
        return
    for number, loader in enumerate(loaders):
        if habit == "looks":
            next(iter(loader))
        for index, batch in enumerate(loader):
            yield number, batch
            if habit == "breaks" and index == 4:
                break


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize(
    "habit",
    ["plain", "looks", "breaks", "one batch", "in turns", "one after the other", "anew each epoch", "own loader"],
)
def test_every_script_variant_stops_and_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, habit: str, mode: str
) -> None:
    """A stop file in the third epoch ends the first attempt, one before its first batch the second, one soon after it
    the third; all together see every sample of an epoch once.
    """
    monkeypatch.setattr("hpcps.checkpoint.schedule._STOP_POLL_S", 0.0)
    num_loaders = 1 + (habit in ("in turns", "one after the other", "anew each epoch"))
    endless = 10**6

    def worker(job: Job, *, num_epochs: int, stop: str = "") -> tuple[list[tuple[int, int, int]], object]:
        _, optimizer, model = made(job)
        batch = NUM_SAMPLES if habit == "one batch" else BATCH
        own = partial(DataLoader, sampler=range(NUM_SAMPLES)[:: 1 if job.is_first else -1])
        make = own if habit == "own loader" else partial(ht.DistributedLoader, job=job)
        loaders = [make(Points(0.0), batch) for _ in range(num_loaders)]
        seen = []
        job.checkpoint()
        if stop == "at once":
            (tmp_path / "stop").touch()
        try:
            for epoch in job.epochs(num_epochs):
                if stop == "soon" or (stop == "in the third epoch" and epoch == 2):
                    (tmp_path / "stop").touch()
                if habit == "anew each epoch":
                    loaders = [make(Points(0.0), batch) for _ in range(num_loaders)]
                for number, (x, y, index) in batches_of(habit, loaders):
                    optimizer.zero_grad()
                    (model(x).squeeze(1) - y).square().mean().backward()
                    optimizer.step()
                    has_own = job.is_first if habit == "own loader" else job.loop.batch.assignment.count > 0
                    if has_own:
                        seen += [(epoch, number, int(each)) for each in index]
        except SystemExit as end:
            return seen, end.code
        return seen, 0

    config = config_of(tmp_path, every="1h", sync_mode=mode)  # while one is written the job would train on
    run = partial(run_ranks, config=config, num_workers=2, num_servers=2)
    attempts = []
    for stop in ("in the third epoch", "at once", "soon"):
        attempts += run(partial(worker, num_epochs=endless, stop=stop)).results
    last = max(epoch for seen, _ in attempts for epoch, _, _ in seen)
    assert last <= 4 or habit == "breaks"  # all may have left the loop before the batch where they were to save
    attempts += run(partial(worker, num_epochs=last + 2)).results
    assert [code for _, code in attempts] == [85] * 6 + [0] * 2
    assert not any(seen for seen, _ in attempts[2:4])
    counts = Counter(each for seen, _ in attempts for each in seen)
    assert set(counts.values()) == {1}
    if habit != "breaks":  # it counts its five batches anew
        assert len(counts) == (last + 2) * num_loaders * NUM_SAMPLES
    assert ("is saved between two epochs only" in caplog.text) == (habit == "own loader")


@pytest.mark.slow
def test_checkpoints_continue_while_workers_are_in_two_loaders(tmp_path: Path) -> None:
    """The fast worker reads the second one while the other is in the first: these are no two in turns."""

    def worker(job: Job) -> None:
        first, optimizer, model = made(job)
        second = ht.DistributedLoader(Points(0.0), BATCH, job)
        for _ in job.epochs(1):
            for loader in (first, second, first, second):
                for x, y, _ in loader:
                    time.sleep(0.0 if job.is_first else 0.01)
                    optimizer.zero_grad()
                    (model(x).squeeze(1) - y).square().mean().backward()
                    optimizer.step()

    run_ranks(worker, num_workers=2, config=config_of(tmp_path, every="30", sync_mode="async"))
    numbers = [int(path.name.removeprefix("step-")) for path in tmp_path.iterdir()]
    assert any(30 <= number < 44 for number in numbers)


@pytest.mark.slow
def test_a_postponed_checkpoint_is_made_soon(tmp_path: Path) -> None:
    """One an epoch is wanted, where each epoch begins with a peek at its first batch."""

    def worker(job: Job) -> None:
        loader, optimizer, model = made(job)
        assert len(loader) == 11
        for _ in range(6):
            next(iter(loader))
            steps(job, loader, optimizer, model)
            while any(tmp_path.glob("*.partial")):
                time.sleep(0.05)

    run_ranks(worker, num_workers=2, config=config_of(tmp_path, every="11"))
    assert len(list(tmp_path.glob("step-*"))) > 1


def test_a_script_without_a_distributed_loader_resumes(tmp_path: Path) -> None:
    def worker(job: Job, *, num_epochs: int) -> list[int]:
        model = nn.Linear(8, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        epochs = []
        for epoch in job.epochs(num_epochs):
            model(torch.ones(4, 8)).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            epochs.append(epoch)
        return epochs

    run = partial(run_ranks, config=config_of(tmp_path, every="1"), num_workers=1)
    assert run(partial(worker, num_epochs=2)).results == [[0, 1]]
    assert run(partial(worker, num_epochs=4)).results == [[2, 3]]


def test_flags_override_the_script(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Also where the script names a folder by itself; and it runs without any."""

    def worker(job: Job) -> bool:
        loader, optimizer, model = made(job)
        job.checkpoint(str(tmp_path / "script"), every=1)
        for _ in job.epochs(1):
            steps(job, loader, optimizer, model)
        return job.num_steps > 0

    run_ranks(worker, config=config_of(tmp_path / "flag"), num_workers=1)
    assert not (tmp_path / "script").exists()
    saved = {int(path.name.removeprefix("step-")) for path in (tmp_path / "flag").iterdir()}
    assert 11 in saved and saved <= {4, 5, 6, 7, 8, 9, 10, 11}  # one that is being written postpones the next one
    run_ranks(worker, config=config_of(tmp_path / "flag"), num_workers=1)
    assert "job.epochs(1) is already complete" in capsys.readouterr().err

    def without_folder(job: Job) -> bool:
        made(job)
        return job.checkpoint()

    assert run_ranks(without_folder, num_workers=1).results == [False]
