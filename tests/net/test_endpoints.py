"""Endpoints as addresses, over several hosts. It needs five nodes: inside.sh STACK 5 python -m pytest THIS_FILE."""

from __future__ import annotations

import os
import re
import sys

import pytest
from launching import ROOT, RunMpi

from hpcps.cli.main import main
from hpcps.telemetry.reader import read_run

pytestmark = pytest.mark.skipif("HPCPS_TEST_SSH" not in os.environ, reason="there is no lab: run make test-net")

LAB = os.environ.get("HPCPS_NET_NAME", "hpcps")
NET = os.environ.get("HPCPS_NET_PREFIX", "10.213.77")
HPCPS = [sys.executable, "-m", "hpcps"]
EMPTY = "import hpcps\nwith hpcps.init():\n    pass\n"


@pytest.fixture
def run(tmp_path):
    runner = RunMpi(tmp_path)
    runner.script(EMPTY, "empty.py")
    ssh = os.environ["HPCPS_TEST_SSH"]
    environ = {"PRTE_MCA_plm_ssh_agent": ssh, "HYDRA_LAUNCHER": "ssh", "HYDRA_LAUNCHER_EXEC": ssh}
    environ |= {"OMPI_MCA_mpi_yield_when_idle": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    environ |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    yield lambda *words: runner.finish(*runner.start(words, environ), timeout_s=200)
    runner.end()


def nodes_of(job):
    """The numbers of the servers' nodes and of the workers' nodes, in rank order."""
    assert job.rc == 0, job.output
    ranks = sorted(read_run(job.folder / "hpcps-run").runs, key=lambda each: each.rank)
    return ["".join(each.host[-1] for each in ranks if each.role == role) for role in ("server", "worker")]


def test_roles_land_on_their_hosts(run):
    flags = [f"--server_endpoints={LAB}-3", f"--worker_endpoints={NET}.3:1,127.0.0.1:1"]
    assert nodes_of(run(*HPCPS, "launch", *flags, "empty.py")) == ["3", "31"]


def test_a_missing_host_starts_no_rank(run):
    job = run(*HPCPS, "launch", f"--server_endpoints={NET}.2:1", f"--worker_endpoints={NET}.99:1", "empty.py")
    assert job.rc == 1 and f"cannot start a process on {NET}.99: " in job.output, job.output
    assert "no such node" in job.output and not (job.folder / "hpcps-run").exists()


@pytest.mark.slow
def test_ranks_of_a_plain_mpirun_find_their_addresses(run):
    flags = [f"--server_endpoints={NET}.3:1", f"--worker_endpoints={NET}.2:1"]
    job = run("mpirun", "--host", f"{LAB}-2,{LAB}-3", "-n", "2", *HPCPS, "run", *flags, "empty.py")
    assert nodes_of(job) == ["3", "2"]


@pytest.mark.slow
def test_six_workers_and_two_servers_in_hybrid_mode(run, capsys):
    flags = ["--worker_num=6", "--server_num=2", "--heterogeneous", "--sync_mode=hybrid", "--sync_group_size=3"]
    flags += ["--worker_endpoints", ",".join(f"{NET}.{node}:{7001 + index}" for index, node in enumerate("222333"))]
    flags += ["--server_endpoints", f"{NET}.4:7011,{NET}.5:7011"]
    flags += ["--emulate-speeds=3:3:3:1:1:1", "--emulate-sample-s=0.002"]
    job = run(*HPCPS, "launch", *flags, str(ROOT / "examples" / "digits.py"), "--epochs", "8")
    assert nodes_of(job) == ["45", "222333"]
    assert main(["report", str(job.folder / "hpcps-run")]) == 0
    text = capsys.readouterr().out
    assert re.search(r"step times: \d.*\n.* servers' queue length: .*\n.* gain over equal batches: \d", text), text
