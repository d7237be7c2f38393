"""Paced queues of transfers."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from functools import partial

import numpy as np

from hpcps.transport.chunking import PacedQueue, countdown, pieces


def test_transfers_start_by_priority_and_order_while_their_cost_is_below_the_limit() -> None:
    queue, done = PacedQueue(10), []
    inflight: dict[str, Callable[[], None]] = {}
    for name, cost, priority in [("a", 9, 1), ("b", 50, 1), ("c", 5, 1), ("d", 5, 1), ("urgent", 5, 0)]:
        queue.add(cost, partial(inflight.__setitem__, name), partial(done.append, name), priority=priority)
    assert (list(inflight), queue.num_inflight) == (["a", "b"], 2), "one that exceeds the limit starts too"
    inflight.pop("a")()
    assert list(inflight) == ["b"]
    inflight.pop("b")()
    assert list(inflight) == ["urgent", "c"]
    queue.close()
    for name in ("c", "urgent"):
        inflight.pop(name)()
    assert (inflight, queue.num_inflight, done) == ({}, 0, ["a", "b", "c", "urgent"])


def test_a_transfer_without_cost_waits_for_the_others_and_starts_in_a_closed_queue() -> None:
    queue = PacedQueue(1)
    inflight: dict[str, Callable[[], None]] = {}
    for name, cost, priority in [("a", 1, 0), ("free", 0, 1), ("b", 1, 0), ("dropped", 1, 0)]:
        queue.add(cost, partial(inflight.__setitem__, name), priority=priority)
    inflight.pop("a")()
    assert list(inflight) == ["b"]
    queue.close()
    inflight.pop("b")()
    assert list(inflight) == ["free"]


def test_a_sent_buffer_is_freed_without_a_garbage_collection() -> None:
    queue, body, inflight, sizes = PacedQueue(2), np.zeros(6, np.uint8), [], []
    is_alive = weakref.ref(body)
    gc.disable()
    try:
        count = countdown(3, lambda kept=body: sizes.append(kept.size))
        for piece in pieces(body, 2):
            queue.add(1, lambda then, piece=piece: inflight.append(then), count)
        del body, piece, count
        while inflight:
            assert not sizes
            inflight.pop()()
        assert (sizes, is_alive()) == ([6], None)
    finally:
        gc.enable()
