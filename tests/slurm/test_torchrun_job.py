"""A batch job that was written for torchrun: one task per node, which starts that node's workers."""

from __future__ import annotations

import re
import sys

import pytest
from slurm import Slurm

SCRIPT = """
import os
names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GROUP_RANK")
os.write(1, f"worker {' '.join(os.environ[name] for name in names)}\\n".encode())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_nodes", "expected"), [(1, ["0 2 0 0", "1 2 1 0"]), (2, ["0 4 0 0", "1 4 1 0", "2 4 0 1", "3 4 1 1"])]
)
def test_each_node_gets_its_workers(slurm: Slurm, num_nodes: int, expected: list[str]) -> None:
    command = f"{sys.executable} -m hpcps launch --nnodes {num_nodes} --nproc-per-node 2 {slurm.run.script(SCRIPT)}"
    job = slurm.submit(f"--nodes={num_nodes}", "--ntasks-per-node=1", "--cpus-per-task=2", f"--wrap={command}")
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    assert sorted(re.findall(r"^worker ([\d ]+)$", slurm.output(job), re.MULTILINE)) == expected
