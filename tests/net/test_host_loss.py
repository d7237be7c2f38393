"""Jobs with --restarts that lose hosts. It needs five nodes: inside.sh STACK 5 python -m pytest THIS_FILE."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_hosts import bring_back, lose, steps_of, wait_until
from launching import RunMpi
from soak import SOAK

pytestmark = pytest.mark.skipif("HPCPS_TEST_SSH" not in os.environ, reason="there is no lab: run make test-net")

HERE = Path(__file__).parent
LAB = os.environ.get("HPCPS_NET_NAME", "hpcps")
A, B, C, D = (f"{LAB}-{number}" for number in (2, 3, 4, 5))
"""The launcher runs on a host without a rank."""
NATIVE = ["--checkpoint-dir=saved", "--checkpoint-every=5", str(HERE / "surviving_job.py")]
SCRIPT = str(HERE / "surviving_script.py")


class Launch:
    def __init__(self, folder: Path) -> None:
        self.run = RunMpi(folder)

    def start(self, *words: str) -> None:
        ssh = os.environ["HPCPS_TEST_SSH"]
        environ = {"PRTE_MCA_plm_ssh_agent": ssh, "HYDRA_LAUNCHER": "ssh", "HYDRA_LAUNCHER_EXEC": ssh}
        environ |= {"OMPI_MCA_mpi_yield_when_idle": "1", "GLOO_SOCKET_IFNAME": "eth0"}
        self.child, self.mark = self.run.start([sys.executable, "-m", "hpcps", "launch", *words], environ)

    def trains(self, attempt: int, num_steps: int = 12) -> list[str]:
        """Wait for some steps of an attempt; what the first one has noted after its time."""

        def steps() -> list[list[str]]:
            return steps_of(self.run.folder, f"0.{attempt}")

        wait_until(lambda: len(steps()) >= num_steps or self.child.poll() is not None, self.run.output)
        assert len(steps()) >= num_steps, self.run.output()
        return steps()[0][1:]

    def finish(self, code: int = 0) -> str:
        (self.run.folder / "hurry").touch()
        job = self.run.finish(self.child, self.mark, timeout_s=120)
        assert (job.rc == 0) == (code == 0), job.output
        for host in (A, B, C, D):
            bring_back(host)
        assert job.wait_until_gone(20) == []
        return job.output


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Launch]:
    found = Launch(tmp_path)
    yield found
    for host in (A, B, C, D):
        bring_back(host)
    found.run.end()


def test_a_job_continues_without_its_first_server_and_a_frozen_worker(launch: Launch) -> None:
    placed = [f"--server-endpoints={A}", f"--worker-endpoints={B},{C},{D}", "--capacity-prior=3:2:1"]
    launch.start("--restarts=2", *placed, *NATIVE)
    assert launch.trains(0) == [f"{B},{C},{D}", A, "3:2:1"]
    lose(A, "cut")
    assert launch.trains(1) == [f"{B},{C},{D}", B, "3:2:1"]
    lose(C, "freeze")
    assert launch.trains(2) == [f"{B},{D}", B, "3:1"]
    output = launch.finish()
    assert output.count("resuming from") == 2 and "the model equals that of plain PyTorch" in output
    assert "for the lock" not in output


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_job_survives_one_loss_after_another_of_hosts_that_return(launch: Launch) -> None:
    hosts = [A, B, C]
    num_losses = 18 if SOAK else 4
    launch.start(f"--restarts={num_losses}", f"--server-endpoints={A}", f"--worker-endpoints={A},{B},{C}", *NATIVE)
    launch.trains(0)
    for count in range(num_losses):
        victim = hosts[count % 3]
        lose(victim, ("kill", "cut")[count % 2])
        workers, _ = launch.trains(count + 1)
        assert workers.split(",") == [host for host in hosts if host != victim], launch.run.output()
        bring_back(victim)
    assert "the model equals that of plain PyTorch" in launch.finish()


@pytest.mark.slow
def test_a_ddp_script_takes_a_spare_host_and_shrinks_only_to_its_minimum(launch: Launch) -> None:
    flags = ["--restarts=5", "--nnodes=1:2", f"--worker-endpoints={A},{B},{C}", "--set=comm.heartbeat_timeout_s=4"]
    launch.start(*flags, SCRIPT)
    assert launch.trains(0) == [f"{A},{B}", "1"]
    lose(A, "kill")
    workers, step = launch.trains(1)
    assert (workers, int(step) > 12) == (f"{C},{B}", True)
    lose(B, "kill")
    assert launch.trains(2)[0] == C
    launch.finish()


@pytest.mark.slow
def test_a_ddp_script_keeps_its_world_size_without_a_range_of_hosts(launch: Launch) -> None:
    placed = [f"--server-endpoints={A}", f"--worker-endpoints={A},{B}", "--set=comm.heartbeat_timeout_s=2"]
    launch.start("--ddp", "--restarts=5", *placed, SCRIPT)
    launch.trains(0)
    lose(B, "kill")
    assert "it needs workers on 2 hosts; allow fewer with --nnodes MIN:MAX" in launch.finish(code=1)


@pytest.mark.slow
def test_a_job_without_restarts_fails_when_a_host_dies(launch: Launch) -> None:
    launch.start(f"--server-endpoints={A}", f"--worker-endpoints={B}", "--set=comm.heartbeat_timeout_s=2", *NATIVE)
    launch.trains(0)
    lose(A, "kill")
    launch.finish(code=1)
