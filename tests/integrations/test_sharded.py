"""Scripts with FSDP2 and DeepSpeed end with the parameters of torchrun, while rows move to the faster worker."""

import os
import sys
from pathlib import Path

import pytest
import torch
from launching import REFERENCE_RUN, ROOT, STARTUP, RunMpi

SCRIPTS = Path(__file__).parent / "scripts"
DEEPSPEED = Path(os.environ.get("HPCPS_TEST_PROGRAMS", ROOT / ".programs"), "deepspeed", "site-packages").resolve()
LIMIT_S = 180
TORCHRUN = "torch.distributed.run --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 --local-addr=127.0.0.1"
HPCPS = "hpcps launch --worker-num=2 --capacity-prior=3:1 --set=capacity.rebalance=off --set=capacity.warmup_steps=1000"

pytestmark = pytest.mark.timeout(2 * LIMIT_S)
needs_deepspeed = pytest.mark.skipif(not DEEPSPEED.is_dir(), reason="needs DeepSpeed; run make test-integrations")


def run(folder, launcher, script, *arguments):
    """Return the output and each rank's results. The script gets torch's real compiler, which other tests replace."""
    folder.mkdir()
    runner = RunMpi(folder)
    libraries = [str(DEEPSPEED)] if "deepspeed" in script else []
    words = ["env", f"PYTHONPATH={':'.join([STARTUP, *libraries])}", sys.executable, "-m", *launcher]
    try:
        job = runner.finish(*runner.start([*words, str(SCRIPTS / script), *arguments]), timeout_s=LIMIT_S)
    finally:
        runner.end()
    assert job.rc == 0, job.output
    return job.output, [torch.load(folder / f"result-{rank}.pt") for rank in range(2)]


def compare(folder, script, *arguments):
    """Return hpcps's output, and for each part of the script the pairs of rows that the workers have computed."""
    output, found = run(folder / "hpcps", [*HPCPS.split(), "--ddp"], script, *arguments)
    _, expected = run(folder / "torchrun", [*TORCHRUN.split(), "--nproc-per-node=2", REFERENCE_RUN], script, *arguments)
    first, second = (each.pop("sizes") for each in found)
    even, _ = (each.pop("sizes") for each in expected)
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=0)
    sizes = {part: list(zip(first[part], second[part], strict=True)) for part in even}
    assert all(list(map(sum, sizes[part])) == [2 * size for size in even[part]] for part in even)
    return output, sizes


@pytest.mark.slow
def test_fsdp_by_hand_and_through_accelerate_and_the_trainer(tmp_path):
    output, sizes = compare(tmp_path, "train_fsdp.py")
    assert " W hpcps rank" not in output and "the model is sharded" in output, output
    balanced = [part for part in sizes if sizes[part].count((12, 4)) > 8]
    assert balanced == ["by_hand", "compiled", "accelerate", "trainer"], sizes


@pytest.mark.slow
@needs_deepspeed
def test_zero_stages_1_and_2(tmp_path):
    output, sizes = compare(tmp_path, "train_deepspeed.py", "1", "2")
    assert " W hpcps rank" not in output, output
    assert [part for part in sizes if sizes[part].count((12, 4)) > 8] == ["stage_1", "stage_2"], sizes


@pytest.mark.slow
@needs_deepspeed
def test_zero_stage_3_is_not_balanced(tmp_path):
    output, sizes = compare(tmp_path, "train_deepspeed.py", "3")
    assert "hpcps does not speed this up: DeepSpeed uses ZeRO stage 3" in output
    assert all(first == second for first, second in sizes["stage_3"])
