"""Row-wise Adagrad, FTRL and weight decay in the kernels, against their published formulas."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from hpcps import kernels as native
from hpcps.kernels import reference
from hpcps.kernels.reference.rows import state_dim_of

IDS = np.arange(30)
ADAGRAD = {"lr": 0.1, "lr_decay": 0.01, "eps": 1e-10, "initial_accumulator_value": 0.1, "step": 3}
NUMBERS = {
    "sgd": {"lr": 0.1},
    "adagrad": ADAGRAD,
    "sparse_adam": {"lr": 0.01, "beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "step": 3},
    "rowwise_adagrad": ADAGRAD,
    "ftrl": {"lr": 0.3, "l1": 1.5, "l2": 0.7, "beta": 1.0, "step": 3},
}
DECAYS = [{}, {"weight_decay": 0.2}, {"decoupled_decay": 0.2}]


def rows_of(table, dim: int, **options) -> np.ndarray:
    out = np.full(IDS.size * dim, np.nan, np.float32)
    table.look_up(IDS, out, **options)
    return out.reshape(-1, dim)


def gradients(dim: int) -> np.ndarray:
    return np.random.default_rng(dim).standard_normal((12, IDS.size, dim), np.float32)


@pytest.mark.skipif(not native.available(), reason="needs the built kernels")
@pytest.mark.parametrize("rule", NUMBERS)
def test_both_implementations_give_the_same_bits(rule):
    for dim, decay in itertools.product([1, 7, 16, 67], DECAYS):
        found = []
        for kernels in (native, reference):
            table = kernels.RowTable(IDS.size, dim, seed=1, scale=0.5, rule=rule)
            for step, grads in enumerate(gradients(dim)):
                grads[step] = 0
                grads[grads > 1] = 0
                table.step([IDS], [grads.ravel()], 0.7, NUMBERS[rule] | decay | {"lr": 0.1 * (step % 4)})
            values = np.empty(IDS.size * dim, np.float32)
            state = np.empty(IDS.size * state_dim_of(rule, dim), np.float32)
            table.read(IDS, values, state)
            found.append(values.tobytes() + state.tobytes())
        assert found[0] == found[1], (dim, decay)


@pytest.mark.parametrize("scale", [0, 0.5])
def test_ftrl_is_the_published_algorithm(codecs, scale):
    """McMahan et al. 2013, algorithm 1. Its first proximal term, beta / lr, is centered on the initial weights."""
    lr, l1, l2, beta, _ = NUMBERS["ftrl"].values()
    table = codecs.RowTable(IDS.size, 5, seed=1, scale=scale, rule="ftrl")
    w = rows_of(table, 5).astype(float)
    z = -beta / lr * w
    n = np.zeros_like(w)
    for g in gradients(5):
        table.step([IDS], [g.ravel()], 1.0, NUMBERS["ftrl"])
        z += g - (np.sqrt(n + g * g) - np.sqrt(n)) / lr * w
        n += g * g
        w = np.where(np.abs(z) <= l1, 0, -(z - np.sign(z) * l1) / ((beta + np.sqrt(n)) / lr + l2))
        np.testing.assert_allclose(rows_of(table, 5), w, atol=1e-6)
        assert np.array_equal(rows_of(table, 5) == 0, w == 0)
    assert 0.1 < (w == 0).mean() < 0.9


@pytest.mark.parametrize("decay", DECAYS)
def test_rowwise_adagrad_follows_the_formula_of_fbgemm(codecs, decay):
    table = codecs.RowTable(IDS.size, 11, seed=1, scale=0.5, rule="rowwise_adagrad")
    w = rows_of(table, 11).astype(float)
    total = 0.1
    l2 = decay.get("weight_decay", 0)
    for g in gradients(11):
        table.step([IDS], [g.ravel()], 1.0, ADAGRAD | {"step": 1} | decay)
        total += np.square(g + l2 * w).mean(axis=1, keepdims=True)
        rate = 0.1 / (np.sqrt(total) + 1e-10)
        w = (1 - rate * l2 - 0.1 * decay.get("decoupled_decay", 0)) * w - rate * g
    np.testing.assert_allclose(rows_of(table, 11), w, atol=1e-6)


@pytest.mark.parametrize("rule", NUMBERS)
def test_a_row_with_a_zero_gradient_does_not_decay(codecs, rule):
    table = codecs.RowTable(IDS.size, 2, seed=1, scale=0.5, rule=rule)
    before = rows_of(table, 2)
    table.step([IDS[:2]], [np.array([0, 0, 0, 1], np.float32)], 1.0, NUMBERS[rule] | DECAYS[1] | DECAYS[2])
    assert np.argwhere(rows_of(table, 2) != before).tolist() == [[1, 0], [1, 1]]


@pytest.mark.parametrize("wrong", [{"weight_decay": -1}, {"decoupled_decay": np.nan}, {"momentum": 0.9}])
def test_a_wrong_option_is_refused(codecs, wrong):
    with pytest.raises(ValueError, match=r"^cannot step with options"):
        codecs.RowTable(9, 1, seed=1, scale=1, rule="sgd").step([], [], 1.0, {"lr": 0.1} | wrong)


def test_stored_only_gives_zeros_for_other_rows(codecs):
    table = codecs.RowTable(IDS.size, 2, seed=1, scale=0.5, rule="sgd")
    table.write(IDS[:1], np.array([3, 4], np.float32), 0.0)
    assert rows_of(table, 2, stored_only=True).tolist() == [[3, 4]] + 29 * [[0, 0]]
    assert rows_of(table, 2).all()
