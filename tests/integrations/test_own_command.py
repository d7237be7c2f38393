"""Command lines that were written for torchrun, and programs that start their own ranks."""

import json
import os
import re
import shlex
import sys

import pytest
import torch

TRAIN = """
import json, os, sys
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

def train(rank, word):
    if not dist.is_initialized():
        dist.init_process_group("gloo", rank=rank, world_size=2)
    torch.manual_seed(0)
    rows, model = torch.randn(960, 4), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer, sizes = torch.optim.SGD(model.parameters(), lr=0.01), set()
    for x in DataLoader(rows, 16, sampler=DistributedSampler(rows, shuffle=False)):
        optimizer.zero_grad()
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        sizes.add(len(x))
    facts = {"weight": model.module.weight[0].tolist(), "sizes": sorted(sizes), "word": word}
    with open(f"rank{rank}.json", "x") as file:
        json.dump({**facts, "variable": os.environ.get("WORD")}, file)
    dist.destroy_process_group()

if __name__ == "__main__":
    train(int(os.environ["RANK"]), sys.argv[1])
"""
PARENT = """
import multiprocessing, os, socket, subprocess, sys
import torch, torch.distributed as dist, torch.multiprocessing as mp
from train import train

def note(rank, *args):
    os.write(1, f"started {{rank}}\\n".encode())

def report(rank, options, results):
    options["batch"] //= 2
    results[rank] = options["batch"] + rank + 100 * int(os.environ["RANK"])

class Trainer:
    def run(self):
        train(0, "word")

class Rank(multiprocessing.get_context("spawn").Process):
    def run(self):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

def leave_early(rank):
    dist.init_process_group("gloo")
    if rank == 0:
        dist.barrier()

if __name__ == "__main__":
    word = os.environ["WORD"] = str(os.getpid())
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=2", "train.py", word]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        os.environ["MASTER_PORT"] = str(probe.getsockname()[1])
    {line}
    print("parent", word, "sees", sum(os.path.exists(f"rank{{rank}}.json") for rank in range(2)))
"""
UNEVEN = ("--emulate-speeds=3:1", "--emulate-sample-s=0.002")


def launch(run_mpi, *words, **environ):
    run_mpi.script(TRAIN, "train.py")
    return run_mpi.finish(*run_mpi.start([sys.executable, "-m", "hpcps", "launch", *words], environ), timeout_s=90)


def launch_parent(run_mpi, line, *flags):
    run_mpi.script(PARENT.format(line=line), "parent.py")
    return launch(run_mpi, "--nproc-per-node=2", *flags, "parent.py")


def check_training(job):
    """Check that two balanced ranks have trained as one process would, and return what they wrote."""
    assert job.rc == 0, job.output
    torch.manual_seed(0)
    rows, model = torch.randn(960, 4), torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for x in rows.split(32):
        optimizer.zero_grad()
        (model(x) - 1).square().mean().backward()
        optimizer.step()
    ranks = [json.loads((job.folder / f"rank{rank}.json").read_text()) for rank in range(2)]
    assert [each["weight"] for each in ranks] == [pytest.approx(model.weight[0].tolist(), abs=1e-5)] * 2
    assert max(ranks[0]["sizes"]) > 16 > min(ranks[1]["sizes"]), job.output
    return ranks


@pytest.mark.slow
def test_a_console_script_trains_with_torchruns_flags(run_mpi):
    tool = run_mpi.folder / "bin" / "trainer"
    tool.parent.mkdir()
    tool.write_text(f"#!{sys.executable}{TRAIN}")
    tool.chmod(0o755)
    words = ["--standalone", "--nproc_per_node=2", "--no-python", "trainer", "x"]
    check_training(launch(run_mpi, *UNEVEN, *words, PATH=f"{os.environ['PATH']}:{tool.parent}"))


@pytest.mark.slow
def test_a_subcommand_in_a_child_process_trains_on_the_workers(run_mpi):
    text = (
        "import subprocess, sys, torch\n"
        "torch.distributed.init_process_group('gloo')  # as the parsing of TrainingArguments does\n"
        "subprocess.run([sys.executable, 'train.py', *sys.argv[2:]], check=True)\n"
    )
    check_training(launch(run_mpi, *UNEVEN, "--nproc-per-node=2", run_mpi.script(text, "tool"), "fit", "x"))


@pytest.mark.slow
def test_a_failed_job_restarts_as_under_torchrun(run_mpi):
    script = run_mpi.script(
        "import os, torch.distributed as dist\n"
        "count, most = (os.environ[f'TORCHELASTIC_{name}'] for name in ('RESTART_COUNT', 'MAX_RESTARTS'))\n"
        "dist.init_process_group('gloo')\n"
        "os.write(1, f'attempt {count} of {most}\\n'.encode())\n"
        "dist.barrier()\n"
        "assert count == '2' or dist.get_rank() == 0\n"
    )
    job = launch(run_mpi, "--nproc-per-node=2", "--max-restarts=3", script)
    assert (job.rc, re.findall(r"attempt (\d) of 3", job.output)) == (0, list("001122")), job.output


@pytest.mark.parametrize(
    "line",
    [
        "mp.spawn(train, args=(word,), nprocs=2)",
        pytest.param("subprocess.run(torchrun, check=True)", marks=pytest.mark.slow),
        pytest.param("subprocess.check_call(torchrun)", marks=pytest.mark.slow),
        pytest.param("assert os.system(' '.join(torchrun)) == 0", marks=pytest.mark.slow),
    ],
)
def test_the_workers_become_the_ranks_of_one_parent(run_mpi, line):
    job = launch_parent(run_mpi, line, *UNEVEN)
    ranks = check_training(job)
    ((word, num_files),) = re.findall(r"parent (\d+) sees (\d)", job.output)
    assert num_files == "2"
    assert [(each["word"], each["variable"]) for each in ranks] == [(word, word)] * 2


@pytest.mark.slow
def test_the_ranks_of_spawn_get_copies_and_the_parent_sees_their_tensors(run_mpi):
    job = launch_parent(
        run_mpi,
        "os.environ['RANK'] = '0'; args = {'batch': 64}, torch.full((2,), torch.nan);"
        " mp.spawn(report, args=args, nprocs=2); print(args)",
    )
    assert job.rc == 0 and "({'batch': 64}, tensor([32., 33.]))" in job.output, job.output


@pytest.mark.slow
def test_a_launcher_may_replace_the_process(run_mpi):
    job = launch_parent(run_mpi, "os.execvp(torchrun[0], torchrun)", *UNEVEN)
    check_training(job)
    assert " sees " not in job.output


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["--cpu", "--multi_gpu --num_processes 2"])
def test_accelerate_launch_trains_on_the_workers(run_mpi, flags):
    words = f"--worker-num 2 accelerate launch {flags} train.py x".split()
    check_training(launch(run_mpi, *UNEVEN, *words))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("mp.spawn(note, nprocs=3)", "write hpcps launch --ddp --worker-num 3 parent.py"),
        ("mp.spawn(note, args=(mp.SimpleQueue(),), nprocs=2)", "a multiprocessing SimpleQueue works only in child"),
        ("mp.spawn(note, args=(torch.ones(1).share_memory_(),), nprocs=2)", "a tensor in shared memory"),
        ("mp.spawn(note, nprocs=2, join=False)", "pass join=True"),
        ("os.environ['HIP_VISIBLE_DEVICES'] = '7'; mp.spawn(note, nprocs=2)", "write HIP_VISIBLE_DEVICES=7 hpcps"),
        ("p = multiprocessing.Process(target=train, args=(0, word)); p.start(); p.join()", "spawn in place of the"),
        ("p = multiprocessing.Process(target=Trainer().run); p.start(); p.join()", "spawn in place of the loop"),
        ("p = Rank(); p.start(); p.join()", "use torch.multiprocessing.spawn in place"),
        ("subprocess.run('true'); subprocess.Popen(torchrun)", "Popen would run it in the background"),
        ("torchrun[3] = '--nproc_per_node=3'; subprocess.run(torchrun)", "write hpcps launch --ddp --worker-num 3"),
    ],
)
def test_other_ranks_are_stopped_before_they_start(run_mpi, line, text):
    job = launch_parent(run_mpi, line)
    assert job.rc and text in job.output, job.output
    assert not re.search(r"started \d|parent \d", job.output) and not list(job.folder.glob("rank*.json"))


@pytest.mark.slow
def test_a_rank_in_a_child_process_fails_a_job_whose_script_does_not_wait_for_it(run_mpi):
    """The script goes on beside its child, as in plain Python, and may end before the child makes its group."""
    job = launch_parent(run_mpi, "multiprocessing.Process(target=train, args=(0, word)).start()")
    assert job.rc and "use torch.multiprocessing.spawn in place" in job.output, job.output
    assert not list(job.folder.glob("rank*.json"))


@pytest.mark.slow
def test_a_child_process_that_is_no_rank_runs(run_mpi):
    line = "print('sum', sum(multiprocessing.Pool(1).map(abs, [-1, -2]))); mp.spawn(note, nprocs=2)"
    job = launch_parent(run_mpi, line)
    assert job.rc == 0 and "sum 3" in job.output and "started 1" in job.output, job.output


@pytest.mark.slow
def test_the_command_in_a_refusal_works(run_mpi):
    job = launch_parent(run_mpi, "subprocess.run(torchrun, capture_output=True)")
    found = re.search(r"is redirected.*; write WORD=(\d+) hpcps launch (.*)", job.output)
    assert job.rc and found, job.output
    ranks = check_training(launch(run_mpi, *UNEVEN, *shlex.split(found[2]), WORD=found[1]))
    assert ranks[1]["word"] == ranks[1]["variable"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("mp.spawn(train, nprocs=2)", "missing 1 required positional argument"),
        ("mp.spawn(leave_early, nprocs=2)", "dist.barrier()"),
    ],
)
def test_a_failed_rank_ends_the_job(run_mpi, line, text):
    job = launch_parent(run_mpi, f"try: {line}\n    except Exception: pass")
    assert job.rc and text in job.output and not re.search(r"parent \d", job.output), job.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "started"),
    [
        ("mp.spawn(note, nprocs=2); mp.spawn(note, nprocs=1)", "001"),
        ("train(int(os.environ['RANK']), word); os.environ['RANK'] == '1' and mp.spawn(note, nprocs=1)", "0"),
    ],
)
def test_later_processes_are_really_started(run_mpi, line, started):
    run_mpi.script(re.sub(r".*(create_server|MASTER_PORT).*\n", "", PARENT).format(line=line), "parent.py")
    job = launch(run_mpi, "--nproc-per-node=2", "parent.py")
    assert (job.rc, sorted(re.findall(r"started (\d)", job.output))) == (0, list(started)), job.output
