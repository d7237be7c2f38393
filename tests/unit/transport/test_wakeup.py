"""The bell of the communication thread."""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Iterator

import pytest

import hpcps.transport.wakeup as bell_module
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


def test_who_listens_hears_another_thread() -> None:
    wakeup = WakeupPipe()
    thread = threading.Thread(target=wakeup.ring)
    # `unless` is called once the listener is registered; a sleep that times out returns False
    assert wakeup.listen(LONG_S, unless=thread.start)
    thread.join()
    assert not wakeup.listen(0.001, unless=lambda: False), "one ring is heard once"
    wakeup.close()


def test_what_came_before_anybody_listened_is_not_slept_over() -> None:
    wakeup, work = WakeupPipe(), [1]
    wakeup.ring()
    assert wakeup.listen(LONG_S, unless=lambda: work)
    assert not wakeup.listen(0.001, unless=lambda: False), "nobody listened, so nothing rings on"
    wakeup.close()


def test_another_process_rings_and_one_that_is_gone_is_not_missed() -> None:
    wakeup = WakeupPipe()
    if (child := os.fork()) == 0:
        neighbours = PeerWakeups({3: (os.getppid(), wakeup.rope)})
        for rank in (2, 3):
            neighbours.ring(rank)
        os._exit(0)
    assert wakeup.listen(LONG_S, unless=lambda: False)
    os.waitpid(child, 0)
    assert not wakeup.listen(0.001, unless=lambda: False), "who is of another host has no rope here"
    neighbours = PeerWakeups({3: (os.getpid(), wakeup.rope)})
    assert neighbours.ranks == {3}
    for _ in range(1 << 17):
        neighbours.ring(3)
    assert wakeup.listen(LONG_S, unless=lambda: False)
    wakeup.close()
    neighbours.ring(3)
    neighbours.close()


def test_files_with_high_numbers_ring_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bell_module, "_SELECT_FILES", 0)
    test_who_listens_hears_another_thread()


def test_an_event_loop_rings_as_long_as_it_has_something_to_do(loop: tuple[select.epoll, int]) -> None:
    files, word = loop
    wakeup = WakeupPipe()
    wakeup.add([files.fileno()])
    assert not wakeup.listen(0.001, unless=lambda: False)
    os.eventfd_write(word, 1)
    assert wakeup.listen(LONG_S, unless=lambda: False)
    assert wakeup.listen(LONG_S, unless=lambda: False)
    os.eventfd_read(word)
    assert not wakeup.listen(0.001, unless=lambda: False)
    wakeup.close()


def test_event_loops_are_found_as_they_come_and_go() -> None:
    before = find_event_loops()
    with select.epoll() as loop:
        assert find_event_loops() - before == {loop.fileno()}
    assert find_event_loops() == before
