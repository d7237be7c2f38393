"""The pool of shared-memory buffers."""

from __future__ import annotations

import os
import random

import pytest

from hpcps.transport.shared_memory import SharedMemory


def test_payloads_of_ever_new_sizes_use_the_same_memory() -> None:
    made: list[int] = []

    class Counting(SharedMemory):
        def allocate(self, num_bytes: int) -> object:  # type: ignore[override]
            made.append(num_bytes)
            return super().allocate(num_bytes)

    memory, rng = Counting(), random.Random(3)
    for _ in range(600):
        size = rng.randrange(1, 1_500_000)
        buffer, give_back = memory.borrow(size)
        assert buffer.size == size
        give_back()
    assert sum(made) < 4 * 1_500_000


def test_a_python_without_memfd_create_shares_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    memory = SharedMemory()
    written = memory.allocate(3)
    written[:] = [1, 2, 3]
    assert SharedMemory().read(memory.place_of(written), 3).tolist() == [1, 2, 3]
