"""The checkpoint state machine, event by event: two servers, and workers with ranks 2 and 3."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpcps.checkpoint import actions as do
from hpcps.checkpoint.messages import (
    CommitReplica,
    FileWritten,
    GatherReplicas,
    LoadCheckpoint,
    LoadResult,
    ResumeRequest,
    SaveDecision,
    SaveResult,
    WorkerPaused,
)
from hpcps.checkpoint.state_machine import CheckpointStateMachine, Phase, SafePoint

WORKERS = (2, 3)
NEW, OLD = Path("/run/step-20"), Path("/run/step-10")
PARTIAL = "/run/partial"
DROP_REPLICAS = do.SendToServers(CommitReplica(location="", index=""))


def requested(*, num_replicas: int | None = None, time_limit_s: float = 0.0) -> CheckpointStateMachine:
    """A job that saves every 16 batches, and whose workers have asked to resume."""
    machine = CheckpointStateMachine(
        WORKERS, num_servers=2, num_replicas=num_replicas, time_limit_s=time_limit_s, now_s=0.0
    )
    first, last = (ResumeRequest(rank=rank, directory="/run", every_steps=16, every_s=0.0, keep=3) for rank in WORKERS)
    assert machine.on_resume_request(first) == []
    assert machine.on_resume_request(last) == [do.OpenDirectory("/run", 3)]
    return machine


def opened(*paths: Path, **settings: float) -> CheckpointStateMachine:
    machine = requested(**settings)
    assert machine.on_opened("/run", memory_dir="", now_s=0.0) == [do.ListCheckpoints(adopt_replicas=False)]
    machine.on_listed(paths)
    return machine


def loaded(machine: CheckpointStateMachine, problem: str = "") -> list[do.Action]:
    assert machine.on_load_result(LoadResult(server=1, problem=problem), now_s=0.0) == []
    return machine.on_load_result(LoadResult(server=0, problem=""), now_s=0.0)


def offer(machine: CheckpointStateMachine, number: int, now_s: float = 0.0, *, final: bool = False) -> list[do.Action]:
    point = SafePoint({"num_batches": number}, None if final else (0, 0), final)
    return machine.on_safe_point(point, migrating=False, now_s=now_s)


def begin(machine: CheckpointStateMachine, number: int, *, final: bool = False) -> None:
    assert offer(machine, number, final=final) == [do.Allocate(number, in_memory=False)]
    assert machine.on_allocated(PARTIAL, now_s=0.0) == []
    assert machine.phase is Phase.WRITING


def written(machine: CheckpointStateMachine, location: str = PARTIAL, **fields: str) -> list[do.Action]:
    first, last = (FileWritten(server=server, owner=server, location=location, **fields) for server in (1, 0))
    assert machine.on_file_written(first, now_s=0.0) == []
    return machine.on_file_written(last, now_s=0.0)


def to_workers(message: SaveResult | SaveDecision) -> list[do.Action]:
    return [do.SendToWorker(rank, message) for rank in WORKERS]


def test_servers_apply_a_checkpoint_only_after_all_have_read_it() -> None:
    machine = opened(NEW, OLD)
    assert machine.on_inspected(20) == [do.SendToServers(LoadCheckpoint(path=str(NEW)))]
    assert loaded(machine) == [do.SendToServers(LoadCheckpoint(path=str(NEW), apply=True))]
    assert (loaded(machine), machine.phase) == ([do.Resume(NEW)], Phase.IDLE)
    assert offer(machine, 35) == []
    begin(machine, 36)


def test_a_damaged_checkpoint_is_set_aside_and_an_unreadable_one_is_refused() -> None:
    machine = opened(NEW, OLD)
    machine.on_inspected(20)
    assert loaded(machine, "torn") == [do.Verify(NEW, "torn")]
    assert machine.on_verified("torn", is_damaged=True)[1:] == [do.MarkDamaged(NEW), do.Inspect(OLD)]
    assert machine.on_unreadable("stale") == [do.Verify(OLD, "stale")]
    responses = machine.on_verified("stale", is_damaged=False)
    assert [response.rank for response in responses] == [2, 3]
    assert responses[0].message.refusal.startswith(f"cannot resume from {OLD}: stale;")


def test_in_memory_checkpoints_are_gathered_before_one_is_chosen() -> None:
    machine = requested(num_replicas=2)
    gather = GatherReplicas(memory_dir="shm", directory="/run")
    assert machine.on_opened("/run", memory_dir="shm", now_s=0.0) == [do.SendToServers(gather)]
    assert loaded(machine) == [do.ListCheckpoints(adopt_replicas=True)]
    start, *responses = machine.on_listed([])
    assert start == do.SendToServers(LoadCheckpoint(path=""))
    assert [(response.message.path, response.message.refusal) for response in responses] == [("", "")] * 2


def test_a_job_without_the_lock_never_saves() -> None:
    machine = requested()
    machine.on_refused("in use")
    assert (machine.phase, machine.on_approach(0, now_s=9.0), offer(machine, 99)) == (Phase.OFF, [], [])


def test_one_checkpoint_at_a_time_and_none_during_a_migration() -> None:
    machine = opened()
    assert machine.on_safe_point(SafePoint({"num_batches": 16}), migrating=True, now_s=0.0) == []
    begin(machine, 17)
    assert machine.decision == SaveDecision(path=PARTIAL)
    assert (offer(machine, 99), machine.decision) == ([], SaveDecision(path=""))
    assert written(machine, "/run/earlier", name="a") == []
    (commit,) = written(machine, name="a")
    assert ([file.server for file in commit.files], machine.phase) == ([0, 1], Phase.COMMITTING)
    assert machine.on_committed("/run/step-17", now_s=1.0) == []
    assert (machine.saving, machine.on_poll(), offer(machine, 32)) == (False, [], [])
    begin(machine, 33)


def test_a_checkpoint_that_a_worker_misses_is_discarded_and_retried_sooner() -> None:
    machine = opened()
    begin(machine, 16)
    assert machine.on_pass_left((1, 0), [3]) == []
    assert machine.on_pass_left((0, 0), [3]) == [
        do.SendToServers(WorkerPaused(rank=3, location=PARTIAL, skips=True, body=b""))
    ]
    assert machine.on_absent([3]) == []
    assert written(machine) == [do.Discard(PARTIAL)]
    assert offer(machine, 17) == []
    begin(machine, 18)


def test_a_failed_write_warns_and_keeps_the_interval() -> None:
    machine = opened()
    begin(machine, 16)
    warning, discard = written(machine, problem="disk full")
    assert warning.text.startswith("cannot write a checkpoint to /run: disk full; training continues")
    assert (discard, offer(machine, 31)) == (do.Discard(PARTIAL), [])


def test_a_stop_request_saves_at_the_next_safe_point() -> None:
    machine = opened()
    assert [len(machine.on_stop_request("SIGTERM")) for _ in range(2)] == [1, 0]
    begin(machine, 3)
    assert machine.decision == SaveDecision(path=PARTIAL, exits=True)
    written(machine, name="a")
    machine.on_committed("/run/step-3", now_s=0.0)
    assert machine.on_poll() == to_workers(SaveResult(location=PARTIAL, path="/run/step-3"))
    assert machine.on_poll() == []


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_job_stops_without_a_new_checkpoint_if_none_is_needed_or_possible(has_trained: bool) -> None:
    machine = opened(NEW)
    machine.on_inspected(20)
    loaded(machine)
    loaded(machine)
    machine.on_stop_request("SIGTERM")
    actions = offer(machine, 20 + has_trained)
    if has_trained:
        actions = machine.on_allocated("", problem="read-only", now_s=0.0)[1:]
    result = (
        SaveResult(location="", path="", problem="read-only") if has_trained else SaveResult(location="", path=str(NEW))
    )
    assert (actions, machine.decision, machine.phase) == (
        to_workers(result),
        SaveDecision(path="", exits=True),
        Phase.IDLE,
    )


def test_the_time_limit_leaves_time_for_the_prefetched_steps() -> None:
    machine = opened(time_limit_s=100.0)  # the margin is 10 s
    assert machine.on_approach(2, now_s=50.0) == [do.PollStopFile()]
    assert machine.on_approach(2, now_s=50.5) == []
    assert machine.on_approach(2, now_s=59.0) == [do.PollStopFile()]
    (warning,) = machine.on_approach(2, now_s=67.0)
    assert warning.text.startswith("the time limit is near")


def test_the_first_worker_between_two_epochs_decides_for_all() -> None:
    machine = opened()
    begin(machine, 16)
    first = machine.on_epoch_query(2, 0)
    offer(machine, 17)
    assert (machine.has_decided(0), machine.has_decided(1)) == (True, False)
    assert first + machine.on_epoch_query(3, 0) == to_workers(SaveDecision(path=PARTIAL))


def test_the_final_checkpoint_waits_for_all_workers_and_for_the_previous_one() -> None:
    machine = opened()
    begin(machine, 16)
    assert [len(machine.on_training_ended(rank)) for rank in WORKERS] == [1, 1]
    assert not machine.final_save_is_due
    written(machine)
    assert machine.final_save_is_due
    begin(machine, 17, final=True)
    assert not machine.final_save_is_due


def test_an_in_memory_checkpoint_waits_for_its_replicas_and_yields_to_one_on_disk() -> None:
    machine = opened(num_replicas=1)
    assert offer(machine, 4, now_s=1.0) == []
    assert offer(machine, 5, now_s=2.0) == [do.Allocate(5, in_memory=True)]
    machine.on_allocated("name", now_s=2.0)
    assert written(machine, "name", name="a") == []
    (commit,) = machine.on_file_written(FileWritten(server=1, owner=0, location="name", name="a"), now_s=3.0)
    assert (commit.in_memory, machine.phase) == (True, Phase.IDLE)
    assert offer(machine, 6, now_s=7.9) == [], "five times its duration has not passed"
    begin(machine, 16)
    written(machine, name="a")
    assert machine.on_committed("/run/step-16", now_s=9.0) == [DROP_REPLICAS]


def test_a_failed_in_memory_checkpoint_is_the_last_one() -> None:
    machine = opened(num_replicas=1)
    offer(machine, 5, now_s=2.0)
    machine.on_allocated("name", now_s=2.0)
    assert written(machine, "name", problem="no space")[1:] == [DROP_REPLICAS]
    assert offer(machine, 6, now_s=1e9) == []


@pytest.mark.parametrize("ranks", [WORKERS, WORKERS[::-1]])
def test_the_first_worker_names_the_directory(ranks: tuple[int, int]) -> None:
    machine = CheckpointStateMachine(WORKERS, num_servers=2, num_replicas=None, time_limit_s=0.0, now_s=0.0)
    requests = [ResumeRequest(rank=rank, directory=f"/{rank}", every_steps=16, every_s=0.0, keep=3) for rank in ranks]
    assert list(map(machine.on_resume_request, requests)) == [[], [do.OpenDirectory("/2", 3)]]
