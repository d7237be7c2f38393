"""Ranks and their supervisor over real connections, within this process."""

from __future__ import annotations

import contextlib
import gc
import math
import queue
import socket
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest
from lab_hosts import wait_until

from hpcps.cli.attempts import exit_timeout_s
from hpcps.cli.child import run_child
from hpcps.errors import ConfigError
from hpcps.runtime import supervisor_link
from hpcps.runtime.supervisor import TIMEOUT_VARIABLE, Supervisor, SupervisorThread
from hpcps.runtime.supervisor_link import Member, SupervisorLink, read_position
from hpcps.runtime.supervisor_protocol import LOST, JobStart, Stage, Status, connect, greeting_of

JOB = JobStart(("a",), ("a",), deadline_s=60, heartbeat_timeout_s=60, saves=True)


@pytest.fixture
def said():
    return []


@pytest.fixture
def thread(said):
    supervisor = Supervisor(1, say=said.append, heartbeat_timeout_s=60, exit_limit_s=0.1)
    with contextlib.closing(SupervisorThread(supervisor, is_local=True)) as made:
        yield made


def frame(message):
    data = msgspec.msgpack.encode(message)
    return len(data).to_bytes(4, "big") + data


def joined(thread, monkeypatch, **hooks):
    """A server in a job, and a queue of what it does."""
    monkeypatch.setattr(supervisor_link, "interrupts", SimpleNamespace(discard=lambda: None))
    monkeypatch.setattr(supervisor_link, "LAUNCHER_S", 0.01)
    monkeypatch.setattr(supervisor_link, "_REPORT_S", 0.01)
    done = queue.Queue()
    link = SupervisorLink()
    link.end_job = done.put
    link.connect(thread.address, rank=0, name="hpcps launch")
    assert link.is_connected
    link.send(JOB)
    hooks = {"waits_for": str, "checkpoint_dir": lambda: "\udcff", "num_steps": int, "is_saving": bool, **hooks}
    channel = SimpleNamespace(rank=0)
    link.join(Member(channel=channel, job=JOB, role="server", on_supervisor_lost=lambda: done.put("lost"), **hooks))
    wait_until(lambda: thread.supervisor.open_job, lambda: "the rank did not join")
    return link, done


def test_a_local_supervisor_listens_on_loopback_only(thread):
    assert thread._listener.getsockname()[0] == "127.0.0.1"


def test_a_rank_ends_itself_without_its_supervisor(thread, monkeypatch):
    thread.start()
    _, done = joined(thread, monkeypatch)
    thread.close()
    assert {done.get(timeout=60), done.get(timeout=60)} == {"lost", LOST}


def test_a_rank_that_announces_its_abort_is_not_lost(thread, said, monkeypatch):
    thread.start()
    link, done = joined(thread, monkeypatch)
    link.announce_abort(3)
    assert done.get(timeout=60) == 3
    link._disconnect()
    thread.close()
    assert thread.supervisor.code == 3 and not any("lost" in line for line in said)


def test_a_server_reports_the_start_and_the_end_of_a_checkpoint(thread, monkeypatch):
    thread.start()
    is_saving = threading.Event()
    joined(thread, monkeypatch, is_saving=is_saving.is_set)
    (peer,) = thread.supervisor._peers
    for change, stage in ((is_saving.set, Stage.SAVING), (is_saving.clear, Stage.SERVING)):
        change()
        wait_until(lambda stage=stage: peer.status.stage is stage, lambda: peer.status)


@pytest.mark.parametrize(
    "sent",
    [
        lambda token: b"0" * len(token) + frame(Status(stage=Stage.ABORTING, code=1)),
        lambda token: token + (1 << 30).to_bytes(4, "big"),
        lambda token: token + frame({"type": "Status", "rank": "none"}),
        lambda token: token + b"\0\0\0\1\xc1",
    ],
    ids=["wrong token", "too long", "wrong type", "no MessagePack"],
)
def test_an_invalid_client_is_dropped_and_changes_nothing(thread, said, sent):
    thread.start()
    token, port, host = thread.address.split(",")
    with socket.create_connection((host, int(port)), timeout=60) as client:
        assert client.recv(100) == greeting_of(token)
        client.sendall(sent(token.encode()))
        assert client.recv(1) == b""
    thread.close()
    assert (said, thread.supervisor.abort) == ([], None)


def test_a_rank_tells_the_supervisor_of_another_job_nothing():
    with socket.create_server(("127.0.0.1", 0)) as other, ThreadPoolExecutor(1) as pool:
        client = pool.submit(connect, f"token,{other.getsockname()[1]},127.0.0.1")
        with other.accept()[0] as accepted:
            accepted.sendall(greeting_of("another token"))
            assert accepted.recv(100) == b""
        with pytest.raises(OSError, match="none of its addresses"):
            client.result()


LAUNCHER = """
import signal, socket, sys
token, port, host = sys.argv[1].split(",")
with socket.create_connection((host, int(port))) as connection:
    connection.recv(100)
    connection.sendall(token.encode() + bytes.fromhex(sys.argv[2]))
    connection.shutdown(socket.SHUT_WR)
    connection.recv(1)
exec(sys.argv[3])
"""


@pytest.mark.parametrize(
    ("status", "then", "code"),
    [
        (Status(stage=Stage.ENDED, code=3), "signal.pause()", 3),
        pytest.param(
            Status(stage=Stage.ENDED), "signal.signal(15, signal.SIG_IGN); signal.pause()", 0, marks=pytest.mark.slow
        ),
        (Status(stage=Stage.ENDED, code=85), "signal.raise_signal(signal.SIGABRT)", 85),
        (Status(role="worker"), "sys.exit(0)", LOST),
        (Status(role="worker"), "sys.exit(7)", 7),
        (Status(stage=Stage.ABORTING, code=11), "sys.exit(11)", 11),
    ],
    ids=["stalls", "is deaf", "crashes", "hides a loss", "has the code of a script's abort", "passes a code on"],
)
def test_the_supervisor_corrects_the_launcher(thread, status, then, code):
    words = [sys.executable, "-S", "-c", LAUNCHER, thread.address, frame(status).hex(), then]
    assert run_child(words, {}, thread=thread)[0] == code


def test_the_exit_limit_can_be_set():
    assert [exit_timeout_s({TIMEOUT_VARIABLE: text}) for text in ("", "2.5", "inf")] == [30, 2.5, math.inf]
    for text in ("0", "-1", "nan", "1min"):
        with pytest.raises(ConfigError, match=f"cannot accept {TIMEOUT_VARIABLE}='{text}': need seconds above 0"):
            exit_timeout_s({TIMEOUT_VARIABLE: text})


def test_a_position_names_the_line_of_the_script():
    here = read_position(waits_for="", is_server=False)
    assert here.place.endswith("in test_a_position_names_the_line_of_the_script") and __file__ in here.place
    assert here.stacks[0].startswith("  MainThread: ")


def test_a_position_keeps_no_local_variable_alive():
    def step():
        gradient = threading.Event()
        read_position(waits_for="", is_server=False)
        return weakref.ref(gradient)

    gc.disable()
    try:
        assert step()() is None
    finally:
        gc.enable()
