"""Endpoints by name and by address. The resolver and the other hosts are mocks: nothing is looked up or contacted."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest
from rank_facts import ranks_on

from hpcps.cli import launch, launch_command
from hpcps.cli.implied_flags import read_launch_request
from hpcps.cli.launch_command import job_command
from hpcps.cli.main import main
from hpcps.core.config import RunConfig
from hpcps.errors import LaunchError
from hpcps.launch import host_identity
from hpcps.launch.host_identity import Identity, locate_endpoints
from hpcps.launch.mpirun import Launcher
from hpcps.policy.placement import choose_roles

LOOPBACK = ("127.0.0.1", "::1")
ADDRESSES = {"a": ("192.0.2.1", "2001:db8::1"), "b": ("192.0.2.2", "192.0.2.102", "2001:db8::2"), "c": ("192.0.2.3",)}
NAMES = {"localhost": "127.0.0.1", "b.example": "192.0.2.2", "b-ib": "192.0.2.102"}
NAMES |= {host: own[0] for host, own in ADDRESSES.items()}
SLURM = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "a,b,c", "SLURM_JOB_NUM_NODES": "3"}


class Network:
    """Three hosts; the command is typed on ``a``. Only ssh knows ``nick``, and ``clone`` has the hostname of ``c``."""

    def __init__(self) -> None:
        self.here = "a"
        self.asked = []
        self.kind = "openmpi5"

    def resolve(self, host):
        return [NAMES[host]] if host in NAMES else [host] if host[0].isdigit() or ":" in host else []

    def on(self, host, function, *arguments, **options):
        self.here = host
        try:
            return function(*arguments, **options)
        finally:
            self.here = "a"

    def ask(self, request, environ, hosts, _flag, _module, *about):
        self.asked += hosts
        outputs = dict.fromkeys(hosts, "----\nssh: no route\n")
        for name in hosts:
            for host, own in ADDRESSES.items():
                if NAMES.get("c" if name == "nick" else name, name) in own:
                    outputs[name] = f"Welcome\n{self.on(host, host_identity.own_identity, about).encode()}\n"
            if name == "clone":
                outputs[name] = Identity("c", ("192.0.2.4",)).encode()
        return outputs

    def locate(self, endpoints, hosts, environ):
        """What the last rank finds, after the others have sent their claims."""
        texts = []

        def gather(text):
            texts.append(text)
            return texts if len(texts) == len(hosts) else [""] * len(hosts)

        for rank, host in enumerate(hosts):
            found = self.on(host, locate_endpoints, endpoints, environ, hosts=hosts, rank=rank, gather=gather)
        return "".join(found)


@pytest.fixture
def network(monkeypatch, tmp_path):
    net = Network()
    monkeypatch.setattr(socket, "gethostname", lambda: net.here)
    monkeypatch.setattr(host_identity, "addresses_of", net.resolve)
    monkeypatch.setattr(host_identity, "name_of", lambda address: {"2001:db8::2": "b.example"}.get(address, ""))
    monkeypatch.setattr(host_identity, "host_addresses", lambda: ADDRESSES[net.here])
    monkeypatch.setattr(host_identity, "_is_own_address", lambda text: text in (*LOOPBACK, *ADDRESSES[net.here]))
    monkeypatch.setattr(launch_command, "ask_hosts", net.ask)
    monkeypatch.setattr(
        "hpcps.launch.mpirun.find_launcher", lambda *_, **__: Launcher(kind=net.kind, path="launcher", version="")
    )
    monkeypatch.setattr("hpcps.cli.attempts.run_attempts", lambda *_: pytest.fail("ranks were started"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    return net


def words(servers, workers, *more):
    return [*more, "--server_endpoints", servers, "--worker_endpoints", workers, "train.py"]


def command_of(arguments, environ):
    request, _ = read_launch_request(launch.make_parser(), arguments, environ)
    return job_command(launch_command.check_endpoints(request, environ), environ)


@pytest.mark.parametrize("kind", ["openmpi5", "mpich"])
@pytest.mark.parametrize(
    ("server", "workers", "slots", "hosts"),
    [
        ("127.0.0.1:1", "localhost:2,[::1]:3,A,2001:db8::1", "a:5", "aaaaa"),
        ("192.0.2.3:1", "192.0.2.2:1,192.0.2.2:2,192.0.2.1:1", "192.0.2.3:1,192.0.2.2:2,192.0.2.1:1", "cbba"),
        ("b-ib", "nick,c,b,[2001:db8::2]:1,192.0.2.102", "nick:2,b:4", "bccbbb"),
    ],
)
def test_the_launcher_gets_each_host_once_and_the_ranks_find_it(network, kind, server, workers, slots, hosts):
    network.kind = kind
    command = command_of(words(server, workers), {})
    assert slots in command.argv
    assert network.locate([server, *workers.split(",")], hosts, command.env) == hosts


def test_srun_gets_the_names_of_the_nodes(network):
    network.kind = "srun"
    assert "--nodelist=c,b,a" in command_of(words("C", "b.example:1,a"), SLURM).argv
    assert network.asked == []
    assert "--nodelist=a,c,b,b" in command_of(words("localhost", "192.0.2.3:1,b-ib,2001:db8::2"), SLURM).argv


def test_a_ddp_script_reaches_its_first_worker_by_the_address(network):
    assert command_of(words("a", "192.0.2.2,c"), {}).env["MASTER_ADDR"] == "192.0.2.2"
    assert "MASTER_ADDR" not in command_of(words("a", "192.0.2.2,c"), {"MASTER_ADDR": "b-ib"}).env


def test_a_spare_host_may_be_down(network):
    assert "a:1,b:1" in command_of(words("a", "b,down", "--nnodes=1", "--nproc-per-node=1", "--restarts=1"), {}).argv
    assert network.asked == ["b"]


@pytest.mark.parametrize(
    ("workers", "environ", "code", "text"),
    [
        ("ip1:port1", {}, 2, "cannot read endpoint 'ip1:port1': need host or host:port"),
        ("0.0.0.0:1", {}, 2, "0.0.0.0 is no single host"),
        ("b,typo,192.0.2.9", {}, 1, "cannot start a process on typo, 192.0.2.9: the name typo does not resolve"),
        ("192.0.2.9", {}, 1, "on 192.0.2.9: the launcher gave 'ssh: no route'; correct the endpoints"),
        ("[2001:db8::9]:1", {}, 2, "mpirun takes no IPv6 address, and this one has no name"),
        ("c,clone", {}, 1, "cannot tell the hosts c and clone apart"),
        ("192.0.2.9:1", SLURM, 2, "need a name or an address of one of the Slurm job's nodes a,b,c"),
        ("192.0.2.9:1", {**SLURM, "SLURM_JOB_NODELIST": "a,down"}, 1, "asking down gave 'ssh: no route'"),
    ],
)
def test_a_wrong_endpoint_starts_no_rank(network, capsys, workers, environ, code, text):
    assert launch.main(words("a", workers), environ) == code
    assert text in capsys.readouterr().err


def test_hpcps_run_refuses_a_malformed_endpoint(network, capsys):
    assert main(["run", *words("a", "b:port")]) == 2
    assert "cannot read endpoint 'b:port'" in capsys.readouterr().err


def test_ranks_of_another_launcher_claim_their_endpoints(network):
    assert network.locate(["192.0.2.3:1", "b-ib", "[2001:db8::1]:2", "B.example", "x"], "abbc", {}) == "cbabx"
    assert network.locate(["localhost", "::1"], "bb", {}) == "bb"
    with pytest.raises(LaunchError, match="both a and b have that name or address"):
        network.locate(["127.0.0.1:1"], "ab", {})


def test_each_host_gets_the_workers_that_are_named():
    ranks = ranks_on(dict.fromkeys("ab", (0, 0)), "aabb")
    config = RunConfig(worker_num=3, worker_endpoints=tuple("aab"))
    assert choose_roles(ranks, config).roles.servers == (2,)
    with pytest.raises(LaunchError, match=r"cannot place 2 workers on 'a', .* it has ranks for 1"):
        choose_roles(ranks, config.replace(server_endpoints=("a",)))


def test_a_host_says_who_it_is():
    output = subprocess.check_output([sys.executable, "-m", host_identity.__name__, *LOOPBACK], text=True)
    identity = Identity.find(output)
    assert (identity.hostname, identity.claimed) == (socket.gethostname(), LOOPBACK)
