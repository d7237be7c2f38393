"""Slurm's variables and commands: tasks per component, a rank's component, requeuing, and remaining time."""

from __future__ import annotations

import pytest

from hpcps.errors import LaunchError
from hpcps.launch.slurm import (
    Component,
    check_step,
    component_of,
    components,
    job_id,
    requeue,
    seconds_left,
    settings_of,
)

JOB = {"SLURM_JOB_ID": "7"}
HET = {
    **JOB,
    "SLURM_HET_SIZE": "2",
    "SLURM_NTASKS_HET_GROUP_0": "2",
    "SLURM_JOB_NUM_NODES_HET_GROUP_1": "5",
    "SLURM_CPUS_PER_TASK_HET_GROUP_1": "8",
}


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, ()),
        ({"SLURM_NTASKS": "4"}, ()),
        ({**JOB, "SLURM_NTASKS": "4", "SLURM_JOB_NUM_NODES": "2"}, (Component(num_tasks=4),)),
        ({**JOB, "SLURM_JOB_NUM_NODES": "3", "SLURM_TASKS_PER_NODE": "8(x3)"}, (Component(num_tasks=3),)),
        (HET, (Component(num_tasks=2), Component(num_tasks=5, cpus_per_task=8))),
    ],
)
def test_components(environ: dict[str, str], expected: tuple[Component, ...]) -> None:
    assert components(environ) == expected
    assert settings_of(environ) == ({"server_num": 2} if len(expected) > 1 else {})


@pytest.mark.parametrize(("rank", "tasks", "expected"), [("1", "7", 0), ("2", "7", 1), ("6", "7", 1), ("1", "2", 0)])
def test_the_component_of_a_rank(rank: str, tasks: str, expected: int) -> None:
    step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": tasks, "SLURM_PROCID": rank}
    assert component_of({**HET, **step}) == expected


def test_a_step_of_one_component_is_refused() -> None:
    step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2"}
    with pytest.raises(LaunchError, match="^cannot train with 2 of the 7 tasks of .* srun --het-group=0,1 "):
        check_step({**HET, **step})
    check_step({**HET, **step, "SLURM_STEP_NUM_TASKS": "7"})
    check_step({**JOB, **step})
    check_step(HET)


def test_the_response_of_slurm_is_reported() -> None:
    assert requeue({}) == "this is not a Slurm job"
    responses = {
        "show": "JobId=7 JobState=RUNNING Reason=None",
        "requeue": "Requested operation is presently disabled\n",
    }
    assert requeue(JOB, run=lambda words: responses[words[1]]) == "Requested operation is presently disabled"
    assert requeue(JOB, run=lambda words: "") == "scontrol does not know the job"


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1:30\n", 90.0), ("2:00:05\n", 7205.0), ("1-01:00:00\n", 90_000.0), ("UNLIMITED\n", 0.0), ("error\n", 0.0)],
)
def test_remaining_time_of_a_job(text: str, seconds: float) -> None:
    assert seconds_left({"SLURM_JOB_ID": "7"}, run=lambda words: text) == seconds
    assert seconds_left({}, run=lambda words: text) == 0.0


def test_a_task_of_an_array_asks_for_itself() -> None:
    environ = {"SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "3"}
    assert job_id(environ) == "7_3"
    assert seconds_left(environ, run=lambda words: "1:30" if "7_3" in words else "1:30\n2:30") == 90.0


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("59:00\n59:00\n59:00\n", 3540.0),
        ("1-00:00:00\n10:00\n2:00:00\n", 600.0),
        ("UNLIMITED\n1:30\n", 90.0),
        ("1:30\nsqueue: warning: retrying at 12:00\n", 90.0),
        ("UNLIMITED\nNOT_SET\n", 0.0),
    ],
)
def test_the_earliest_limit_of_all_components_counts(text: str, seconds: float) -> None:
    assert seconds_left(HET, run=lambda words: text) == seconds
