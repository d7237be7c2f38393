"""Pull responses deliver the right values once, and each message is released exactly once."""

from __future__ import annotations

import itertools
from collections import Counter

import numpy as np
import pytest

from hpcps.comm.channel import PullResponse
from hpcps.protocol.messages import Kind, ResponseHeader
from hpcps.worker.pull_responses import PullResponses
from hpcps.worker.state_machine import WorkerProtocol


class Bench:
    """The pull responses of a worker with two shards; a response's values equal its version."""

    def __init__(self) -> None:
        self.protocol = WorkerProtocol(3, num_keys=2)
        self.responses = PullResponses(self.protocol, num_keys=2)
        self.out = np.full(2, -1.0)
        self.sent: list[str] = []
        self.released: Counter[str] = Counter()

    def arrive(self, clock: int, version: int, *, key: int = 0, kind: Kind = Kind.GRADIENT) -> None:
        name = f"{kind.name} {key} {clock} {version}"
        head = ResponseHeader(kind=kind, key=key, clock=clock, version=version).pack()
        values = np.full(2, float(version)).view(np.uint8)
        self.sent.append(name)
        self.responses.add(PullResponse(0, head, values, lambda: self.released.update([name])))

    def take(self, clock: int) -> float | None:
        """What is in the model after that step was taken; None: it has not arrived."""
        return float(self.out[0]) if self.responses.take(0, self.out, clock=clock) else None

    def take_newest(self, clock: int, kind: Kind = Kind.GRADIENT) -> float | None:
        taken = self.responses.take_newest(0, self.out, kind=kind, clock=clock)
        return float(self.out[0]) if taken else None

    @property
    def all_released_once(self) -> bool:
        return self.released == Counter(self.sent) and max(self.released.values(), default=1) == 1


def test_one_group_takes_only_the_response_to_its_step() -> None:
    bench = Bench()
    assert bench.take(1) is None
    bench.arrive(1, 1)
    bench.arrive(2, 2)
    bench.arrive(1, 7, key=1)
    assert (bench.take(1), bench.protocol.used(0)) == (1.0, 1)
    assert bench.take(3) is None
    assert (bench.take(2), bench.protocol.used(0)) == (2.0, 2)
    assert bench.protocol.used(1) == 0
    bench.responses.clear()
    assert bench.all_released_once


def test_steps_before_the_first_of_a_grouping_have_no_response() -> None:
    """With slack the first steps of a generation compute on what the model has."""
    bench = Bench()
    bench.protocol.on_regroup(5)
    assert (bench.take(5), bench.take(4)) == (-1.0, -1.0)
    assert bench.take(6) is None


def test_several_groups_take_the_newest_once_their_own_step_has_a_response() -> None:
    bench = Bench()
    bench.arrive(1, 3)
    assert bench.take_newest(2) is None
    bench.arrive(2, 9)
    assert (bench.take_newest(1), bench.protocol.used(0)) == (9.0, 9)
    assert bench.all_released_once
    assert bench.take_newest(2) == 9.0, "nothing newer has arrived, and nothing has to"


@pytest.mark.parametrize("order", list(itertools.permutations([(1, 4), (2, 5), (3, 8)])))
def test_an_overtaken_response_never_restores_old_values(order: list[tuple[int, int]]) -> None:
    bench = Bench()
    seen = []
    for clock, version in order:
        bench.arrive(clock, version)
        seen.append(bench.take_newest(clock))
    assert seen == sorted(seen, key=lambda value: value or 0.0)
    assert (seen[-1], bench.protocol.used(0)) == (8.0, 8)
    assert bench.all_released_once


def test_a_pull_gets_a_response_of_its_own_kind() -> None:
    bench = Bench()
    bench.arrive(4, 6)
    assert bench.take_newest(1, Kind.ASK) is None
    bench.arrive(1, 7, kind=Kind.ASK)
    assert bench.take_newest(1, Kind.ASK) == 7.0
    assert bench.all_released_once


def test_unused_responses_are_released() -> None:
    bench = Bench()
    for clock, key in ((1, 0), (2, 0), (1, 1)):
        bench.arrive(clock, clock, key=key)
    bench.responses.clear()
    bench.responses.clear()
    assert bench.all_released_once
