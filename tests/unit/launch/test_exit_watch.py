"""When ``hpcps launch`` stops waiting for the end of a job, and what it then says."""

from __future__ import annotations

import contextlib
import math
import socket
import sys
import threading
import time

import pytest

from hpcps.cli.child import run_child
from hpcps.errors import ConfigError
from hpcps.launch.exit_report import GIVE_UP, ExitReport
from hpcps.launch.exit_watch import TIMEOUT_VARIABLE, ExitWatch, exit_timeout_s
from hpcps.launch.handshake import greeting_of

LIMIT_S = 0.1


@pytest.fixture
def watched():
    """Return a function that makes a watch of three ranks, which have sent some reports; `exit` closes a connection."""
    with contextlib.ExitStack() as stack:

        def make(*ranks):
            said = []
            watch = ExitWatch(3, limit_s=LIMIT_S, is_local=True, say=said.append)
            stack.callback(watch.close)
            token, port, host = watch.address.split(",")
            connections = [stack.enter_context(socket.create_connection((host, int(port)), 60)) for _ in ranks]
            for connection in connections:
                watch.poll(60)
                assert connection.recv(100) == greeting_of(token)
            for number, (connection, reports) in enumerate(zip(connections, ranks, strict=True)):
                lines = [each for each in reports.split(", ") if each != "exit"]
                own = "0" * len(token) if "stranger" in lines else token
                connection.sendall("\n".join([f"{own} {number} host", *lines, ""]).encode())
                if reports.endswith("exit"):
                    connection.close()
            return watch, said, connections

        yield make


def poll(watch, said, num_lines=1):
    """Poll until the watch has said something, or for three times its limit."""
    for _ in range(30):
        if watch.poll(LIMIT_S / 10) or len(said) >= num_lines:
            break


@pytest.mark.parametrize(
    ("ranks", "code", "text"),
    [
        (["serving 0", "ended 0", "ended 0"], 0, "rank 0 on host is still serving; ranks 1 on host, 2 on host are"),
        (["ended 0, exit", "ended 3", "ended 0, exit"], 3, ": rank 1 on host is closing the job, in Python's shutdown"),
        (["ended 0, exit"] * 3, 0, "all ranks have exited, but the launcher has not"),
        (["serving 0", "aborting 5, exit", "running 0"], 5, "was aborted, but did not end within 0.1 s"),
    ],
)
def test_a_stall_is_named_and_keeps_the_exit_code(watched, ranks, code, text):
    watch, said, _ = watched(*ranks)
    poll(watch, said)
    assert watch.is_overdue and watch.code == code
    assert len(said) == 1 and text in said[0] and said[0].endswith(f"exit code {code}")


@pytest.mark.parametrize(
    "ranks",
    [
        ["ended 0", "ended 0", "running 0"],
        ["saving 0", "ended 0", "ended 0"],
        ["serving 0", "closing 0", "running 0"],
        ["ended 0", "ended 0", "running 0, exit"],
        ["ended 0", "ended 0"],
        ["ended 0", "ended 0", "stranger, aborting 1"],
    ],
    ids=["a script", "a checkpoint", "a late worker", "exec", "an unreachable rank", "a wrong token"],
)
def test_work_that_may_remain_has_no_limit(watched, ranks):
    watch, said, _ = watched(*ranks)
    poll(watch, said)
    assert not watch.is_overdue and not said


@pytest.mark.parametrize(("report", "code"), [(b"ended 0\n", 0), (b"", 1)], ids=["goes on", "is stuck"])
def test_a_script_that_waits_for_the_job_to_close_is_told_to_go_on(watched, report, code):
    watch, said, connections = watched("serving 0, closing 0", "ended 0", "closing 0")
    poll(watch, said)
    assert not watch.is_overdue and "the scripts go on" in said[0]
    assert connections[2].recv(1) == GIVE_UP
    connections[2].sendall(report)
    poll(watch, said, 2)
    assert watch.is_overdue and watch.code == code


def test_a_server_reports_the_end_of_its_checkpoint():
    said = []
    is_saving = threading.Event()
    is_saving.set()
    with contextlib.closing(ExitWatch(2, limit_s=LIMIT_S, is_local=True, say=said.append)) as watch:
        server = ExitReport()
        server.serve(is_saving.is_set)
        worker = ExitReport()
        worker.end(4)
        for rank, report in enumerate([server, worker]):
            report.connect(watch.address, rank=rank)
        end_s = time.monotonic() + 60
        while not watch.code and time.monotonic() < end_s:
            watch.poll(LIMIT_S)
        poll(watch, said)
        assert not said
        is_saving.clear()
        while not watch.poll(LIMIT_S) and time.monotonic() < end_s:
            pass
    assert watch.code == 4 and "still serving" in said[0]


LAUNCHER = """
import os, signal, socket, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN if sys.argv[2] == "deaf" else signal.SIG_DFL)
token, port, host = sys.argv[1].split(",")
with socket.create_connection((host, int(port))) as connection:
    connection.recv(100)
    connection.sendall(f"{token} 0 host\\nended 3\\n".encode())
signal.pause()
"""


@pytest.mark.parametrize("kind", ["plain", pytest.param("deaf", marks=pytest.mark.slow)])
def test_a_launcher_that_outlives_its_ranks_is_ended(kind):
    said = []
    with contextlib.closing(ExitWatch(1, limit_s=LIMIT_S, is_local=True, say=said.append)) as watch:
        assert run_child([sys.executable, "-S", "-c", LAUNCHER, watch.address, kind], {}, watch=watch) == (3, False)
    assert "but the launcher has not" in said[0]


def test_the_limit_can_be_set():
    assert [exit_timeout_s({TIMEOUT_VARIABLE: text}) for text in ("", "2.5", "inf")] == [30, 2.5, math.inf]
    for text in ("0", "-1", "nan", "1min"):
        with pytest.raises(ConfigError, match=f"cannot accept {TIMEOUT_VARIABLE}='{text}': need seconds above 0"):
            exit_timeout_s({TIMEOUT_VARIABLE: text})
