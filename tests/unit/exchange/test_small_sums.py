"""Small sums by messages give every member the same bits, whichever starts first."""

from __future__ import annotations

import itertools
from functools import partial

import numpy as np
import pytest

from hpcps.errors import ChannelError
from hpcps.exchange.small_sums import SmallSums
from hpcps.transport.loopback import Fabric, LoopbackTransport
from hpcps.transport.tags import Tag


def members(count: int) -> list[SmallSums]:
    fabric = Fabric(range(count))
    return [SmallSums(LoopbackTransport(fabric, rank), range(count), tag=Tag.GROUP_SUM) for rank in range(count)]


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_a_member_may_be_several_sums_ahead(order: tuple[int, ...]) -> None:
    sums = members(3)
    floats = np.array([[1.0, np.inf], [1e30, -np.inf], [-1e30, 0.0]], np.float32)
    flags = np.array([[1], [3], [4]], np.uint8)
    finished: list[int] = []
    for rank in order:
        assert not finished
        sums[rank].begin(floats[rank], partial(finished.append, rank))
        sums[rank].begin(flags[rank], partial(finished.append, rank))
    assert sorted(finished) == [0, 0, 1, 1, 2, 2]
    np.testing.assert_array_equal(floats, [[0.0, np.nan]] * 3)
    assert flags.tolist() == [[7]] * 3


def test_different_sizes_are_an_error() -> None:
    first, second = members(2)
    first.begin(np.zeros(1), lambda: None)
    with pytest.raises(ChannelError, match=r"got \[8, 16\] bytes, need equal sizes"):
        second.begin(np.zeros(2), lambda: None)
