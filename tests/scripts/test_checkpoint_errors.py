"""Checkpoints that cannot be written or resumed from are reported."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from checkpoint_scripts import NUM_SAMPLES, config_of, made, steps, train
from ranks import run_ranks

from hpcps.checkpoint.feature import CheckpointWriter
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.errors import ConfigError, StorageError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("both_places")


@pytest.fixture(autouse=True)
def fast_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most tests here are about when a checkpoint begins, which waits for the one before to be on the disk."""
    monkeypatch.setattr(os, "fsync", lambda file: None)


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


@pytest.mark.slow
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


def test_a_directory_that_is_lost_before_the_end_fails_the_job(tmp_path: Path) -> None:
    folder = tmp_path / "saved"

    def worker(job: Job) -> None:
        loader, optimizer, model = made(job)
        job.checkpoint(str(folder), every="1h")
        for _ in job.epochs(1):
            steps(job, loader, optimizer, model)
            folder.rename(tmp_path / "moved")
            folder.touch()

    with pytest.raises(StorageError, match="cannot save the final model to .*: File exists"):
        run_ranks(worker, num_workers=1)


def test_a_folder_that_cannot_be_made_is_refused() -> None:
    def worker(job: Job) -> None:
        made(job)
        job.checkpoint("/proc/nowhere")

    with pytest.raises(ConfigError, match="cannot write checkpoints to /proc/nowhere: .*; choose a directory"):
        run_ranks(worker, num_workers=1)
