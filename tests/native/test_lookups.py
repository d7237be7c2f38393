"""The kernels on a whole batch: the extension has the bits and the errors of the numpy reference."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps import kernels as native
from hpcps.kernels import reference

NONE = np.empty(0, np.int64)
BOTH = pytest.mark.parametrize("kernels", [native, reference])


@BOTH
def test_a_mean_leaves_out_the_padding_and_an_empty_bag_is_zero(kernels):
    bags = np.array([0, 1, 2, 1, 2]), np.array([0, 3, 3, 4, 5])
    pooled = np.empty((4, 1), np.float32)
    kernels.pool_rows(np.float32([[2], [100], [6]]), *bags, pooled, mean=True, padding=1)
    assert pooled.ravel().tolist() == [4, 0, 0, 6]
    sums = np.empty((3, 1), np.float32)
    kernels.unpool_rows(np.float32([[2], [3], [5], [7]]), *bags, sums, mean=True, padding=1)
    assert sums.ravel().tolist() == [1, 0, 8]


@pytest.mark.parametrize("dim", [1, 7, 16, 65])
@pytest.mark.parametrize("has_offsets", [False, True])
@pytest.mark.parametrize("options", [{}, {"mean": True, "padding": 5}])
def test_pooling_has_the_bits_of_the_reference(dim, has_offsets, options):
    rng = np.random.default_rng(dim)
    rows = rng.standard_normal((40, dim), np.float32)
    gradients = rng.standard_normal((100, 3, dim), np.float32)[:, 1]
    places = rng.integers(40, size=300)
    offsets = np.array([0, *np.sort(rng.integers(300, size=99)), 300]) if has_offsets else NONE
    results = []
    for kernels in (native, reference):
        out = np.full((140, dim), np.nan, np.float32)
        kernels.pool_rows(rows, places, offsets, out[:100], **options)
        kernels.unpool_rows(gradients, places, offsets, out[100:], **options)
        results.append(out.tobytes())
    assert results[0] == results[1]


@pytest.mark.parametrize("name", ["pool_rows", "unpool_rows"])
@pytest.mark.parametrize(
    ("places", "offsets", "width", "text"),
    [
        ([0, 2], [], 3, "places: need 0 to 1"),
        ([0, -1], [], 3, "places: need 0 to 1"),
        ([0, 1, 1], [], 3, "places: they do not make bags of one size"),
        ([0, 1], [0, 3, 2], 3, "offsets: need 3 that ascend from 0 to 2"),
        ([0, 1], [0, 2], 3, "offsets: need 3"),
        ([0, 1], [], 4, "input: its rows have another width"),
    ],
)
def test_invalid_bags_change_nothing(built, name, places, offsets, width, text):
    out = np.ones((2, 3), np.float32)
    with pytest.raises(ValueError, match=f"^cannot pool {text}"):
        getattr(built, name)(np.zeros((2, width), np.float32), np.int64(places), np.int64(offsets), out)
    assert out.all()


@BOTH
def test_an_id_is_found_only_in_its_own_table(built, kernels):
    known = np.array([1, 5, 2, 5]), np.array([0, 2, 2, 4])
    ids = np.array([5, 2, 5, 5, 1, 2])
    places = np.empty_like(ids)
    kernels.find_in_tables(*known, ids, np.array([0, 2, 3, 6]), places)
    assert places.tolist() == [1, -1, -1, 3, -1, 2]
    with pytest.raises(ValueError, match="^cannot find offsets: need 4 that ascend from 0 to 6"):
        built.find_in_tables(*known, ids, np.array([0, 2, 3, 7]), places)
