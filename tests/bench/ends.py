"""Whether jobs end cleanly, and how soon after their last script. Every second job runs beside busy processes.

A job is a small native or DDP script, in turns, on two workers and a server. Its end is clean if its exit code is 0,
``hpcps launch`` did not have to end it, and no process is left. With ``--slurm`` a job is a heterogeneous batch job of
six workers on two nodes, and has ended when Slurm says so.

    python tests/bench/ends.py [--jobs N] [--load half|all|none]
    tests/slurm/lab.sh python tests/bench/ends.py --slurm
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from launching import RunMpi, processes
from runs import Figure
from slurm import Slurm

from hpcps.launch.exit_watch import EXIT_TIMEOUT_S, TIMEOUT_VARIABLE

NATIVE = """
import hpcps
with hpcps.init() as job:
    job.sum(1.0)
"""
DDP = """
import torch
torch.distributed.init_process_group("gloo")
torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))(torch.ones(2, 4)).sum().backward()
"""
LAST_LINE = 'import os, time; os.write(1, f"ended at {time.time()} s\\n".encode())\n'
HETEROGENEOUS = "-p mixed --gpus=fast:4 : -p mixed --gpus=slow:2"
LIMIT_S = 400.0


@contextlib.contextmanager
def busy(num_processes: int) -> Iterator[None]:
    children = [subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"]) for _ in range(num_processes)]
    try:
        yield
    finally:
        for child in children:
            child.kill()
            child.wait()


def by_mpirun(run: RunMpi, flags: list[str], script: str) -> tuple[bool, str]:
    job = run.launch(3, *flags, script, timeout_s=LIMIT_S)
    return job.rc == 0, job.output


def by_slurm(run: RunMpi, flags: list[str], script: str) -> tuple[bool, str]:
    slurm = Slurm(run)
    code, output = slurm.call(
        sys.executable, "-m", "hpcps", "sbatch", "--parsable", *flags, *HETEROGENEOUS.split(), script
    )
    assert code == 0, output
    job = output.split()[-1]
    return slurm.wait(job, limit_s=LIMIT_S) == "COMPLETED", slurm.output(job)


def one_end(*, is_ddp: bool, uses_slurm: bool) -> tuple[bool, float]:
    """Return whether a job has ended cleanly, and the seconds from its scripts' last line to its end."""
    with tempfile.TemporaryDirectory() as folder:
        run = RunMpi(Path(folder))
        script = run.script((DDP if is_ddp else NATIVE) + LAST_LINE)
        try:
            has_succeeded, output = (by_slurm if uses_slurm else by_mpirun)(run, ["--ddp"] * is_ddp, script)
            ended_s = time.time()
            left = processes(run.marks[-1])
        finally:
            run.end()
    last_lines_s = [float(each) for each in re.findall(r"ended at (\S+) s", output)]
    has_all = len(last_lines_s) == (6 if uses_slurm else 2)
    is_clean = has_succeeded and has_all and TIMEOUT_VARIABLE not in output and not left
    if not is_clean:
        print(output, *left.values(), sep="\n")
    return is_clean, ended_s - max(last_lines_s, default=ended_s)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=200)
    parser.add_argument("--load", choices=("half", "all", "none"), default="half", help="the jobs that run under load")
    parser.add_argument("--slurm", action="store_true")
    args = parser.parse_args()
    ends = []
    for number in range(args.jobs):
        is_loaded = args.load == "all" or (args.load == "half" and number % 2 == 1)
        is_ddp = number // 2 % 2 == 1
        with busy(len(os.sched_getaffinity(0)) * is_loaded):
            is_clean, seconds = one_end(is_ddp=is_ddp, uses_slurm=args.slurm)
        ends.append((is_clean, seconds))
        kind = f"{'ddp' if is_ddp else 'native'}, {'under load' if is_loaded else 'no load'}"
        print(
            f"job {number + 1} ({kind}): {'clean' if is_clean else 'NOT CLEAN'} end after {seconds:.2f} s", flush=True
        )
    times_s = [seconds for _, seconds in ends]
    print(f"median end: {statistics.median(times_s):.2f} s")
    figures = (
        Figure(name="clean_ends", value=sum(is_clean for is_clean, _ in ends), bar=args.jobs),
        Figure(name="longest_end_s", value=max(times_s), bar=EXIT_TIMEOUT_S, at_most=True),
    )
    print(*(each.line() for each in figures), sep="\n")
    return int(any(each.state != "ok" for each in figures))


if __name__ == "__main__":
    sys.exit(main())
