"""The failure detector reports dead ranks and hangs, and stays silent when a job ends normally."""

from __future__ import annotations

import asyncio
import gc
import logging
import socket
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

import pytest

import hpcps.runtime.failure_detector as detector_module
from hpcps.launch.handshake import greeting_of
from hpcps.runtime.failure_detector import FailureDetector, JobHooks, position

NAMES = ["server 0 (rank 0 on a)", "worker 0 (rank 1 on b)", "worker 1 (rank 2 on c)"]


made: list[FailureDetector] = []
"""The detectors of the current test; each has threads."""


class Ranks:
    """Three ranks in one process; what they say of the job is in the log."""

    def __init__(self, hosts: list[str], *, deadline_s: float = 60.0) -> None:
        self.ends = [threading.Event() for _ in NAMES]
        self.waits = ["work", "barrier 3", "barrier 4"]
        self.detectors = [FailureDetector(rank, NAMES, hosts=hosts, first=0) for rank in range(3)]
        made.extend(self.detectors)
        for rank, detector in enumerate(self.detectors):
            detector.join(self.detectors[0].address, self.job(rank, deadline_s))

    def job(self, rank: int, deadline_s: float) -> JobHooks:
        return JobHooks(
            deadline_s=deadline_s,
            heartbeat_timeout_s=5.0,
            is_server=rank == 0,
            waits_for=lambda: self.waits[rank],
            resume_hint=lambda: "the same command resumes from step-7",
            end=lambda lost_rank: self.ends[rank].set(),
        )

    def die(self, rank: int) -> None:
        """Close a rank's sockets as the system does."""
        detector = self.detectors[rank]
        detector._done = True
        assert detector._socket is not None
        detector._socket.shutdown(2)


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(detector_module, "_LAUNCHER_S", 0.1)
    monkeypatch.setattr(detector_module, "_POLL_S", 0.2)
    yield
    for detector in reversed(made):
        detector.close()
    made.clear()


def said(caplog: pytest.LogCaptureFixture, text: str) -> bool:
    end_s = time.monotonic() + 10.0
    while time.monotonic() < end_s:
        with suppress(RuntimeError):
            if any(text in record.getMessage() for record in caplog.records):
                return True
        time.sleep(0.01)
    return False


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> pytest.LogCaptureFixture:
    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)
    return caplog


@pytest.mark.parametrize("hosts", [["a", "a", "a"], ["a", "b", "c"]])
def test_a_dead_rank_is_named_and_the_job_ends(log: pytest.LogCaptureFixture, hosts: list[str]) -> None:
    ranks = Ranks(hosts)
    ranks.die(2)
    assert said(
        log,
        "worker 1 (rank 2 on c) was lost (killed, or its host failed); the job ends: the same command resumes from"
        " step-7",
    )
    assert ranks.ends[0].wait(10.0)


def test_the_others_end_when_the_monitoring_rank_is_gone(log: pytest.LogCaptureFixture) -> None:
    ranks = Ranks(["a", "b", "c"])
    monitor = ranks.detectors[0]._monitor
    assert monitor is not None
    while len(monitor._writers) < len(NAMES):
        time.sleep(0.01)
    for writer in list(monitor._writers.values()):
        monitor._loop.call_soon_threadsafe(writer.transport.abort)
    assert said(log, "server 0 (rank 0 on a) was lost")
    assert all(end.wait(10.0) for end in ranks.ends[1:])


def test_a_clean_exit_logs_nothing(log: pytest.LogCaptureFixture) -> None:
    ranks = Ranks(["a", "a", "a"])
    for detector in reversed(ranks.detectors):
        detector.close()
    time.sleep(0.3)
    assert not log.records
    assert not any(end.is_set() for end in ranks.ends)


@pytest.mark.slow
def test_a_hang_is_reported_with_the_location_of_each_rank(
    log: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All ranks share this process with what other tests have left, so what it uses is nobody's work."""
    monkeypatch.setattr(detector_module, "position", lambda job: replace(position(job), cpu_s=0.0, num_blocks=0))
    ranks = Ranks(["a", "a", "a"], deadline_s=12.0)
    assert ranks.ends[0].wait(30.0)
    assert said(log, ") has waited")
    assert said(log, "worker 0 (rank 1 on b):\n")
    assert said(log, "worker 1 (rank 2 on c):\n")
    assert said(log, "test_failure_detector.py")
    assert said(log, "cannot continue: no rank has made progress for")


def test_a_position_names_the_line_of_the_script() -> None:
    here = position(Ranks(["a", "a", "a"]).job(1, 1.0))
    assert here.place.endswith("in test_a_position_names_the_line_of_the_script")
    assert "test_failure_detector.py" in here.place
    assert here.stacks[0].startswith("  MainThread: ")


def test_a_position_keeps_no_local_variable_alive() -> None:
    job = Ranks(["a", "a", "a"]).job(1, 1.0)

    def step() -> weakref.ref:
        gradient = threading.Event()
        position(job)
        return weakref.ref(gradient)

    gc.disable()
    try:
        assert step()() is None
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_rank_that_gave_up_joining_is_not_reported_as_dead(log: pytest.LogCaptureFixture) -> None:
    ranks = Ranks(["a", "a", "a"])
    _, port, host = ranks.detectors[0].address.split(",")
    socket.create_connection((host, int(port))).close()
    with socket.create_connection((host, int(port))) as stranger:
        stranger.sendall("é\n".encode())
    time.sleep(0.5)
    assert not log.records
    assert not any(end.is_set() for end in ranks.ends)


@pytest.mark.parametrize("sent", [b"", b"GET / HT", b"token 1\n"], ids=["silent", "half a line", "wrong token"])
def test_an_unknown_client_is_disconnected_when_the_job_ends(
    log: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    """A task that outlives the monitor's loop would print a traceback when the process exits."""
    monkeypatch.setattr(detector_module, "CONNECT_S", 60.0)
    monkeypatch.setattr(detector_module, "HANDSHAKE_S", 60.0)
    detector = FailureDetector(0, NAMES[:1], hosts=["a"], first=0)
    token, port, host = detector.address.split(",")
    monitor = detector._monitor
    assert monitor is not None
    hooks = JobHooks(deadline_s=60, heartbeat_timeout_s=5, is_server=True, waits_for=str, resume_hint=str, end=print)
    with socket.create_connection((host, int(port)), timeout=10) as stranger:
        stranger.sendall(sent)
        detector.join(detector.address, hooks)  # connections are accepted in order
        detector.close()
        assert not asyncio.all_tasks(monitor._loop)
        assert monitor._loop.is_closed()
        assert stranger.recv(100) == greeting_of(token)
        assert stranger.recv(1) == b""
    assert not log.records
