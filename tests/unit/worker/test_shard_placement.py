"""Shard placement on a worker: the initial route, and valid and invalid route changes."""

from __future__ import annotations

import dataclasses

import pytest

from hpcps.core.config import CommConfig, CompressionConfig, RoutingConfig, RunConfig
from hpcps.core.layout import Roles, TensorSpec
from hpcps.errors import ConfigError, PlanError, ProtocolError
from hpcps.protocol.control import RouteChange, ServerFacts
from hpcps.worker.placement import check_memory, check_servers, place_shards, rerouted, with_rules

TENSORS = tuple(TensorSpec(name=f"t{index}", numel=256, dtype="float32", param_group=0) for index in range(6))
ROLES = Roles(servers=(0, 1, 2), workers=(3, 4))
ALONE = Roles(servers=(0,), workers=(0,))
CONFIG = RunConfig(comm=CommConfig(shard_bytes=1024))


def facts(*rates: float, memory_bytes: int = 0) -> dict[int, ServerFacts]:
    return {
        index: ServerFacts(server=index, bytes_per_s=rate, memory_bytes=memory_bytes)
        for index, rate in enumerate(rates)
    }


# rates, servers at first; shards of each server
PLACES: list[tuple[tuple[float, ...], tuple[int, ...], list[int]]] = [
    ((1e9, 1e9, 1e9), (), [2, 2, 2]),
    ((4e9, 1e9, 1e9), (), [4, 1, 1]),
    ((1e9, 1e9, 1e9), (0, 2), [3, 0, 3]),
]


@pytest.mark.parametrize(("rates", "servers", "counts"), PLACES)
def test_shards_follow_the_servers_rates(rates: tuple[float, ...], servers: tuple[int, ...], counts: list[int]) -> None:
    config = CONFIG.replace(routing=RoutingConfig(servers=servers))
    route = place_shards(TENSORS, config=config, roles=ROLES, facts=facts(*rates), num_moments=0)
    assert [len(route.shards_of(server)) for server in range(3)] == counts


# mode, optimizer state values per element; memory per shard, in multiples of its size
NEEDS = [("sync", 0, 2), ("sync", 2, 4), ("async", 0, 4), ("hybrid", 3, 7)]


@pytest.mark.parametrize(("mode", "num_moments", "copies"), NEEDS)
def test_a_server_has_memory_for_all_that_belongs_to_a_shard(mode: str, num_moments: int, copies: int) -> None:
    config = CONFIG.replace(sync_mode=mode)
    for memory_bytes, fits in ((2 * copies * 1024, True), (2 * copies * 1024 - 1, False)):
        known = facts(1e9, 1e9, 1e9, memory_bytes=memory_bytes)
        if fits:
            route = place_shards(TENSORS, config=config, roles=ROLES, facts=known, num_moments=num_moments)
            assert [len(route.shards_of(server)) for server in range(3)] == [2, 2, 2]
        else:
            with pytest.raises(PlanError, match="cannot place shard"):
                place_shards(TENSORS, config=config, roles=ROLES, facts=known, num_moments=num_moments)


def test_a_worker_has_memory_for_its_gradients_and_the_one_just_made() -> None:
    sizes = [spec.numel * 4 for spec in TENSORS]
    needed = sum(sizes) + max(sizes)
    check_memory(TENSORS, rank=3, free_bytes=needed)
    check_memory(TENSORS, rank=3, free_bytes=0)  # unknown
    with pytest.raises(
        PlanError, match=r"cannot train at rank 3: gradients need .* in addition to the model, the host has"
    ):
        check_memory(TENSORS, rank=3, free_bytes=needed - 1)


def test_one_process_keeps_each_dtype_in_one_shard_as_it_is() -> None:
    config = CONFIG.replace(compression=CompressionConfig(rules=("*=fp16",)))
    assert len(place_shards(TENSORS, config=config, roles=ALONE, facts={}, num_moments=2).shards) == 1
    assert {spec.codec for spec in with_rules(TENSORS, (), config=config, roles=ALONE, link_bytes_per_s=0)} == {"none"}
    assert {spec.codec for spec in with_rules(TENSORS, (), config=config, roles=ROLES, link_bytes_per_s=0)} == {"fp16"}


def test_a_route_change_says_where_shards_are() -> None:
    route = place_shards(TENSORS, config=CONFIG, roles=ROLES, facts=facts(1e9, 1e9, 1e9), num_moments=0)
    after = rerouted(rerouted(route, RouteChange(epoch=4, key=0, server=1)), RouteChange(epoch=4, key=5, server=0))
    assert after.epoch == 4
    assert [(shard.server, shard.epoch) for shard in (after.shards[0], after.shards[5])] == [(1, 4), (0, 4)]
    assert after.shards[1:5] == route.shards[1:5]


@pytest.mark.parametrize(("key", "server"), [(6, 0), (-1, 0), (0, 3), (0, -1)])
def test_a_change_that_does_not_fit_is_refused(key: int, server: int) -> None:
    route = place_shards(TENSORS, config=CONFIG, roles=ROLES, facts=facts(1e9, 1e9, 1e9), num_moments=0)
    with pytest.raises(ProtocolError, match="cannot apply a route change"):
        rerouted(route, RouteChange(epoch=1, key=key, server=server))


def test_without_moves_only_pinned_shards_may_lie_elsewhere() -> None:
    """Two of six tensors are the user's on server 2: they are no reason to refuse servers 0 and 1."""
    routing = RoutingConfig(migrate=False, servers=(0, 1))
    config = CONFIG.replace(routing=routing)
    specs = tuple(dataclasses.replace(spec, server=2 if index in (1, 4) else -1) for index, spec in enumerate(TENSORS))
    route = place_shards(specs, config=config, roles=ROLES, facts=facts(1e9, 1e9, 1e9), num_moments=0)
    assert [(len(route.shards_of(server)), server) for server in range(3)] == [(2, 0), (2, 1), (2, 2)]
    check_servers([0, 1], route=route, routing=routing)
    with pytest.raises(ConfigError, match="routing.migrate is off"):
        check_servers([2], route=route, routing=routing)


def test_servers_that_hold_everything_already_are_fine_without_moves() -> None:
    routing = RoutingConfig(migrate=False, servers=(0, 2))
    config = CONFIG.replace(routing=routing)
    route = place_shards(TENSORS, config=config, roles=ROLES, facts=facts(1e9, 1e9, 1e9), num_moments=0)
    check_servers([0, 1, 2], route=route, routing=routing)
    with pytest.raises(ConfigError, match="routing.migrate is off, so no shard can move"):
        check_servers([0, 1], route=route, routing=routing)


@pytest.mark.parametrize(("link_bytes_per_s", "is_even"), [(3e7, True), (1e10, False), (0.0, False)])
def test_servers_that_are_faster_than_the_links_get_equal_parts(link_bytes_per_s: float, is_even: bool) -> None:
    def servers(*rates: float) -> list[int]:
        config = RunConfig(comm=CommConfig(shard_bytes=1024))
        known = {"facts": facts(*rates), "link_bytes_per_s": link_bytes_per_s}
        return [
            shard.server for shard in place_shards(TENSORS, config=config, roles=ROLES, num_moments=0, **known).shards
        ]

    others = [5e9] * (len(ROLES.servers) - 1)
    assert (servers(2e8, *others) == servers(5e9, *others)) == is_even


def test_a_single_process_splits_a_model_whose_state_exceeds_one_message() -> None:
    tensors = (TensorSpec(name="weight", numel=10**9, dtype="float32", param_group=0),)
    route = place_shards(tensors, config=RunConfig(), roles=ALONE, facts={}, num_moments=3)
    num_copies = 5  # the values, the three moments of AMSGrad, and a residual
    assert num_copies * max(shard.num_bytes for shard in route.shards) < 2**32
