"""The supervisor's decisions, without sockets or a clock."""

from __future__ import annotations

import signal

import pytest
from msgspec.structs import replace

from hpcps.policy.hang_detection import Position
from hpcps.runtime.supervisor import Peer, Supervisor
from hpcps.runtime.supervisor_protocol import LOST, Abort, GiveUp, JobStart, Poll, ScriptEnded, Stage, Stop

LIMIT_S = 10
TERM = Stop(int(signal.SIGTERM), 143, "hpcps launch received SIGTERM")


class Job:
    """A server on host a, and workers on b and c."""

    def __init__(self, *, num_joined=3, num_connected=3):
        self.said = []
        self.supervisor = Supervisor(3, say=self.said.append, heartbeat_timeout_s=6, exit_limit_s=LIMIT_S)
        self.got = [[], [], []]
        self.peers = [Peer(messages.append) for messages in self.got]
        for rank in range(num_connected):
            self.report(rank, rank=rank, host="abc"[rank])
        self.supervisor.receive(self.peers[0], JobStart(("b", "c"), ("a",), deadline_s=120, heartbeat_timeout_s=4))
        for rank in range(num_joined):
            self.join(rank)

    def join(self, rank):
        stage = Stage.RUNNING if rank else Stage.SERVING
        self.report(rank, role="worker" if rank else "server", stage=stage)

    def report(self, number, **changes):
        peer = self.peers[number]
        self.supervisor.receive(peer, replace(peer.status, **{"position": None, **changes}))

    def exit(self, rank, *, is_silent=False):
        self.supervisor.disconnect(self.peers[rank], is_silent=is_silent)

    def wait(self, seconds, *waits_for):
        """With what each rank waits for, the ranks report a position that never changes."""
        for _ in range(seconds):
            for rank, text in enumerate(waits_for):
                place = f"train.py:{rank}" if rank else ""
                position = Position(waits_for=text, place=place, stacks=(f"  stack {rank}",), cpu_s=0, num_blocks=0)
                self.report(rank, position=position)
            self.supervisor.tick(1.0)


@pytest.mark.parametrize(("rank", "name", "aborter"), [(2, "worker rank 2 on c", 0), (0, "server rank 0 on a", 1)])
def test_a_dead_rank_is_named_once_and_the_launcher_gets_time_to_end_the_job(rank, name, aborter):
    job = Job()
    job.exit(rank)
    job.exit(1)
    assert len(job.said) == 1
    assert job.said[0].startswith(f"{name} was lost (killed, or its host failed); the job ends: it has no checkpoint")
    assert job.got[aborter] == [Abort(LOST, aborter, 3.0)]
    job.wait(5)
    assert not job.supervisor.is_overdue
    job.wait(1)
    assert job.supervisor.is_overdue and job.supervisor.code == LOST


@pytest.mark.parametrize("num_joined", [0, 3])
def test_nobody_waits_for_a_silent_host(num_joined):
    job = Job(num_joined=num_joined)
    job.exit(2, is_silent=True)
    job.supervisor.tick(0.1)
    assert "rank 2 on c" in job.said[0]
    assert job.supervisor.is_overdue and job.supervisor.silent_hosts == {"c"}


@pytest.mark.parametrize(("num_connected", "hangs"), [(3, True), (2, False)])
def test_a_rank_that_freezes_before_it_joins_is_a_hang_unless_it_cannot_be_watched(num_connected, hangs):
    job = Job(num_joined=2, num_connected=num_connected)
    job.wait(119, "work", "a barrier")
    assert job.supervisor.abort is None
    job.wait(10, "work", "a barrier")
    assert (job.supervisor.abort is not None) == hangs


def test_ranks_that_exit_after_the_job_or_after_an_abort_are_not_lost():
    closed = Job()
    aborted = Job()
    aborted.report(1, stage=Stage.ABORTING, code=3)
    for rank in range(3):
        closed.report(rank, role="", stage=Stage.RUNNING)
        closed.exit(rank)
        aborted.exit(rank)
    assert closed.said == aborted.said == []
    assert (closed.supervisor.abort, closed.supervisor.open_job) == (None, None)
    assert aborted.got == [[Abort(3, 1, 0.0)]] * 3
    aborted.wait(LIMIT_S)
    assert aborted.supervisor.is_overdue and "was aborted, but did not end within 10 s" in aborted.said[0]


def test_a_signal_reaches_every_script_once_also_one_that_joins_later():
    job = Job(num_joined=2)
    job.supervisor.stop_scripts(TERM)
    job.supervisor.receive(job.peers[1], Stop(1, 129, "rank 1 received SIGHUP"))
    assert job.got == [[TERM], [TERM], []]
    job.join(2)
    assert job.got[2] == [TERM]
    assert job.said == ["hpcps launch received SIGTERM; the workers get SIGTERM, and 30 s to end"]


def test_a_failed_script_stops_the_others_and_the_job_ends_with_its_code():
    job = Job()
    job.report(2, stage=Stage.ENDED, code=3, num_steps=6)
    assert job.got[1] == [Stop(15, 3, "the script of rank 2 ended with exit code 3"), ScriptEnded(2, 6)]
    job.wait(20)
    assert job.supervisor.abort is None and job.supervisor.has_trained
    job.report(1, stage=Stage.KILLED, code=3)
    job.wait(1)
    assert job.supervisor.abort.code == 3


def test_scripts_that_save_and_close_the_job_keep_their_exit_code():
    job = Job()
    job.supervisor.stop_scripts(TERM)
    for rank in (1, 2):
        job.report(rank, role="", stage=Stage.ENDED, code=85)
    job.wait(5)
    assert (job.supervisor.abort, job.supervisor.code) == (None, 85)


def test_a_script_that_ignores_the_signal_is_killed_after_the_grace_period():
    job = Job()
    job.supervisor.stop_scripts(TERM)
    job.report(1, stage=Stage.ENDED)
    job.wait(29)
    assert job.supervisor.abort is None
    job.wait(1)
    assert job.supervisor.abort.code == 143 and job.said[-1].endswith("is over; killing ranks [2]")


def test_a_hang_is_reported_with_the_location_of_each_rank():
    job = Job()
    job.wait(100, "work", "barrier 3", "")
    assert job.supervisor.abort is None
    assert job.said[0] == "worker rank 1 on b has waited 10 s for barrier 3; worker rank 2 on c is at train.py:2"
    job.wait(30, "work", "barrier 3", "")
    assert "worker rank 2 on c:\n  stack 2" in job.said
    assert job.said[-1].startswith("cannot continue: no rank has made progress for 120 s")
    assert job.supervisor.abort.code == 1


def test_an_ended_script_may_wait_for_any_time_for_one_that_runs():
    job = Job()
    job.report(1, stage=Stage.ENDED)
    job.wait(300, "work", "all ranks to end", "")
    assert job.said == []


def test_only_a_position_is_followed_by_a_poll_and_a_host_without_any_is_not_responsive():
    job = Job()
    job.wait(5, "work", "")
    assert job.got == [[Poll()] * 5, [Poll()] * 5, []]
    assert job.supervisor.responsive_hosts() == {"a", "b"}


def ending(*ranks):
    """Each rank is a stage, an exit code, and perhaps ``exit``."""
    job = Job(num_joined=0, num_connected=len(ranks))
    for rank, words in enumerate(map(str.split, ranks)):
        job.report(rank, stage=Stage[words[0].upper()], code=int(words[1]))
        if "exit" in words:
            job.exit(rank)
    return job


@pytest.mark.parametrize(
    ("ranks", "code", "text"),
    [
        (["serving 0", "ended 0", "ended 0"], 0, "rank 0 on a is still serving; ranks 1 on b, 2 on c are"),
        (["ended 0 exit", "ended 3", "ended 0 exit"], 3, ": rank 1 on b is closing the job, in Python's shutdown"),
        (["ended 0 exit"] * 3, 0, "all ranks have exited, but the launcher has not"),
    ],
)
def test_a_stall_is_named_and_keeps_the_exit_code(ranks, code, text):
    job = ending(*ranks)
    job.wait(LIMIT_S - 1)
    assert not job.supervisor.is_overdue
    job.wait(2 * LIMIT_S)
    assert job.supervisor.is_overdue and job.supervisor.code == code
    assert len(job.said) == 1 and text in job.said[0] and job.said[0].endswith(f"exit code {code}")


@pytest.mark.parametrize(
    "ranks",
    [
        ["ended 0", "ended 0", "running 0"],
        ["saving 0", "ended 0", "ended 0"],
        ["serving 0", "closing 0", "running 0"],
        ["ended 0", "ended 0", "running 0 exit"],
        ["ended 0", "ended 0"],
    ],
    ids=["a script", "a checkpoint", "a late worker", "exec", "an unreachable rank"],
)
def test_work_that_may_remain_has_no_limit(ranks):
    job = ending(*ranks)
    job.wait(3 * LIMIT_S)
    assert not job.supervisor.is_overdue and not job.said


def test_a_suspension_does_not_count_as_a_stall():
    job = ending("serving 0", "ended 0", "ended 0")
    job.supervisor.tick(1000)
    assert not job.supervisor.is_overdue


@pytest.mark.parametrize(("goes_on", "code"), [(True, 0), (False, 1)])
def test_a_script_that_waits_for_the_job_to_close_is_told_to_go_on(goes_on, code):
    job = Job()
    job.report(1, stage=Stage.CLOSING)
    job.report(2, stage=Stage.CLOSING)
    job.wait(LIMIT_S)
    assert not job.supervisor.is_overdue and "the scripts go on" in job.said[0]
    assert job.got == [[], [GiveUp()], [GiveUp()]]
    for rank in (1, 2) if goes_on else ():
        job.report(rank, role="", stage=Stage.ENDED)
    job.wait(LIMIT_S)
    job.supervisor.receive(job.peers[0], Stop(15, 143, "rank 0 received SIGTERM"))
    job.exit(0)
    assert job.supervisor.is_overdue and job.supervisor.code == code and len(job.said) == 2


@pytest.mark.parametrize("stage", [Stage.ABORTING, Stage.ENDED])
def test_a_refusal_is_said_once_and_the_launcher_is_ended_before_mpi_aborts(stage):
    job = Job()
    for rank in (2, 1):
        job.report(rank, refusal=f"[rank {rank}] cannot train; do this")
        job.report(rank, stage=stage, code=2)
    job.wait(2)
    assert job.said == ["[rank 2] cannot train; do this"]
    assert job.supervisor.is_overdue and job.supervisor.code == 2 and job.supervisor.abort.delay_s == 3.0
