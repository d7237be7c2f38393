"""The Trainer of transformers 4.48, which normalizes its loss otherwise than that of 5.x, beside torchrun."""

import sys
from pathlib import Path

import pytest
import torch
from launching import REFERENCE_RUN, STARTUP, RunMpi
from program_runs import OFFLINE

SCRIPT = str(Path(__file__).with_name("old_trainer.py"))
LIMIT_S = 280
TORCHRUN = (
    "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--nproc-per-node=2",
    "--local-addr=127.0.0.1", REFERENCE_RUN,
)  # fmt: skip
HPCPS = (
    "hpcps", "launch", "--ddp", "--worker-num=2", "--capacity-prior=3:1", "--set=capacity.rebalance=off",
    "--set=capacity.warmup_steps=1000",
)  # fmt: skip


def run(folder, packages, launcher):
    """Return the output, and each rank's parameters and number of samples by way of training."""
    folder.mkdir()
    runner = RunMpi(folder)
    variables = [f"PYTHONPATH={packages}:{STARTUP}", *OFFLINE, f"HF_HOME={folder}"]
    try:
        command = ["env", *variables, sys.executable, "-m", *launcher, SCRIPT]
        job = runner.finish(*runner.start(command), timeout_s=LIMIT_S)
    finally:
        runner.end()
    assert job.rc == 0, job.output
    return job.output, [torch.load(folder / f"result-{rank}.pt") for rank in range(2)]


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_it_is_balanced_and_ends_with_the_parameters_of_torchrun(libraries, tmp_path):
    packages = libraries / "old_transformers" / "site-packages"
    output, (fast, slow) = run(tmp_path / "hpcps", packages, HPCPS)
    _, (expected, _) = run(tmp_path / "torchrun", packages, TORCHRUN)
    for name, (params, num_samples) in fast.items():
        torch.testing.assert_close(params, expected[name][0], atol=1e-5, rtol=0, msg=f"{name}\n{output}")
        assert num_samples > 1.3 * slow[name][1], f"{name}\n{output}"
