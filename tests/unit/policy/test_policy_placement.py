"""Assignment of roles to ranks."""

from __future__ import annotations

import pytest
from rank_facts import ranks_on

from hpcps.core.cluster import RankFacts
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.core.endpoints import host_of, match_name
from hpcps.errors import LaunchError
from hpcps.policy.placement import RolesDecision, choose_roles, spread_devices


def cluster_of(hosts: dict[str, tuple[int, int]], rank_hosts: str) -> list[RankFacts]:
    return ranks_on(hosts, rank_hosts.split())


def place(ranks: list[RankFacts], server_num: int, worker_num: int, **endpoints: tuple[str, ...]) -> RolesDecision:
    """Match the endpoints by name, as ``locate_endpoints`` does first, and choose the roles."""
    hosts = {each.host for each in ranks}
    located = {
        name: tuple(match_name(host_of(each), hosts) or each for each in given) for name, given in endpoints.items()
    }
    return choose_roles(ranks, RunConfig(server_num=server_num, worker_num=worker_num, **located))


GPU = {"g1": (4, 512), "g2": (4, 512)}
MIXED = {"g1": (4, 1024), "g2": (4, 1024), "c1": (0, 128), "c2": (0, 256)}
ALIKE = {"c1": (0, 250), "c2": (0, 256), "g1": (1, 512)}

# hosts, host of each rank, servers wanted, server ranks
PLACES = [
    ({"a": (0, 8)}, "a a a", 1, (0,)),
    ({"a": (0, 8)}, "a a a a", 2, (0, 1)),
    (MIXED, "g1 g1 g2 c1 c2", 1, (4,)),
    (MIXED, "g1 g1 g2 c1 c2", 2, (3, 4)),
    (MIXED, "c1 c1 c2 c2 g1", 2, (2, 3)),
    (MIXED, "c1 c2 g1 g1 g2", 3, (0, 1, 2)),
    (ALIKE, "c1 c1 c2 c2 g1 g1", 2, (0, 2)),
    (ALIKE, "c1 c1 c2 c2 g1 g1", 3, (0, 1, 2)),
    (GPU, "g1 g1 g2 g2", 2, (0, 2)),
]


@pytest.mark.parametrize(("hosts", "rank_hosts", "server_num", "servers"), PLACES)
def test_placement_table(
    hosts: dict[str, tuple[int, int]], rank_hosts: str, server_num: int, servers: tuple[int, ...]
) -> None:
    cluster = cluster_of(hosts, rank_hosts)
    decision = place(cluster, server_num, 0)
    assert decision.roles.servers == servers
    assert decision.roles.workers == tuple(rank for rank in range(len(cluster)) if rank not in servers)
    assert not decision.roles.is_single_process
    assert f"{servers[0]} on {cluster[servers[0]].host}" in decision.reason


# endpoints, servers wanted, server ranks, in a job of "c1 c1 c2 c2 g1 g1"
ENDPOINTS = [
    (("g1",), 1, (4,)),
    (("g1:7000",), 1, (4,)),
    (("g1:7000", "c2:7001"), 2, (2, 4)),
    (("g1:7000", "g1:7001"), 2, (4, 5)),
    (("c2",), 2, (2, 3)),
    (("c2", "c1"), 3, (0, 2, 3)),
    (("c2.cluster.local",), 1, (2,)),
]


@pytest.mark.parametrize(("endpoints", "server_num", "servers"), ENDPOINTS)
def test_endpoint_table(endpoints: tuple[str, ...], server_num: int, servers: tuple[int, ...]) -> None:
    cluster = cluster_of(ALIKE, "c1 c1 c2 c2 g1 g1")
    assert place(cluster, server_num, 0, server_endpoints=endpoints).roles.servers == servers


def test_addresses_are_compared_in_full() -> None:
    cluster = cluster_of({"10.0.0.1": (0, 8), "10.0.0.2": (0, 8)}, "10.0.0.1 10.0.0.2")
    assert place(cluster, 1, 0, server_endpoints=("10.0.0.2:99",)).roles.servers == (1,)
    with pytest.raises(LaunchError, match=r"cannot find the host of server endpoint '10.0.0.3'"):
        place(cluster, 1, 0, server_endpoints=("10.0.0.3",))


def test_worker_endpoints_keep_servers_off_their_hosts() -> None:
    cluster = cluster_of(ALIKE, "c1 c2 g1")
    decision = place(cluster, 1, 2, worker_endpoints=("c1:1", "c2:1"))
    assert decision.roles.servers == (2,)
    with pytest.raises(LaunchError, match=r"cannot place worker rank 2 on 'g1': worker endpoints allow \['c1'\]"):
        place(cluster, 1, 2, server_endpoints=("c2",), worker_endpoints=("c1",))


# servers, workers, server endpoints, message, in a job of 8 ranks on a and b
REFUSED = [
    (2, 5, (), r"got 8 ranks, need 5 workers \+ 2 servers = 7; start 7 ranks or change --worker-num"),
    (2, 7, (), r"got 8 ranks, need 7 workers \+ 2 servers = 9; start 9 ranks"),
    (8, 0, (), r"got 8 ranks for 8 servers, need at least 1 more to train; start 9 ranks or more"),
    (1, 0, ("a", "b"), r"got 2 server endpoints, need at most 1; pass --server-num 2"),
    (1, 0, ("zz:1",), r"cannot find the host of server endpoint 'zz:1': the job has \['a', 'b'\]"),
    (5, 0, ("a",), r"cannot place server 4 on 'a': no rank of the job is free there"),
]


@pytest.mark.parametrize(("server_num", "worker_num", "endpoints", "message"), REFUSED)
def test_refusal_table(server_num: int, worker_num: int, endpoints: tuple[str, ...], message: str) -> None:
    cluster = cluster_of({"a": (0, 8), "b": (0, 8)}, "a a a a b b b b")
    with pytest.raises(LaunchError, match=message):
        place(cluster, server_num, worker_num, server_endpoints=endpoints)


@pytest.mark.parametrize(
    ("seen", "taken"),
    [
        (["ab", "ab"], "ab"),
        (["ab", "ab", "ab"], "aba"),
        (["a", "b"], "ab"),
        (["ab", "a"], "ba"),
        (["abc", "ab", "a"], "cba"),
        (["ab", "bc", "ac", "b"], "acab"),
        ([], ""),
    ],
)
def test_workers_of_a_host_divide_their_visible_devices(seen: list[str], taken: str) -> None:
    assert spread_devices(seen) == list(taken)


def test_a_worker_that_sees_no_device_takes_none() -> None:
    assert spread_devices(["", "a"]) == ["", "a"]


def test_servers_take_devices_that_no_worker_computes_on() -> None:
    assert spread_devices(["abcd", "abcd", "ab"], besides=["a", "b"]) == ["c", "d", ""]


@pytest.mark.parametrize(
    ("hosts", "rank_hosts", "server_num", "holders", "servers"),
    [
        (MIXED, "c1 c1 c2 c2 g1", 2, (), (0, 2)),
        (MIXED, "c1 c1 c2 c2 g1", 3, (), (0, 2, 3)),
        (MIXED, "c1 c1 g1 g2", 2, ("g2",), (0, 1)),
        (MIXED, "c1 g1 g2 g2", 2, ("g2",), (0, 2)),
        (dict.fromkeys("abcd", (0, 8)), "a b c d", 2, ("d",), (0, 3)),
        (dict.fromkeys("abcd", (0, 8)), "a b c d", 2, ("d", "b", "a"), (1, 3)),
    ],
    ids=["two hosts", "then memory", "no GPU is taken", "among GPU hosts", "a holder", "the newest holders"],
)
def test_servers_with_replicas(
    hosts: dict[str, tuple[int, int]],
    rank_hosts: str,
    server_num: int,
    holders: tuple[str, ...],
    servers: tuple[int, ...],
) -> None:
    config = RunConfig(server_num=server_num, checkpoint=CheckpointConfig(replicas=1))
    decision = choose_roles(cluster_of(hosts, rank_hosts), config, holders=holders)
    assert decision.roles.servers == servers
