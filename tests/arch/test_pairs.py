"""The choice of cases of slow tests."""

from __future__ import annotations

import itertools

import pytest
from pairs import cover_pairs, option_values


def test_every_two_values_meet_in_far_fewer_cases() -> None:
    cases = list(itertools.product(range(2), range(10), range(5), range(3)))
    picked = [cases[index] for index in cover_pairs(cases)]
    assert len(picked) <= 55
    for one, two in itertools.combinations(range(4), 2):
        assert {(case[one], case[two]) for case in picked} == {(case[one], case[two]) for case in cases}


@pytest.mark.parametrize("cases", [[(0,), (1,)], [(0, 0), (0, 1), (1, 0), (1, 1)]])
def test_one_or_two_options_keep_all_cases(cases: list[tuple[int, ...]]) -> None:
    assert cover_pairs(cases) == list(range(len(cases)))


@pytest.mark.parametrize("flag", [True])
@pytest.mark.parametrize(("a", "b", "c"), [(1, 2, 3)])
def test_a_table_of_cases_is_one_option(request: pytest.FixtureRequest, a: int, b: int, c: int, flag: bool) -> None:
    assert option_values(request.node) == ((id(a), id(b), id(c)), (id(flag),))
