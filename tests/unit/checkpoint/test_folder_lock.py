"""The lock of a checkpoint directory: a live holder keeps it and a dead one loses it, on this host or another."""

from __future__ import annotations

import errno
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hpcps.checkpoint import lock
from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.checkpoint.lock import LOCK_NAME, DirectoryLock
from hpcps.errors import ConfigError

IN_USE = r"in use by another job \(process \d+ on .*\); give each job its own --checkpoint-dir"
HOLDER = """
import os, pathlib, sys
from hpcps.checkpoint.lock import DirectoryLock
DirectoryLock(pathlib.Path(sys.argv[1])).acquire()
if os.fork() == 0:
    print("locked", flush=True)
sys.stdin.read()
"""


class Clock:
    """Stands in for ``time``: only the sleeps of a waiting job advance it."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.meanwhile: Callable[[], None] = lambda: None

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        self.meanwhile()


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock]:
    clock = Clock()
    monkeypatch.setattr(lock, "time", clock)
    monkeypatch.setattr(lock, "RENEW_S", 1e6)
    monkeypatch.delenv("PMIX_NAMESPACE", raising=False)
    before = set(lock._held)
    yield clock
    for each in lock._held - before:
        each.release()


@pytest.fixture
def on_two_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "_identify", lambda pid: "")


def held_by_another_thread(folder: Path) -> DirectoryLock:
    made: list[DirectoryLock] = []
    thread = threading.Thread(target=lambda: made.append(DirectoryLock(folder)))
    thread.start()
    thread.join()
    made[0].acquire()
    return made[0]


def test_a_second_job_is_refused_until_the_first_releases(tmp_path: Path) -> None:
    first = held_by_another_thread(tmp_path)
    with pytest.raises(ConfigError, match=IN_USE):
        DirectoryLock(tmp_path).acquire()
    first.confirm()
    first.release()
    assert list(tmp_path.iterdir()) == []
    second = DirectoryLock(tmp_path)
    second.acquire()
    second.confirm()


def test_a_killed_job_is_succeeded_at_once_though_its_forked_child_lives(tmp_path: Path, clock: Clock) -> None:
    words = [sys.executable, "-c", HOLDER, str(tmp_path)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout.readline() == "locked\n"
        with pytest.raises(ConfigError, match=f"process {holder.pid} on"):
            DirectoryLock(tmp_path).acquire()
        holder.kill()
        holder.wait()
        clock.now_s = 0.0
        successor = DirectoryLock(tmp_path)
        successor.acquire()
        successor.confirm()
        assert clock.now_s == 0.0


def test_a_job_that_is_exiting_is_waited_for(tmp_path: Path, clock: Clock) -> None:
    clock.meanwhile = held_by_another_thread(tmp_path).release
    successor = DirectoryLock(tmp_path)
    successor.acquire()
    successor.confirm()
    assert 0 < clock.now_s < lock.GRACE_S


@pytest.mark.usefixtures("on_two_hosts")
def test_a_lease_that_is_renewed_holds_between_hosts(tmp_path: Path, clock: Clock) -> None:
    first = held_by_another_thread(tmp_path)
    clock.meanwhile = first.confirm
    with pytest.raises(ConfigError, match=IN_USE):
        DirectoryLock(tmp_path).acquire()
    first.confirm()


@pytest.mark.usefixtures("on_two_hosts")
def test_a_holder_that_dies_while_its_successor_waits_does_not_block_it(tmp_path: Path, clock: Clock) -> None:
    dying = held_by_another_thread(tmp_path)
    clock.meanwhile = lambda: dying.confirm() if clock.now_s < lock.GRACE_S - 1 else None
    successor = DirectoryLock(tmp_path)
    successor.acquire()
    successor.confirm()
    assert clock.now_s > lock.EXPIRY_S + 1


@pytest.mark.usefixtures("on_two_hosts")
@pytest.mark.parametrize("is_alive", [True, False])
def test_a_lease_that_is_private_to_another_user_holds_only_while_it_is_renewed(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, is_alive: bool
) -> None:
    def refuse(_: Path) -> bytes:
        raise PermissionError(errno.EACCES, "Permission denied")

    path = tmp_path / LOCK_NAME
    path.touch()
    monkeypatch.setattr(Path, "read_bytes", refuse)
    successor = DirectoryLock(tmp_path)
    if is_alive:
        clock.meanwhile = lambda: os.utime(path, (0, int(clock.now_s)))
        with pytest.raises(ConfigError, match="in use by another job"):
            successor.acquire()
    else:
        successor.acquire()
        assert json.loads(path.read_text())["pid"] == os.getpid()


def test_the_holder_renews_its_lease_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "RENEW_S", 0.001)
    DirectoryLock(tmp_path).acquire()
    renewed, pwrite = threading.Event(), os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda *arguments: (pwrite(*arguments), renewed.set()))
    assert renewed.wait(60)


@pytest.mark.usefixtures("on_two_hosts")
@pytest.mark.parametrize("successor_has_finished", [False, True])
def test_an_expired_lease_is_taken_over_and_its_holder_writes_no_more(
    tmp_path: Path, clock: Clock, successor_has_finished: bool
) -> None:
    suspended = CheckpointDirectory(tmp_path)
    thread = threading.Thread(target=suspended.lock)
    thread.start()
    thread.join()
    place = suspended.create_partial(1)
    successor = DirectoryLock(tmp_path)
    successor.acquire()
    assert clock.now_s >= lock.EXPIRY_S
    if successor_has_finished:
        successor.release()
    with pytest.raises(OSError, match="another job.* took over the directory"):
        suspended.commit(place, 1, [], {})
    with pytest.raises(OSError, match="another job.* took over the directory"):
        suspended.create_partial(2)
    suspended.unlock()
    assert (tmp_path / LOCK_NAME).exists() != successor_has_finished


@pytest.mark.parametrize(("mpi_job", "waits"), [("this", False), ("other", True)])
def test_the_survivors_of_a_job_do_not_wait_for_its_dead_server(
    tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch, mpi_job: str, waits: bool
) -> None:
    monkeypatch.setenv("PMIX_NAMESPACE", "this")
    lease = {"token": "t", "host": "elsewhere", "pid": 7, "process": "another kernel", "mpi_job": mpi_job}
    (tmp_path / LOCK_NAME).write_text(json.dumps(lease))
    survivor = DirectoryLock(tmp_path)
    survivor.acquire()
    survivor.confirm()
    assert (clock.now_s > 0) == waits


@pytest.mark.parametrize("content", [b"", b'{"token": "t', b"[1]", b"\xff\x00"])
def test_a_torn_lock_file_expires(tmp_path: Path, content: bytes) -> None:
    (tmp_path / LOCK_NAME).write_bytes(content)
    DirectoryLock(tmp_path).acquire()
    assert json.loads((tmp_path / LOCK_NAME).read_bytes())["pid"] == os.getpid()


def test_a_job_that_was_never_closed_yields_to_the_next_of_its_thread(tmp_path: Path) -> None:
    abandoned, rerun = DirectoryLock(tmp_path), DirectoryLock(tmp_path)
    abandoned.acquire()
    rerun.acquire()
    rerun.confirm()
    with pytest.raises(OSError, match="has released the directory"):
        abandoned.confirm()


def test_a_recreated_folder_is_locked_again(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    first = held_by_another_thread(folder)
    shutil.rmtree(folder)
    folder.mkdir()
    first.confirm()
    with pytest.raises(ConfigError, match=IN_USE):
        DirectoryLock(folder).acquire()
