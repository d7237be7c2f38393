"""Which hosts a restart uses. A shell on this host stands for each."""

from __future__ import annotations

import dataclasses
import os
import queue
from types import SimpleNamespace

import pytest

from hpcps.cli import launch
from hpcps.cli.hosts import Hosts
from hpcps.cli.options import read_request
from hpcps.launch.mpirun import Command
from hpcps.runtime.supervisor import Supervisor

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    """A server on a, workers on b and c, and the spare d. A file HOST.sh runs at each login."""

    def host_command(request, environ, host, argv):
        login = f"cd {tmp_path}; echo hello; [ ! -e {host}.sh ] || . ./{host}.sh"
        return Command(argv=("sh", "-c", f"{login}; echo hpcps-host={host}.site"))

    monkeypatch.setattr("hpcps.cli.hosts.host_command", host_command)
    flags = ["--server-endpoints=a", "--worker-endpoints=b,c", "--set=comm.heartbeat_timeout_s=0.5", "train.py"]
    request = read_request(launch.make_parser(), flags, {})
    return Hosts(dataclasses.replace(request, hosts=tuple("abcd")), os.environ)


@pytest.fixture
def supervisor():
    return Supervisor(3, say=print, heartbeat_timeout_s=2)


def test_a_host_that_refuses_hangs_or_was_silent_is_left_out_until_it_returns(hosts, supervisor, tmp_path):
    def workers():
        return hosts.next_attempt(may_shrink=True).layout.workers

    assert not hosts.check(supervisor)
    (tmp_path / "b.sh").write_text("exit 255")
    assert hosts.check(supervisor) and workers() == ("d", "c")
    (tmp_path / "d.sh").write_text("exec sleep 600")
    assert hosts.check(supervisor) and workers() == ("", "c")
    (tmp_path / "b.sh").unlink()
    supervisor.silent_hosts.add("c.site")
    assert hosts.check(supervisor) and workers() == ("b", "")


def test_hosts_that_cannot_be_checked_count_as_working(hosts, supervisor, tmp_path, capsys):
    for host in "abcd":
        (tmp_path / f"{host}.sh").write_text("exit 1")
    assert not hosts.check(supervisor)
    assert "cannot check the hosts" in capsys.readouterr().err


def test_a_host_without_a_responsive_rank_is_lost_only_if_nothing_starts_there(hosts, supervisor, tmp_path):
    assert not hosts.check(supervisor)
    (tmp_path / "c.sh").write_text("exit 255")
    supervisor.responsive_hosts = lambda: {"a.site"}
    thread = SimpleNamespace(supervisor=supervisor, calls=queue.Queue())
    with hosts.watching(thread):
        thread.calls.get(timeout=60)()
    assert supervisor.silent_hosts == {"c.site"}
