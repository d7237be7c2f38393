"""Admission and expiry: which ids are trained, and which rows are evicted."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps import kernels
from hpcps.embedding.store import Admission, access_spec
from hpcps.protocol.table_spec import TableSpec

NUM_IDS = 300


def make(spec: TableSpec) -> kernels.RowTable:
    return kernels.RowTable(spec.num_rows, spec.dim, seed=spec.seed, scale=spec.scale, rule=spec.rule)


def value_of(table: kernels.RowTable) -> np.ndarray:
    table.look_up(np.arange(NUM_IDS), out := np.empty(NUM_IDS, np.float32))
    return out


@pytest.mark.slow
@pytest.mark.parametrize(("admit_after", "expire_after"), [(3, 0), (1, 40), (3, 40), (1, 2048)])
def test_frequent_ids_are_admitted_and_unused_ones_are_evicted(admit_after, expire_after):
    """Against a record of all steps, of three workers, one without ids; a row's value counts its steps."""
    spec = TableSpec(
        name="", num_rows=2**63, dim=1, seed=0, scale=0, rule="sgd", admit_after=admit_after, expire_after=expire_after
    )
    table, seen = make(spec), make(access_spec(spec))
    rng, most = np.random.default_rng(0), expire_after + max(256, expire_after // 4 + 256)
    num_there, num_trained, last = np.zeros((3, NUM_IDS), int)
    num_forgotten = 0
    for step in range(1, most + 500):
        rare = 1 + rng.integers(0, NUM_IDS, 4) // (1 + 3 * (step > 400))
        ids = [np.unique(rare % NUM_IDS), np.unique(np.append(rare[:2], 0) % NUM_IDS), rare[:0]]
        visits = Admission(spec, seen, step)
        own, gradients = visits.admit(ids, [np.full(each.size, -0.5, np.float32) for each in ids])
        for id in visits.evict(table).tolist():
            assert step - last[id] >= expire_after > 0
            num_forgotten += 1
            num_there[id] = num_trained[id] = last[id] = 0
        table.step(own, gradients, 1.0, {"lr": 1.0})
        there = np.unique(np.concatenate(ids))
        num_there[there] += 1
        last[there] = step
        trained = num_there >= admit_after
        num_trained += sum(np.isin(np.arange(NUM_IDS), each) & trained for each in ids)
        if step % 50 == 0:
            assert np.array_equal(value_of(table), num_trained / 2)
            assert table.num_touched == np.count_nonzero(num_trained)
            assert not expire_after or not ((last > 0) & (step - last > most)).any()
    assert (num_forgotten > 0) == (expire_after > 0)
