"""Each framework, unchanged and through its adapter, ends with the parameters of torchrun.

Every script accumulates, clips, scales its loss, has DataLoader workers, and resumes from its own checkpoint.
"""

import functools
import re
import sys
from pathlib import Path

import preloaded_torchrun
import pytest
import torch
from launching import ROOT, STARTUP, RunMpi, clean_environment

SCRIPTS = Path(__file__).parent / "scripts"
FRAMEWORKS = ("ddp", "accelerate", "trainer", "lightning")
IN_CI = {("ddp", "unchanged", "3:1"), ("trainer", "adapter", "3:1")}
CASES = [
    pytest.param(name, way, speeds, marks=() if (name, way, speeds) in IN_CI else pytest.mark.slow)
    for name in FRAMEWORKS
    for speeds in ("3:1", "3:2:1")
    for way in ("unchanged", "adapter")
]
LIMIT_S = 280


def run(runner, *words):
    """Run a module with torch's real compiler, which other tests replace to start faster."""
    job = runner.finish(*runner.start([sys.executable, "-m", *words], {"PYTHONPATH": STARTUP}), timeout_s=LIMIT_S)
    assert job.rc == 0, job.output
    return job


def results(folder, num_workers):
    return [torch.load(folder / f"result-{rank}.pt") for rank in range(num_workers)]


@pytest.fixture(scope="module")
def torchrun(tmp_path_factory):
    @functools.cache
    def reference(name, num_workers):
        runner = RunMpi(tmp_path_factory.mktemp("torchrun"))
        flags = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", f"--nproc-per-node={num_workers}"]
        words = [*flags, "--local-addr=127.0.0.1", str(SCRIPTS / f"train_{name}.py")]
        with preloaded_torchrun.torchrun(words, runner.folder, clean_environment()) as wait:
            assert wait(LIMIT_S) == 0, runner.output()
        return results(runner.folder, num_workers)

    return reference


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
@pytest.mark.parametrize(("name", "way", "speeds"), CASES)
def test_parameters_equal_those_of_torchrun(run_mpi, torchrun, name, way, speeds):
    num_workers = speeds.count(":") + 1
    flags = [f"--worker-num={num_workers}", f"--emulate-speeds={speeds}", "--emulate-sample-s=0.01"]
    flags += [f"--capacity-prior={speeds}", f"--set=comm.reduce={'servers' if num_workers == 2 else 'auto'}"]
    flags += ["--set=capacity.rebalance=off", *(["--ddp"] if way == "unchanged" else [])]
    if name == "trainer":  # it reports the sizes of its fourth run; by then measured speeds would replace the prior
        flags += ["--set=capacity.warmup_steps=1000"]
    job = run(run_mpi, "hpcps", "launch", *flags, str(SCRIPTS / f"train_{name}.py"), way)
    assert "balancing behind forward" in job.output, job.output
    assert " W hpcps rank" not in job.output, job.output
    found = results(run_mpi.folder, num_workers)
    sizes = [each.pop("sizes") for each in found]
    if name == "trainer":  # the adapter deals out whole batches, unless the loss is the script's own
        *by_count, by_size = zip(*(each.pop("counts") for each in found), strict=True)
        assert len(set(by_size)) == 1
        assert all(each[0] > 1.5 * each[-1] if way == "adapter" else len(set(each)) == 1 for each in by_count)
    assert tuple(4 * int(speed) for speed in speeds.split(":")) in zip(*sizes, strict=True)
    for ours, theirs in zip(found, torchrun(name, num_workers), strict=True):
        torch.testing.assert_close(ours, {key: theirs[key] for key in ours}, atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
@pytest.mark.parametrize("speeds", ["3:1", pytest.param("3:2:1", marks=pytest.mark.slow)])
def test_accelerate_with_more_micro_batches_on_the_faster_worker_equals_torchrun(run_mpi, torchrun, speeds):
    num_workers = speeds.count(":") + 1
    flags = [f"--worker-num={num_workers}", f"--emulate-speeds={speeds}", "--emulate-sample-s=0.005"]
    flags += [
        f"--capacity-prior={speeds}",
        "--set=capacity.warmup_steps=1000",
    ]  # a busy host must not decide the counts
    job = run(run_mpi, "hpcps", "launch", *flags, str(SCRIPTS / "train_accumulate.py"), "adapter")
    assert "more micro-batches per step" in job.output and "calls a collective" in job.output
    found = results(run_mpi.folder, num_workers)
    assert {size for each in found for size in each.pop("sizes")} == {2}
    whole, resumed, gathers = zip(*(each.pop("counts") for each in found), strict=True)
    assert whole[0] > 2 * whole[-1] and resumed[0] > 2 * resumed[-1] and len(set(gathers)) == 1
    for ours, theirs in zip(found, torchrun("accumulate", num_workers), strict=True):
        torch.testing.assert_close(ours, {key: theirs[key] for key in ours}, atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_known_trainers_and_opt_ins_reassign_micro_batches_and_equal_torchrun(run_mpi, torchrun):
    flags = ["--ddp", "--worker-num=2", "--capacity-prior=3:1", "--set=capacity.warmup_steps=1000"]
    job = run(run_mpi, "hpcps", "launch", *flags, str(SCRIPTS / "train_whole.py"))
    for reason in (
        r"Logging has its own compute_loss; .*micro_batches=True",
        "Trainer has its own training_step",
        "the trainer has a compute_loss_func",
        r"GradientNorms\.on_substep_end runs between them",
        *(f"a micro-batch changes the model's {name};" for name in ("buffer", "attribute", "number", "parameter")),
        r"a micro-batch calls a collective \(\w+ at \S+/train_whole.py:\d+\)",
        "the optimizer trains a parameter outside the model",
    ):
        assert re.search(f"not reassigned to faster workers: {reason}", job.output), job.output
    found = results(run_mpi.folder, 2)
    fast, slow = (each.pop("counts") for each in found)
    reassigned = {"trainer", "resumed", "declared", "not_finite", "with_size", "by_hand"}
    assert {name for name in fast if fast[name] != slow[name]} == reassigned
    assert all(fast[name] > 1.8 * slow[name] for name in reassigned)
    for ours, theirs in zip(found, torchrun("whole", 2), strict=True):
        torch.testing.assert_close(ours, {key: theirs[key] for key in ours}, atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_side_effects_between_micro_batches_are_torchruns(run_mpi, torchrun):
    flags = ["--ddp", "--worker-num=2", "--capacity-prior=3:1", "--set=capacity.warmup_steps=1000"]
    job = run(run_mpi, "hpcps", "launch", *flags, str(SCRIPTS / "train_side_effects.py"))
    assert "GradientNorms.on_substep_end" in job.output, job.output
    for ours, theirs in zip(results(run_mpi.folder, 2), torchrun("side_effects", 2), strict=True):
        torch.testing.assert_close(ours, theirs, atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_the_example_of_an_adapter_is_balanced(run_mpi, name):
    flags = ["--worker-num=2", "--emulate-speeds=3:1", "--emulate-sample-s=0.003"]
    job = run(run_mpi, "hpcps", "launch", *flags, str(ROOT / "examples" / f"with_{name}.py"))
    assert "balancing behind forward" in job.output and " W hpcps rank" not in job.output, job.output
