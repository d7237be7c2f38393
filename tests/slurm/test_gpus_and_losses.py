"""One worker per GPU of an allocation, and jobs that continue in their allocation after the loss of a node."""

from __future__ import annotations

import re
import sys

import pytest
from lab_hosts import bring_back, lose, steps_of, wait_until
from launching import ROOT
from slurm import Slurm, start_node
from soak import SOAK

NATIVE = """
import os, socket
import torch
import hpcps.torch as ht
import hpcps.engine.device.devices as devices

class Declared:
    "The GPUs that Slurm shows this task."
    __name__ = "cuda"
    device_count = staticmethod(lambda: len(os.environ["CUDA_VISIBLE_DEVICES"].split(",")))
    set_device = staticmethod(lambda index: None)

devices.accelerator = lambda device=None: Declared() if device is None else None
with ht.init() as job:
    gpu = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(job.device.partition(":")[2])]
    os.write(1, f"worker {job.worker_index} of {job.num_workers} has {socket.gethostname()}/{gpu}\\n".encode())
"""
LIGHTNING = """
import os, socket
import lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, _):
        os.write(1, "".join(f"sample {int(each)}\\n" for each in batch).encode())
        return self.layer(batch).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

gpus = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
trainer = lightning.Trainer(accelerator="cpu", devices=len(gpus), num_nodes=2, strategy="ddp", max_epochs=1, **quiet)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.arange(48.0)[:, None], batch_size=2))
place = f"{socket.gethostname()}/{gpus[trainer.local_rank]}"
os.write(1, f"worker {trainer.global_rank} of {trainer.world_size} has {place}\\n".encode())
"""
FOR_SRUN = """
import os, socket, subprocess
import torch.distributed as dist

slurm = {name.removeprefix("SLURM_"): value for name, value in os.environ.items()}
first = subprocess.check_output(["scontrol", "show", "hostnames", slurm["JOB_NODELIST"]], text=True).split()[0]
rank = int(slurm["NODEID"]) * int(slurm["NTASKS_PER_NODE"]) + int(slurm["LOCALID"])
size = int(slurm["NNODES"]) * int(slurm["NTASKS_PER_NODE"])
dist.init_process_group("gloo", init_method=f"tcp://{first}:29500", rank=rank, world_size=size)
os.write(1, f"worker {rank} of {size} has {socket.gethostname()}\\n".encode())
dist.destroy_process_group()
"""
SIX = [*(f"slurm-8/{gpu}" for gpu in range(4)), "slurm-9/0", "slurm-9/1"]
SURVIVOR = ["--checkpoint-every=5", str(ROOT / "tests" / "net" / "surviving_job.py")]


def submit(slurm: Slurm, *words: str) -> str:
    code, output = slurm.call(sys.executable, "-m", "hpcps", "sbatch", "--parsable", *words)
    assert code == 0, output
    job = output.split()[-1]
    slurm.marks[job] = slurm.run.marks[-1]
    return job


def gpus_of_workers(slurm: Slurm, job: str) -> list[str]:
    assert slurm.wait(job, limit_s=180) == "COMPLETED", slurm.output(job)
    found = sorted(re.findall(r"^worker (\d) of (\d) has (\S+)$", slurm.output(job), re.MULTILINE))
    assert [(int(index), int(size)) for index, size, _ in found] == [(index, len(found)) for index in range(len(found))]
    return [gpu for _, _, gpu in found]


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "-p mixed --gpus-per-task=1 --gpu-bind=none --worker-num=6",
        "-p mixed --gpus-per-task=1 --ntasks=6",
        "-p mixed --gpus=fast:4 : -p mixed --gpus=slow:2",
    ],
)
def test_each_of_four_and_two_gpus_gets_a_worker(slurm: Slurm, flags: str) -> None:
    assert gpus_of_workers(slurm, submit(slurm, *flags.split(), slurm.run.script(NATIVE))) == SIX


@pytest.mark.slow
def test_a_job_that_is_submitted_from_a_step_gets_its_own_tasks(slurm: Slurm) -> None:
    shell = ["srun", "-p", "cpu", "-n1", "--mem-per-cpu=10M", "--mpi=pmix", sys.executable, "-m", "hpcps", "sbatch"]
    code, output = slurm.call(*shell, "--parsable", "-p", "mixed", "--gpus=6", "--mem=100M", slurm.run.script(NATIVE))
    assert code == 0, output
    job = output.split()[-1]
    slurm.marks[job] = slurm.run.marks[-1]
    assert gpus_of_workers(slurm, job) == SIX


@pytest.mark.slow
def test_lightning_trains_each_sample_once_on_four_and_two_gpus(slurm: Slurm) -> None:
    job = submit(slurm, "--ddp", "-p", "mixed", "--gpus=6", slurm.run.script(LIGHTNING))
    assert gpus_of_workers(slurm, job) == SIX
    assert sorted(map(int, re.findall(r"^sample (\d+)$", slurm.output(job), re.MULTILINE))) == list(range(48))


@pytest.mark.slow
def test_a_script_for_srun_finds_its_ranks_beside_a_node_of_servers(slurm: Slurm) -> None:
    nodes = ["-p", "cpu", "-n1", ":", "-p", "gpu", "--nodes=2", "--ntasks-per-node=1", "--gpus-per-node=slow:1"]
    assert gpus_of_workers(slurm, submit(slurm, "--ddp", *nodes, slurm.run.script(FOR_SRUN))) == ["slurm-6", "slurm-7"]


def trains(slurm: Slurm, job: str, attempt: str) -> list[str]:
    wait_until(lambda: len(steps_of(slurm.run.folder, attempt)) >= 12, lambda: slurm.output(job))
    return steps_of(slurm.run.folder, attempt)[0][1:]


def finish(slurm: Slurm, job: str, *nodes: str) -> None:
    try:
        (slurm.run.folder / "hurry").touch()
        assert slurm.wait(job) == "COMPLETED", slurm.output(job)
        assert "the model equals that of plain PyTorch" in slurm.output(job)
    finally:
        for node in nodes:
            bring_back(node)
            start_node(node)
    assert slurm.leaves_nothing(job)


@pytest.mark.slow
def test_a_job_loses_a_worker_and_its_server_and_stays_in_its_allocation(slurm: Slurm) -> None:
    job = submit(slurm, "--restarts=2", "-p", "gpu", "--gpus=4", "--cpus-per-gpu=2", "--server-num=2", *SURVIVOR)
    assert trains(slurm, job, "0.0") == ["slurm-4,slurm-5,slurm-6,slurm-7", "slurm-4,slurm-5"]
    lose("slurm-7", "kill")
    assert trains(slurm, job, "0.1") == ["slurm-4,slurm-5,slurm-6", "slurm-4,slurm-5"]
    lose("slurm-5", "cut")
    assert trains(slurm, job, "0.2") == ["slurm-4,slurm-6", "slurm-4,slurm-6"]
    finish(slurm, job, "slurm-5", "slurm-7")
    assert slurm.facts(job)["Restarts"] == "0"


@pytest.mark.slow
@pytest.mark.parametrize("way", ["kill", "cut"] if SOAK else ["cut"])
def test_a_heterogeneous_job_loses_a_node_of_its_second_component(slurm: Slurm, way: str) -> None:
    job = submit(slurm, "--restarts=1", *["-p", "cpu", "-n1", ":", "-p", "gpu", "--gpus=slow:2"], *SURVIVOR)
    assert trains(slurm, job, "0.0") == ["slurm-6,slurm-7", "slurm-2"]
    lose("slurm-6", way)
    # Slurm requeues such a job once it notices the loss, which in the lab may be before the restart trains.
    said = ("continuing with 1 worker on slurm-7", "REQUEUE")
    wait_until(lambda: any(each in slurm.output(job) for each in said), lambda: slurm.output(job))
    bring_back("slurm-6")
    start_node("slurm-6")
    finish(slurm, job)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["kill", "cut"] if SOAK else ["kill"])
def test_a_job_that_loses_the_node_of_its_launcher_is_requeued(slurm: Slurm, way: str) -> None:
    job = submit(slurm, "--restarts=1", "-p", "gpu", "--gpus=2", *SURVIVOR)
    first = trains(slurm, job, "0.0")[1]
    lose(first, way)
    assert first not in trains(slurm, job, "1.0")[0]
    finish(slurm, job, first)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--batch"]], ids=["ranks", "launch"])
def test_a_ddp_script_gets_the_warning_signal(slurm: Slurm, flags: list[str]) -> None:
    script = (ROOT / "tests" / "net" / "surviving_script.py").read_text()
    handler = "    import signal; signal.signal(signal.SIGUSR1, lambda *_: Path('hurry').touch())\n    dist.init_"
    job = submit(slurm, "--ddp", "-p", "gpu", "--gpus=2", slurm.run.script(script.replace("    dist.init_", handler)))
    trains(slurm, job, "0.0")
    slurm.call("scancel", "--signal=USR1", *flags, job)
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
