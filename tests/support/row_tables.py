"""Small tables and random steps for the tests of the embedding kernels."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps import kernels as native

NUM_ROWS, DIM = 50, 3
NUMBERS = {
    "sgd": {"lr": 0.1},
    "adagrad": {"lr": 0.1, "lr_decay": 0.01, "eps": 1e-10, "initial_accumulator_value": 0.1, "step": 1},
    "sparse_adam": {"lr": 0.01, "beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "step": 1},
}
STATE = {"sgd": 0, "adagrad": 1, "sparse_adam": 2}
needs_built = pytest.mark.skipif(not native.available(), reason=native.fallback_reason() or "built kernels are there")


def look_up(table, ids, dim=DIM) -> np.ndarray:
    out = np.full(len(ids) * dim, np.nan, np.float32)
    table.look_up(np.asarray(ids, np.int64), out)
    return out.reshape(-1, dim)


def read(table, rule: str, dim=DIM) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """All that is stored."""
    ids = table.touched()
    values, state = np.empty(ids.size * dim, np.float32), np.empty(ids.size * dim * STATE[rule], np.float32)
    table.read(ids, values, state)
    return ids, values, state


def random_step(rng: np.random.Generator, num_rows=NUM_ROWS, dim=DIM, sizes=(30, 0, 20)):
    """Ids, many of them repeated, and gradients of some workers."""
    ids = [rng.integers(0, num_rows, size) for size in sizes]
    return ids, [rng.standard_normal(each.size * dim, dtype=np.float32) for each in ids]


ADAGRAD, SHARED = NUMBERS["adagrad"], np.zeros(4, np.int64)
