"""The worker's clock and versions."""

from __future__ import annotations

import pytest

from hpcps.core.layout import Group, Shard
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import Kind, PushHeader, ResponseHeader
from hpcps.worker.state_machine import WorkerProtocol, owner_of

SHARDS = [Shard(key=key, server=0, dtype="float32", begin=4 * key, numel=4, pieces=(), epoch=7) for key in range(3)]
GROUP = Group(index=1, workers=(3, 5))


def test_shards_are_spread_over_the_members() -> None:
    assert [owner_of(shard, GROUP) for shard in SHARDS] == [3, 5, 3]
    assert [owner_of(shard, Group(index=0, workers=(4,))) for shard in SHARDS] == [4, 4, 4]


def response(key: int, clock: int, version: int, kind: Kind = Kind.GRADIENT) -> ResponseHeader:
    return ResponseHeader(kind=kind, key=key, clock=clock, version=version)


def test_responses_may_arrive_late_and_out_of_order() -> None:
    worker = WorkerProtocol(3, num_keys=2)
    worker.advance()
    worker.advance()
    worker.on_response(response(0, clock=2, version=2))
    worker.on_response(response(0, clock=1, version=1))
    assert [worker.response_clock(key, Kind.GRADIENT) for key in (0, 1)] == [2, 0]
    assert worker.has_responses([0])
    assert not worker.has_responses((0, 1))
    worker.on_response(response(1, clock=2, version=2))
    assert worker.has_responses((0, 1))
    worker.advance()
    assert not worker.has_responses([0])
    assert [worker.response_clock(key, Kind.ASK) for key in (0, 1)] == [0, 0], "each kind counts for itself"


def test_each_optimizer_has_a_clock() -> None:
    worker = WorkerProtocol(3, num_keys=2, parts=(0, 1))
    assert [worker.advance(part) for part in (0, 1, 0)] == [1, 1, 2]
    assert (worker.clocks, worker.clock) == ([2, 1], 2)
    worker.on_response(response(1, clock=1, version=1))
    assert (worker.has_responses([0]), worker.has_responses([1])) == (False, True)
    worker.on_regroup(5)
    assert worker.clocks == [5, 5]
    assert worker.has_responses((0, 1))


def test_a_response_for_an_unknown_shard_is_refused() -> None:
    with pytest.raises(ProtocolError, match="cannot accept a pull response: key 2, need 0 to 1") as caught:
        WorkerProtocol(3, num_keys=2).on_response(response(2, 0, 0))
    assert (caught.value.rank, caught.value.key) == (3, 2)


def test_staleness_counts_the_updates_of_others_between_pull_and_push() -> None:
    """Pushes on version 4: the first makes version 5, the second arrives when others have made three more."""
    worker = WorkerProtocol(3, num_keys=1)
    worker.on_taken(0, version=4)
    for clock, version, staleness in ((1, 5, 0), (2, 9, 4)):
        worker.advance()
        push_header(worker, SHARDS[0], generation=0)
        worker.on_response(response(0, clock, version))
        assert worker.take_staleness() == staleness
        assert worker.take_staleness() == 0, "told once"
    worker.on_response(response(0, clock=3, version=90))
    assert worker.take_staleness() == 0, "another member's push, whose parameters are not known here"


def push_header(worker: WorkerProtocol, shard: Shard, *, generation: int) -> PushHeader:
    fields = {"num_groups": 2, "weight": 3.0, "share_frac": 0.5, "payload_bytes": 16}
    return worker.header(shard, group=GROUP, generation=generation, **fields)


# generation of the push, clock at which it begins if it is the first; expected clock, since_clock, base_version
HEADERS = [(0, None, 1, 1, 0), (0, None, 2, 1, 2), (1, 2, 3, 3, 3), (1, None, 4, 3, 4), (3, 9, 10, 10, 5)]


def test_headers_carry_clock_version_and_where_the_generation_began() -> None:
    worker = WorkerProtocol(3, num_keys=3)
    for generation, largest_clock, clock, since_clock, base_version in HEADERS:
        if largest_clock is not None:
            worker.on_regroup(largest_clock)
            assert worker.has_responses(range(3)), "all workers have flushed"
        assert worker.advance() == clock
        if base_version:
            worker.on_taken(1, version=base_version)
        header = push_header(worker, SHARDS[1], generation=generation)
        assert header.generation == generation
        assert (header.clock, header.since_clock, header.base_version) == (clock, since_clock, base_version)
        assert (header.key, header.group, header.num_groups, header.sender) == (1, 1, 2, 3)
        assert (header.numel, header.weight, header.share_frac) == (4, 3.0, 0.5)
    assert worker.used(1) == 5
    assert worker.used(0) == 0
