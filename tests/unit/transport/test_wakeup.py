"""The wakeup pipe of the progress thread."""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Iterator

import pytest

import hpcps.transport.wakeup as wakeup_module
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe, find_event_loops

LONG_S = 30.0


@pytest.fixture
def loop() -> Iterator[tuple[select.epoll, int]]:
    """An event loop, and the file that gives it something to do."""
    word = os.eventfd(0, os.EFD_NONBLOCK)
    with select.epoll() as loop:
        loop.register(word, select.EPOLLIN)
        yield loop, word
    os.close(word)


def test_a_waiter_is_woken_by_another_thread() -> None:
    wakeup = WakeupPipe()
    thread = threading.Thread(target=wakeup.notify)
    # `unless` is called once the waiter is registered; a sleep that times out returns False
    assert wakeup.wait(LONG_S, unless=thread.start)
    thread.join()
    assert not wakeup.wait(0.001, unless=lambda: False), "one notification wakes once"
    wakeup.close()


def test_a_wakeup_before_the_wait_is_not_lost() -> None:
    wakeup, work = WakeupPipe(), [1]
    wakeup.notify()
    assert wakeup.wait(LONG_S, unless=lambda: work)
    assert not wakeup.wait(0.001, unless=lambda: False), "no thread waited, so no notification is pending"
    wakeup.close()


@pytest.mark.slow
def test_another_process_can_wake_and_a_dead_one_is_ignored() -> None:
    wakeup = WakeupPipe()
    if (child := os.fork()) == 0:
        peers = PeerWakeups({3: (os.getppid(), wakeup.write_fd)})
        for rank in (2, 3):
            peers.notify(rank)
        os._exit(0)
    assert wakeup.wait(LONG_S, unless=lambda: False)
    os.waitpid(child, 0)
    assert not wakeup.wait(0.001, unless=lambda: False), "a rank on another host has no pipe here"
    peers = PeerWakeups({3: (os.getpid(), wakeup.write_fd)})
    assert peers.ranks == {3}
    for _ in range(1 << 17):
        peers.notify(3)
    assert wakeup.wait(LONG_S, unless=lambda: False)
    wakeup.close()
    peers.notify(3)
    peers.close()


def test_high_file_descriptors_wake_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wakeup_module, "_SELECT_FILES", 0)
    test_a_waiter_is_woken_by_another_thread()


def test_an_event_loop_wakes_as_long_as_it_has_work(loop: tuple[select.epoll, int]) -> None:
    files, word = loop
    wakeup = WakeupPipe()
    wakeup.add([files.fileno()])
    assert not wakeup.wait(0.001, unless=lambda: False)
    os.eventfd_write(word, 1)
    assert wakeup.wait(LONG_S, unless=lambda: False)
    assert wakeup.wait(LONG_S, unless=lambda: False)
    os.eventfd_read(word)
    assert not wakeup.wait(0.001, unless=lambda: False)
    wakeup.close()


def test_event_loops_are_found_as_they_open_and_close() -> None:
    before = find_event_loops()
    with select.epoll() as loop:
        assert find_event_loops() - before == {loop.fileno()}
    assert find_event_loops() == before
