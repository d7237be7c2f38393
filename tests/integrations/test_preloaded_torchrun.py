"""The forked torchrun that serves other tests as their oracle."""

import preloaded_torchrun
import pytest
from launching import clean_environment

COUNTS_THE_RANKS = """
import os
from pathlib import Path

import psutil
import torch.distributed as dist

Path(f"seen-{os.environ['RANK']}").write_text(str(len(psutil.Process(os.getppid()).children())))
dist.init_process_group("gloo")
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_no_rank_starts_its_script_before_the_last_one_is_forked(run_mpi):
    flags = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1", "--nproc-per-node=6"]
    words = [*flags, run_mpi.script(COUNTS_THE_RANKS, "count.py")]
    with preloaded_torchrun.torchrun(words, run_mpi.folder, clean_environment()) as wait:
        assert wait(150) == 0, run_mpi.output()
    assert [int((run_mpi.folder / f"seen-{rank}").read_text()) for rank in range(6)] == [6] * 6
