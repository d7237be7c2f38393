"""``merge.floor`` against an SVD, and what it must leave alone."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from hpcps.core.config import MergeConfig
from hpcps.core.layout import Piece, Shard, TensorSpec
from hpcps.protocol.messages import Mark
from hpcps.server.actions import Close
from hpcps.server.outer_optimizer import OuterOptimizer, raise_singular_values_

FACTOR = 1.8
MOVED = Mark.TRAINED | Mark.MOVED

pytestmark = pytest.mark.filterwarnings("error")


def tiles(matrix):
    for top, left in itertools.product(range(0, len(matrix), 64), range(0, matrix.shape[1], 256)):
        yield matrix[top : top + 64, left : left + 256]


def make_change(shape, dtype="float32", *, rank=64):
    """The singular values of each tile fall from 1 to a tenth."""
    rng = np.random.default_rng(0)
    change = np.empty(shape, dtype)
    for tile in tiles(change):
        left, _, right = np.linalg.svd(rng.standard_normal(tile.shape), full_matrices=False)
        tile[:] = left[:, :rank] * np.geomspace(1, 0.1, min(rank, *tile.shape)) @ right[:rank]
    return change


def by_svd(change, factor=FACTOR):
    expected = change.astype("float64")
    for tile in tiles(expected):
        left, values, right = np.linalg.svd(tile, full_matrices=False)
        rank = np.count_nonzero(values > 1e-5)
        if rank and min(tile.shape) > 1:
            tile[:] = left[:, :rank] * np.maximum(values[:rank], factor * values[:rank].mean()) @ right[:rank]
    return expected


def raised(change, factor=FACTOR):
    result = change.copy()
    raise_singular_values_(result.reshape(-1), start=0, row_elems=change.shape[1], factor=factor)
    return result


def assert_near(got, expected):
    assert np.linalg.norm(got - expected) <= 0.005 * np.linalg.norm(expected)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("shape", [(64, 64), (2, 2), (8, 300), (200, 8), (129, 257), (150, 1100), (16600, 8)])
def test_each_tile_gets_the_floor_of_its_svd(shape, dtype):
    change = make_change(shape, dtype)
    assert_near(raised(change), by_svd(change))


@pytest.mark.parametrize("factor", [0.01, 1.0, 50.0])
@pytest.mark.parametrize("rank", [1, 3, 64])
def test_directions_without_a_change_get_none_and_do_not_count(rank, factor):
    change = make_change((64, 64), rank=rank)
    assert_near(raised(change, factor), by_svd(change, factor))


def test_a_tile_with_one_changed_element_is_at_the_end_of_the_iterations_range():
    change = np.zeros((64, 64), "float32")
    change[3, 5] = -7
    assert_near(raised(change), FACTOR * change)


@pytest.mark.parametrize("scale", [1e-12, 1e12])
def test_the_rule_commutes_with_a_scale(scale):
    change = make_change((64, 70))
    assert_near(raised(change * scale).astype("float64") / scale, raised(change))


def test_untouched_rows_and_masked_elements_stay_zero():
    change = make_change((200, 16))
    change[::3] = change[64:128] = 0
    assert_near(raised(change), by_svd(change))
    masked = np.tril(make_change((64, 64)))
    assert np.array_equal(raised(change) == 0, change == 0)
    assert np.array_equal(raised(masked) == 0, masked == 0)


@pytest.mark.parametrize("value", [0.0, 1e-30, 3e38, np.inf, np.nan])
def test_a_tile_that_has_no_usable_norm_keeps_its_bits_and_spoils_no_other(value):
    change = make_change((64, 512))
    if value < 1:
        change[:, :256] *= value
    else:
        change[5, 7] = value
    result = raised(change)
    assert result[:, :256].tobytes() == change[:, :256].tobytes()
    assert_near(result[:, 256:], by_svd(change[:, 256:]))


@pytest.mark.parametrize(("start", "stop"), [(0, 100), (13, 100), (13, 87), (13, 35), (13, 17), (18, 22)])
def test_a_piece_changes_only_its_whole_rows(start, stop):
    whole = make_change((10, 10))
    piece = whole.reshape(-1)[start:stop].copy()
    raise_singular_values_(piece, start=start, row_elems=10, factor=FACTOR)
    rows = slice(-(-start // 10), stop // 10)
    whole[rows] = by_svd(whole[rows])
    assert_near(piece, whole.reshape(-1)[start:stop])


def updated(change, *, mark=MOVED, row_elems=8, step_frac=1.0, floor=FACTOR, **settings):
    """The new values of a shard of zeros, which holds the end of its model's second tensor."""
    tensors = [TensorSpec(name="", numel=80, dtype="float32", param_group=0, row_elems=each) for each in (5, row_elems)]
    piece = Piece(tensor=1, start=16, stop=80, offset=0)
    shard = Shard(key=0, server=0, dtype="float32", begin=96, numel=64, pieces=(piece,))
    outer = OuterOptimizer(shard, tensors, MergeConfig(floor=floor, **settings), {})
    window = Close(key=0, version=1, total_weight=1.0, step_frac=step_frac, to=(), is_change=True)
    return outer.updated(np.zeros(64, "float32"), change.reshape(-1), [mark], window).reshape(8, 8)


@pytest.mark.parametrize("step_frac", [1.0, 0.25, 0.0])
def test_a_window_counts_as_its_fraction_of_the_raised_change(step_frac):
    change = make_change((8, 8))
    assert_near(updated(change, step_frac=step_frac), step_frac * by_svd(change))
    assert np.array_equal(change, make_change((8, 8)))


def test_rate_and_momentum_act_on_the_raised_change():
    change = make_change((8, 8))
    assert_near(updated(change, floor=FACTOR, outer_lr=0.5, outer_momentum=0.4), 0.5 * 1.4 * by_svd(change))


@pytest.mark.parametrize(
    "case",
    [{"floor": 0.0}, {"row_elems": 0}, {"row_elems": 1}, {"mark": Mark.TRAINED}],
    ids=["off", "vector", "column", "residual"],
)
def test_the_plain_mean_remains(case):
    change = make_change((8, 8))
    assert np.array_equal(updated(change, **case), change)
