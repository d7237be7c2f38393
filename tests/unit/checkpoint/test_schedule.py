"""When a checkpoint is due."""

from hpcps.checkpoint.schedule import Schedule


def make(*, time_limit_s: float = 0.0, replicates: bool = False) -> Schedule:
    schedule = Schedule(time_limit_s=time_limit_s, replicates=replicates, now_s=0.0)
    schedule.set_interval(every_steps=16, every_s=0.0)
    return schedule


def test_a_skipped_checkpoint_is_retried_sooner() -> None:
    schedule = make()
    schedule.restart(20, 0.0)
    assert [schedule.disk_is_due(number, 0.0) for number in (35, 36)] == [False, True]
    schedule.restart(36, 0.0, retry=True)
    assert [schedule.disk_is_due(number, 0.0) for number in (37, 38)] == [False, True]


def test_the_time_limit_leaves_time_for_the_prefetched_steps() -> None:
    schedule = make(time_limit_s=120.0)  # the margin is 30 s
    found = []
    for now_s in (50.0, 59.0, 67.0, 68.0):
        schedule.note_safe_point(now_s)
        found.append(schedule.take_deadline(2, now_s))
    assert found == [False, False, True, False]


def test_in_memory_checkpoints_pause_for_five_times_their_duration_and_end_after_a_failure() -> None:
    schedule = make(replicates=True)
    assert [schedule.replica_is_due(5, now_s) for now_s in (1.0, 2.0)] == [False, True]
    schedule.note_replica(5, 2.0, 3.0, failed=False)
    assert [schedule.replica_is_due(*each) for each in ((6, 7.9), (5, 8.0), (6, 8.0))] == [False, False, True]
    schedule.note_replica(6, 8.0, 9.0, failed=True)
    assert not schedule.replica_is_due(7, 1e9)
