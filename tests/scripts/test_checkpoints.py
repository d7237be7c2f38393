"""A job that ends anywhere resumes exactly from its newest checkpoint."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import os
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import DataLoader, Dataset

import hpcps.torch as ht
from hpcps.checkpoint import replicas as copies
from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.writer import CheckpointWriter
from hpcps.core.config import CheckpointConfig, CommConfig, CompressionConfig, RunConfig
from hpcps.errors import ConfigError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")

NUM_SAMPLES, BATCH = 130, 12


@pytest.fixture(autouse=True)
def fast_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most tests here are about when a checkpoint begins, which waits for the one before to be on the disk."""
    monkeypatch.setattr(os, "fsync", lambda file: None)


class Points(Dataset[tuple[torch.Tensor, torch.Tensor, int]]):
    """Points with noise of their own at every read, and their numbers."""

    def __init__(self, noise: float) -> None:
        self.noise = noise
        self.points = torch.randn(NUM_SAMPLES, 8, generator=torch.Generator().manual_seed(5))

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor, int]:
        return self.points[index] + self.noise * torch.randn(8), self.points[index].sum(), index


class Died(Exception):
    """A worker is gone."""


def follow(model: nn.Module, inputs: tuple[torch.Tensor]) -> None:
    """A buffer that is a new tensor after each batch: the moving mean of what the model sees."""
    model.center = 0.9 * model.center + 0.1 * inputs[0].mean(0)  # type: ignore[operator]


def train(job: Job, *, noise: float = 0.0, habit: str = "") -> dict[str, Any]:
    torch.manual_seed(3)
    inner = [nn.BatchNorm1d(40), nn.Dropout(noise)] if noise else []
    model = nn.Sequential(nn.Linear(8, 40), *inner, nn.Tanh(), nn.Linear(40, 1))
    numbers = torch.Generator().manual_seed(3)  # of its own: workers are threads here, and share torch's
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=numbers)
    if noise:
        model.register_buffer("center", torch.zeros(8))
        model.register_forward_pre_hook(follow)
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 33)
    loader = ht.DistributedLoader(Points(noise), BATCH, job, pin_memory=habit == "pins")
    resumed = job.checkpoint(schedule=schedule)
    if habit == "looks":
        next(iter(loader))
    seen = []
    for epoch in job.epochs(3):
        for x, y, index in loader:
            optimizer.zero_grad()
            (model(x).squeeze(1) - y).square().mean().backward()
            optimizer.step()
            schedule.step()
            if habit == "dies" and len(seen) > NUM_SAMPLES // 2:
                while len(list(copies._MEMORY.glob("*/*/*/index.json"))) < len(job.loop.roles.servers):
                    time.sleep(0.01)
                raise Died
            if job.loop.batch.assignment.count:
                seen += [(epoch, int(each)) for each in index]
    return {
        "state": model.state_dict(),
        "memory": optimizer.state_dict()["state"],
        "seen": seen,
        "resumed": resumed,
        "rate": optimizer.param_groups[0]["lr"],
    }


def config_of(folder: Path, *, every: str = "4", keep: int = 100, **changes: Any) -> RunConfig:
    checkpoint = CheckpointConfig(dir=str(folder), every=every, keep=keep)
    return RunConfig(checkpoint=checkpoint, comm=CommConfig(shard_bytes=1024), **changes)


@pytest.mark.slow
@pytest.mark.full(ci=1)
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
@pytest.mark.full(ci=1)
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
    config = dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, replicas=1))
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
    config = dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, replicas=1))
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
@pytest.mark.full(ci=1)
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


def steps(job: Job, loader: ht.DistributedLoader, optimizer: ht.DistributedOptimizer, model: nn.Module) -> int:
    seen = 0
    for x, y, _ in loader:
        optimizer.zero_grad()
        (model(x).squeeze(1) - y).square().mean().backward()
        optimizer.step()
        seen += job.loop.batch.assignment.count
    return seen


def made(job: Job) -> tuple[ht.DistributedLoader, ht.DistributedOptimizer, nn.Module]:
    with seeded(3):
        model = nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    return ht.DistributedLoader(Points(0.0), BATCH, job), optimizer, model


@pytest.mark.full(ci=1)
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
@pytest.mark.full(ci=1)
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
@pytest.mark.full(ci=1)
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
        make = DataLoader if habit == "own loader" else partial(ht.DistributedLoader, job=job)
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


@pytest.mark.slow
def test_no_server_resumes_if_another_one_cannot(tmp_path: Path) -> None:
    """One of two files is damaged, and there is no checkpoint before: all begin anew."""

    run_ranks(train, config=config_of(tmp_path), num_workers=2, num_servers=2)
    for path in sorted(tmp_path.iterdir())[:-1]:
        shutil.rmtree(path)
    (last,) = tmp_path.iterdir()
    data = bytearray((last / "server-1.h5").read_bytes())
    data[len(data) // 2] ^= 1
    (last / "server-1.h5").write_bytes(data)
    resumed = run_ranks(train, config=config_of(tmp_path), num_workers=2, num_servers=2).results
    assert [each["resumed"] for each in resumed] == [False, False]
    assert len(resumed[0]["seen"]) + len(resumed[1]["seen"]) == 3 * NUM_SAMPLES
    assert (tmp_path / f"{last.name}.damaged").exists()


def test_a_checkpoint_that_one_host_cannot_read_is_not_marked_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_ranks(train, config=config_of(tmp_path), num_workers=1, num_servers=2)
    before = sorted(tmp_path.iterdir())
    read = CheckpointWriter.read

    def read_or_not(saving: CheckpointWriter, path: Path, saved: CheckpointReader | None = None) -> str:
        return read(saving, path, saved) if saved is not None else "cannot read it: Stale file handle"

    monkeypatch.setattr(CheckpointWriter, "read", read_or_not)
    with pytest.raises(
        ConfigError, match=r"cannot resume from .*33: cannot read it: Stale file handle; make it readable"
    ):
        run_ranks(train, config=config_of(tmp_path), num_workers=1, num_servers=2)
    assert sorted(tmp_path.iterdir()) == before


@pytest.mark.full(ci=2)
@pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts a small disk")
@pytest.mark.parametrize("trouble", ["full", "read-only", "gone"])
def test_a_disk_error_does_not_end_the_job(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    """Training continues with a warning and no leftover files; the next checkpoint succeeds once there is space."""
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)
    disk = tmp_path / "disk"
    disk.mkdir()

    def mount(*options: str) -> None:
        subprocess.run(["mount", "-t", "tmpfs", "-o", ",".join(["size=256k", *options]), "none", disk], check=True)

    problem = {"full": "No space left on device", "read-only": "Read-only file system"}.get(trouble, "")

    def worker(job: Job) -> int:
        loader, optimizer, model = made(job)
        for epoch in job.epochs(3):
            steps(job, loader, optimizer, model)
            while epoch == 1 and problem not in caplog.text:
                steps(job, loader, optimizer, model)
            if epoch == 0:
                if trouble == "full":
                    with contextlib.suppress(OSError):
                        (disk / "filler").write_bytes(bytes(1 << 18))
                elif trouble == "read-only":
                    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
                else:
                    (disk / "saved").rename(disk / "lost")
            elif epoch == 1 and trouble == "full":
                (disk / "filler").unlink()
            elif epoch == 1 and trouble == "read-only":
                subprocess.run(["mount", "-o", "remount,rw", disk], check=True)
        return job.num_steps

    config = config_of(disk / "saved", every="15", keep=1)  # the first one is due when the disk fails
    mount()
    try:
        (num_steps,) = run_ranks(worker, config=config, num_workers=1).results
        assert [path.name for path in (disk / "saved").iterdir()] == [f"step-{num_steps:08d}"]
    finally:
        subprocess.run(["umount", disk], check=True)
    assert not problem or f"{problem}; training continues, and the next one may succeed" in caplog.text


def test_another_model_optimizer_or_seed_is_refused(tmp_path: Path) -> None:
    run_ranks(train, config=config_of(tmp_path), num_workers=1)
    with pytest.raises(ConfigError, match=r"shuffled with seed 0, now 7"):
        run_ranks(train, config=config_of(tmp_path, seed=7), num_workers=1)

    def worker(job: Job) -> None:
        made(job)
        job.checkpoint()

    with pytest.raises(ConfigError, match=r"0\.bias is unexpected.*use another directory"):
        run_ranks(worker, config=config_of(tmp_path), num_workers=1)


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
    assert "all 1 epochs are already complete" in capsys.readouterr().err

    def without_folder(job: Job) -> bool:
        made(job)
        return job.checkpoint()

    assert run_ranks(without_folder, num_workers=1).results == [False]


def test_a_failed_final_save_is_not_reported_for_a_later_wait(tmp_path: Path) -> None:
    """Its result is not awaited, so a later wait must not take it for its own."""
    folder = tmp_path / "saved"

    def worker(job: Job) -> object:
        loader, optimizer, model = made(job)
        job.checkpoint(str(folder), every="1h")
        for _ in job.epochs(1):
            steps(job, loader, optimizer, model)
            folder.rename(tmp_path / "moved")
            folder.touch()
        job.barrier()
        return job.checkpoints._saved

    assert run_ranks(worker, num_workers=1).results == [{}]


def test_a_folder_that_cannot_be_made_is_refused() -> None:
    def worker(job: Job) -> None:
        made(job)
        job.checkpoint("/proc/nowhere")

    with pytest.raises(ConfigError, match="cannot write checkpoints to /proc/nowhere: .*; choose a directory"):
        run_ranks(worker, num_workers=1)


def test_an_unsaved_schedule_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)

    def worker(job: Job, **kept: Any) -> None:
        _, optimizer, _ = made(job)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        job.checkpoint(str(tmp_path / str(len(kept))), **dict.fromkeys(kept, schedule))

    run_ranks(partial(worker, schedule=None), num_workers=1)
    assert "schedule" not in caplog.text
    run_ranks(worker, num_workers=1)
    assert "checkpoints lack the learning-rate schedule" in caplog.text


@pytest.mark.full(ci=2)
@pytest.mark.parametrize(
    ("habit", "num_reported"), [("counts by itself", 1), ("breaks", 1), ("finishes", 0), ("plain", 0)]
)
def test_a_failed_final_save_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, habit: str, num_reported: int
) -> None:
    reported: list[str] = []
    monkeypatch.setattr("hpcps.checkpoint.client.logger.warning", lambda text, *_: reported.append(text))

    def worker(job: Job) -> None:
        loader, optimizer, model = made(job)
        for _ in range(1) if habit == "counts by itself" else job.epochs(1):
            steps(job, loader, optimizer, model)
            if habit != "plain":
                break
        if habit == "finishes":
            job.finish()

    run_ranks(worker, num_workers=2, config=config_of(tmp_path, every="1h"))
    assert sum("is in no checkpoint" in text for text in reported) == num_reported
    assert len(list(tmp_path.glob("step-*"))) == 1 - num_reported
