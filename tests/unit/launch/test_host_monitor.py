"""The monitor of hosts, with sentinels on this one."""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import sys

import pytest
from lab_hosts import wait_until

from hpcps.launch.host_monitor import HostMonitor
from hpcps.launch.mpirun import Command


@pytest.mark.slow
def test_a_host_is_lost_when_it_freezes_or_dies_and_may_return(tmp_path):
    def command(host):
        login = f"cd {tmp_path} && [ ! -e {host}.away ] && echo $$ >{host}.pid && echo hello"
        return Command(argv=("sh", "-c", f"{login} && exec {sys.executable} -m hpcps.launch.sentinel"))

    def send(host, number):
        os.kill(int((tmp_path / f"{host}.pid").read_text()), number)

    (tmp_path / "d.away").touch()
    returned = queue.Queue()
    monitor = HostMonitor({host: command(host) for host in "abcd"}, os.environ, timeout_s=3, on_return=returned.put)
    with contextlib.closing(monitor):
        assert monitor.alive() == ["a", "b", "c"]
        send("a", signal.SIGUSR1)
        send("b", signal.SIGSTOP)
        (tmp_path / "c.away").touch()
        send("c", signal.SIGKILL)
        assert monitor.alive() == ["a"]
        wait_until(lambda: monitor.silent("abcd") == ["b", "c"], lambda: "a sentinel that never started proves nothing")
        send("b", signal.SIGCONT)
        (tmp_path / "c.away").unlink()
        assert {returned.get(timeout=60), returned.get(timeout=60)} == {"b", "c"}
        assert monitor.alive() == ["a", "b", "c"]
    with contextlib.suppress(ProcessLookupError):
        send("a", 0)
        raise AssertionError("a sentinel has outlived the monitor")
