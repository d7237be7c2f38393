"""Who sends rows to whom, and how many."""

import math

import pytest

from hpcps.ddp.rows.moves import Edge, RowCosts, balanced_rows, choose_rows, pair_up

THREE_TO_ONE = Edge(sender=1, receiver=0, sender_frac=1.0, receiver_frac=1.0, speed_ratio=3.0)


@pytest.mark.parametrize(
    ("sizes", "hosts", "pairs"),
    [
        ([8, 8, 8], "aab", set()),
        ([12, 4], "ab", {(1, 0)}),
        ([12, 4, 8], "aaa", {(1, 0)}),
        ([20, 4, 4, 4], "aabb", {(1, 0), (2, 0), (3, 0)}),
        ([10, 10, 10, 2], "abcd", {(3, 0), (3, 1), (3, 2)}),
        ([12, 4, 12, 4], "aabb", {(1, 0), (3, 2)}),
        ([12, 4, 12, 4], "abba", {(3, 0), (1, 2)}),
        ([14, 4, 10, 4], "aabb", {(1, 0), (3, 2), (3, 0)}),
    ],
)
def test_edges_prefer_a_host_and_turn_equal_batches_into_the_sizes(sizes, hosts, pairs):
    edges = pair_up(sizes, hosts)
    assert {edge[:2] for edge in edges} == pairs and len(edges) < len(sizes)
    even = sum(sizes) / len(sizes)
    computed = [even] * len(sizes)
    for edge in edges:
        moved = balanced_rows(edge, even, even)
        computed[edge.sender] -= moved
        computed[edge.receiver] += moved
    assert computed == pytest.approx(sizes)


@pytest.mark.parametrize(("their_rows", "expected"), [(32, 16), (16, 20), (96, 0), (200, 0)])
def test_a_receiver_with_more_work_gets_fewer_rows(their_rows, expected):
    assert balanced_rows(THREE_TO_ONE, 32, their_rows) == expected


@pytest.mark.parametrize(
    ("compute_s", "link_s", "changes", "expected"),
    [
        pytest.param(1e-2, 0, {}, (16, True), id="a free link"),
        pytest.param(1e-2, 0, {"most": 5}, (5, True), id="a limit"),
        pytest.param(1e-2, 0, {"most": 0}, (0, False), id="no spare row"),
        pytest.param(1e-2, 0, {"may_join": False}, (16, False), id="another shape"),
        pytest.param(1e-2, 0, {"may_join": False, "least_apart": math.inf}, (0, False), id="no second call"),
        pytest.param(1e-2, 1, {}, (0, False), id="a slow link"),
        pytest.param(1e-5, 0, {}, (0, False), id="a call shorter than its messages"),
    ],
)
def test_rows_move_only_where_that_pays(compute_s, link_s, changes, expected):
    costs = RowCosts(compute_s=compute_s, in_s=link_s, out_s=link_s, has_input_gradient=False)
    options = {"own_rows": 32, "their_rows": 32, "most": 16, "least_apart": 2, "may_join": True} | changes
    assert choose_rows(THREE_TO_ONE, costs, **options) == expected


def test_large_rows_travel_while_the_receiver_computes_its_own():
    costs = RowCosts(compute_s=1e-2, in_s=2e-3, out_s=0, has_input_gradient=False)
    assert choose_rows(THREE_TO_ONE, costs, own_rows=32, their_rows=32, most=16, least_apart=2, may_join=True) == (
        16,
        False,
    )
