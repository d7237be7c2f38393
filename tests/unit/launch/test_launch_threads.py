"""The thread count of a rank: its part of the cores that it may run on, or OMP_NUM_THREADS."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch

from hpcps.engine.device.devices import use_threads
from hpcps.launch.threads import ThreadCount, binding_warning, choose_threads, given_threads

# cores, CPUs of this rank, those of the others of the host, threads, reason
THREAD_COUNTS = [
    (8, range(8), [], 8, "8 cores, not shared"),
    (8, range(8), [range(8)] * 3, 2, "8 cores, shared by 4 ranks"),
    (4, range(4), [range(4, 8)] * 3, 4, "4 cores, not shared"),  # bound by the launcher
    (4, range(8), [range(8), range(8, 16)], 2, "4 cores, shared by 2 ranks"),  # two threads a core
    (4, range(4), [range(3, 6), range(4, 8)], 2, "4 cores, shared by 2 ranks"),
    (2, range(2), [range(2)] * 5, 1, "2 cores, shared by 6 ranks"),
]


@pytest.mark.parametrize(("num_cores", "cpus", "others", "number", "reason"), THREAD_COUNTS)
def test_a_rank_gets_its_part_of_the_cores(
    num_cores: int, cpus: range, others: list[range], number: int, reason: str
) -> None:
    chosen = choose_threads({}, num_cores=num_cores, cpus=cpus, others=others)
    assert chosen == ThreadCount(number=number, reason=reason)


def test_the_users_thread_count_is_used() -> None:
    chosen = choose_threads({"OMP_NUM_THREADS": "3,2"}, num_cores=8, cpus=range(8), others=[range(8)])
    assert chosen == ThreadCount(number=3, reason="OMP_NUM_THREADS=3,2")


@pytest.mark.parametrize(("text", "number"), [("", 0), ("0", 0), ("many", 0), (" 5 ", 5), ("4,1", 4), ("-2", 0)])
def test_given_threads(text: str, number: int) -> None:
    assert given_threads({"OMP_NUM_THREADS": text}) == number


@pytest.fixture
def torch_threads() -> Iterator[int]:
    before = torch.get_num_threads()
    yield before
    torch.set_num_threads(before)


def test_torch_follows_unless_the_script_chose(torch_threads: int) -> None:
    torch.set_num_threads(5)
    assert use_threads(2, {4, 8}) == 5
    assert use_threads(2, {5, 8}) == 2 == torch.get_num_threads()


STEP = {"SLURM_STEP_ID": "0"}


@pytest.mark.parametrize(
    ("environ", "ranks", "num_cpus", "text"),
    [
        ({}, [range(8)] * 4, 8, ""),
        ({}, [range(2)] * 5, 2, ""),
        ({}, [[0]] * 4, 8, "4 ranks may run on 1 of 8 CPUs: start them with mpirun --bind-to none,"),
        ({}, [[0], [1]], 8, ""),
        (STEP, [[0], [1]], 8, "each rank has one of 8 CPUs, which is srun's default: add --cpus-per-task"),
        ({**STEP, "SLURM_CPUS_PER_TASK": "1"}, [[0], [1]], 8, ""),
        (STEP, [[0, 1], [2, 3]], 8, ""),
        (STEP, [[0], [1]], 2, ""),
    ],
)
def test_too_few_cores_get_a_warning(environ: dict[str, str], ranks: list[list[int]], num_cpus: int, text: str) -> None:
    found = binding_warning(environ, ranks=ranks, num_cpus=num_cpus)
    assert found.startswith(text) and bool(found) == bool(text)


def test_one_cpu_per_task_is_noticed_when_the_ranks_share_their_cpus() -> None:
    step = {"SLURM_STEP_ID": "0"}
    assert "add --cpus-per-task" in binding_warning(step, ranks=[range(4)] * 4, num_cpus=64)
    assert binding_warning(step, ranks=[range(16)] * 5, num_cpus=64) == ""
