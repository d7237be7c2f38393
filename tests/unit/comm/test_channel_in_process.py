"""The in-process channel: data arrives intact, pull responses reach the group, and servers apply backpressure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import numpy as np
import pytest
from faults import Faults, Network

from hpcps.comm import inbox
from hpcps.comm.channel import BulkMessage, Channel, Control, Event, Message, PullResponse, Push
from hpcps.errors import ChannelError, DeadlineError

FAULTS = Faults(seed=3, delay_s=0.002, drop_frac=0.4, repeat_frac=0.5)
Kind = TypeVar("Kind", bound=Event)


class Job:
    """Two servers, ranks 0 and 1, and three workers, ranks 2 to 4, in one group."""

    def __init__(self, faults: Faults | None = None) -> None:
        self.network = Network(2, 3, deadline_s=10.0, faults=faults)
        self.servers = self.network.channels[:2]
        self.workers = self.network.channels[2:]

    def regroup(self, groups: list[list[int]]) -> None:
        with ThreadPoolExecutor(len(self.workers)) as pool:
            list(pool.map(lambda worker: worker.regroup(groups), self.workers))


@pytest.fixture
def job() -> Iterator[Job]:
    job = Job()
    yield job
    job.network.stop()


@pytest.fixture
def faulty() -> Iterator[Job]:
    job = Job(FAULTS)
    yield job
    job.network.stop()


def gather(end: Channel, kind: type[Kind], until: Callable[[list[Kind]], bool]) -> list[Kind]:
    """Take events as they arrive, until there are enough."""
    got: list[Kind] = []
    while not until(got):
        end.wait(lambda: end.num_events > 0, "events")
        got += [event for event in end.take() if isinstance(event, kind)]
    return got


def numbers(message: Message) -> list[float]:
    found: list[float] = message.body.view(np.float64).tolist()
    return found


# --- frames ---------------------------------------------------------------------------------------------


def test_frames_arrive_intact_under_delay_loss_and_duplicates(faulty: Job) -> None:
    """In any order, some of them twice; the sender may change its payload once it has left."""
    num_frames = 60
    payload = np.zeros(7)

    def send() -> None:
        for number in range(num_frames):
            payload[:] = number
            handle = faulty.workers[0].push(1, b"%d" % number, payload[: number % 8].view(np.uint8))
            faulty.workers[0].wait(lambda handle=handle: handle.done, "the payload")  # type: ignore[misc]
            payload[:] = np.nan

    sent = ThreadPoolExecutor(1).submit(send)
    heads: list[bytes] = []
    while len(set(heads)) < num_frames:
        for push in gather(faulty.servers[1], Push, bool):
            number = int(push.head)
            assert (push.source, numbers(push)) == (2, [float(number)] * min(number % 8, 7))
            heads.append(push.head)
            push.release()
    sent.result()
    assert len(heads) > num_frames, "no frame arrived twice, so this says little"
    counters = faulty.workers[0].counters
    sizes = [len(b"%d" % number) + 8 * min(number % 8, 7) for number in range(num_frames)]
    assert counters.pushed_bytes == sum(sizes)
    assert faulty.workers[0].link_use(1)[:2] == (num_frames, sum(sizes))
    assert faulty.workers[0].link_use(0)[:2] == (0, 0)


def test_a_server_has_two_frames_of_a_worker_until_it_releases_one(job: Job) -> None:
    for number in range(5):
        job.workers[0].push(0, b"%d" % number, np.zeros(8, np.uint8))
    job.workers[1].push(0, b"other", np.zeros(8, np.uint8))
    job.workers[0].push(1, b"elsewhere", np.zeros(8, np.uint8))
    first, second, other = gather(job.servers[0], Push, lambda got: len(got) == 3)
    assert [push.head for push in (first, second, other)] == [b"0", b"1", b"other"]
    assert [push.head for push in gather(job.servers[1], Push, bool)] == [b"elsewhere"]
    other.release()
    assert not job.servers[0].num_events, "each worker has its own line"
    second.release()
    [third] = gather(job.servers[0], Push, bool)
    first.hold(1)
    first.release()
    assert (third.head, job.servers[0].num_events) == (b"2", 0), "somebody still holds the first"
    first.release()
    third.release()
    assert [push.head for push in gather(job.servers[0], Push, bool)] == [b"3", b"4"]


# --- responses ------------------------------------------------------------------------------------------


def test_a_response_reaches_every_member_of_the_pushers_group(faulty: Job) -> None:
    faulty.regroup([[2, 4], [3]])
    values = np.arange(4.0)
    handle = faulty.servers[1].respond(4, b"head", values)
    faulty.servers[1].wait(lambda: handle.done, "the values")
    values[:] = np.nan
    for worker in (faulty.workers[0], faulty.workers[2]):
        [response] = gather(worker, PullResponse, bool)
        assert (response.head, numbers(response)) == (b"head", [0.0, 1.0, 2.0, 3.0])
        response.release()
    faulty.servers[1].respond(3, b"alone", values)
    assert [response.head for response in gather(faulty.workers[1], PullResponse, bool)] == [b"alone"]
    assert not faulty.workers[0].num_events


def test_a_response_that_outlives_its_group_is_delivered_but_not_forwarded(job: Job, monkeypatch) -> None:
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(job.network, "carry", lambda source, target, kind, arrive: held.append(arrive))
        job.servers[0].respond(2, b"late", np.zeros(1))
        job.network.call(held.pop())
    job.regroup([[2], [3, 4]])
    for arrive in held:
        job.network.call(arrive)
    assert sum(worker.num_events for worker in job.workers) == 1 + len(held) > 1


# --- sums -----------------------------------------------------------------------------------------------


def test_reductions_and_broadcasts_of_all_workers_ignore_groups(job: Job) -> None:
    job.regroup([[2, 3], [4]])
    buffers = [np.array([float(rank)]) for rank in (2, 3, 4)]
    for worker, buffer in zip(job.workers, buffers, strict=True):
        worker.allreduce(buffer, everyone=True)
    assert [float(buffer[0]) for buffer in buffers] == [9.0] * 3
    buffers[1][0] = 5.0
    for worker, buffer in zip(job.workers, buffers, strict=True):
        worker.broadcast(buffer, 3)
    assert [float(buffer[0]) for buffer in buffers] == [5.0] * 3


# --- bulk messages and control --------------------------------------------------------------------------


def test_bulk_messages_arrive_once_intact_and_in_order_despite_faults(faulty: Job) -> None:
    num_bulk_messages = 60
    bodies = [[np.full(number % 7, 10.0 * source + number) for number in range(num_bulk_messages)] for source in (0, 1)]
    free: list[list[int]] = [[], []]
    for number in range(num_bulk_messages):
        for source in (0, 1):
            faulty.servers[source].bulk(
                1 - source,
                b"%d" % number,
                bodies[source][number],
                then=lambda source=source, number=number: free[source].append(number),  # type: ignore[misc]
            )
    for source in (0, 1):
        got = gather(faulty.servers[1 - source], BulkMessage, lambda got: len(got) >= num_bulk_messages)
        assert [bulk.head for bulk in got] == [b"%d" % number for number in range(num_bulk_messages)]
        assert {bulk.source for bulk in got} == {source}
        for bulk, body in zip(got, bodies[source], strict=True):
            assert numbers(bulk) == body.tolist()
    assert free == [list(range(num_bulk_messages))] * 2


def test_a_bulk_message_for_a_server_that_left_is_dropped_and_its_body_released(job: Job) -> None:
    free: list[bool] = []
    job.servers[1].close()
    job.servers[0].bulk(1, b"head", np.zeros(3), then=lambda: free.append(True))
    assert free == [True]


def test_servers_send_control_messages_to_each_other_and_to_workers(job: Job) -> None:
    job.servers[0].send(1, b"to a server")
    job.servers[1].send(2, b"to a worker")
    with pytest.raises(ChannelError, match="from rank 0 to itself"):
        job.servers[0].send(0, b"to itself")
    assert job.servers[1].take() == [Control(0, b"to a server")]
    assert job.workers[0].take() == [Control(1, b"to a worker")]
    assert job.servers[0].take() == []


# --- waiting --------------------------------------------------------------------------------------------


def test_a_wait_that_times_out_raises_an_error() -> None:
    end = Network(3, 1, deadline_s=0.01).channels[3]
    with pytest.raises(DeadlineError, match=r"cannot continue at rank 3: waited 0\.01 s for nothing at all; check the"):
        end.wait(lambda: False, "nothing at all")


def test_an_abort_reaches_all_ranks(job: Job) -> None:
    job.workers[0].abort(4)
    for end in (*job.servers, *job.workers):
        with pytest.raises(ChannelError, match="cannot continue at rank .*rank 2 aborted the job with code 4"):
            end.take()


def test_a_process_that_is_its_own_server_sleeps_only_while_that_has_no_work(monkeypatch: pytest.MonkeyPatch) -> None:
    had_work, sleeps = [True, False, True, False], []
    monkeypatch.setattr(inbox.time, "sleep", lambda _: sleeps.append(len(had_work)))
    own = inbox.Inbox(0, deadline_s=10.0)
    own.run_server_once = lambda: had_work.pop(0)
    own.wait(lambda: not had_work, "a checkpoint")
    assert sleeps == [2]
