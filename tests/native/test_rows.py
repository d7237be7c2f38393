"""The embedding kernels: initial values, updates compared with torch, storage, and rejected input."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from row_tables import ADAGRAD, DIM, NUM_ROWS, NUMBERS, SHARED, look_up, needs_built, random_step, read

from hpcps import kernels as native
from hpcps.kernels import reference

FIRST_VALUES = [
    [0.8299365639686584, 0.3960781693458557, -0.23865385353565216],
    [0.3965010344982147, 0.30196452140808105, -0.006065454799681902],
    [-0.44688791036605835, -0.6744151711463928, 0.49648192524909973],
]


@pytest.fixture
def make(codecs):
    """Makes a table of either implementation."""

    def make_table(num_rows=NUM_ROWS, dim=DIM, seed=1, scale=0.5, rule="adagrad"):
        return codecs.RowTable(num_rows, dim, seed=seed, scale=scale, rule=rule)

    return make_table


def test_initial_values_are_stable(make):
    """Written out: a change would give the untouched rows of every checkpoint other values."""
    assert look_up(make(2**40), [0, 1, 2**40 - 1]).tolist() == FIRST_VALUES
    assert look_up(make(2**40, seed=-1), [1]).tolist() != FIRST_VALUES[1:2]


def test_initial_values_are_near_normal_and_uncorrelated(make):
    values = look_up(make(20_000, 16), np.arange(20_000), 16).astype(float) / 0.5
    assert abs(values.mean()) < 0.01
    assert abs(values.std() - 1) < 0.005
    assert abs((np.abs(values) < 1).mean() - 0.6827) < 0.02
    assert np.abs(np.corrcoef(values.T) - np.eye(16)).max() < 0.04
    assert np.abs(np.corrcoef(values[:-1, 0], values[1:, 0])[0, 1]) < 0.04


def test_only_steps_store_rows(make):
    table = make()
    before = look_up(table, range(NUM_ROWS))
    assert (table.num_touched, table.touched().size) == (0, 0)
    table.step([np.array([7, 3, 7])], [np.ones(9, np.float32)], 1.0, NUMBERS["adagrad"])
    assert (table.num_touched, table.touched().tolist()) == (2, [3, 7])
    assert table.num_bytes >= 2 * 2 * DIM * 4
    changed = (look_up(table, range(NUM_ROWS)) != before).any(axis=1)
    assert np.flatnonzero(changed).tolist() == [3, 7]


def torch_optimizer(rule: str, weight: torch.nn.Parameter) -> torch.optim.Optimizer:
    if rule == "sgd":
        return torch.optim.SGD([weight], lr=0.1)
    if rule == "adagrad":
        return torch.optim.Adagrad([weight], lr=0.1, lr_decay=0.01, initial_accumulator_value=0.1)
    return torch.optim.SparseAdam([weight], lr=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("rule", NUMBERS)
def test_twenty_steps_are_those_of_torch(make, rule):
    table, rng = make(rule=rule), np.random.default_rng(2)
    weight = torch.nn.Parameter(torch.from_numpy(look_up(table, range(NUM_ROWS))))
    optimizer = torch_optimizer(rule, weight)
    for step in range(1, 21):
        lr = optimizer.param_groups[0]["lr"] = NUMBERS[rule]["lr"] / step
        ids, grads = random_step(rng)
        table.step(ids, grads, 0.5, NUMBERS[rule] | {"lr": lr} | ({"step": step} if rule != "sgd" else {}))
        values = torch.from_numpy(np.concatenate(grads).reshape(-1, DIM) * 0.5)
        with torch.sparse.check_sparse_tensor_invariants():
            rows = torch.from_numpy(np.concatenate(ids))[None]
            weight.grad = torch.sparse_coo_tensor(rows, values, weight.shape)
            optimizer.step()
        assert np.abs(look_up(table, range(NUM_ROWS)) - weight.detach().numpy()).max() < 1e-6


@needs_built
@settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(
    rule=st.sampled_from(list(NUMBERS)),
    num_rows=st.sampled_from([1, 20, 2**40, 2**63]),
    dim=st.integers(1, 20) | st.sampled_from([16, 32, 64]),
    seed=st.integers(-(2**63), 2**63 - 1),
    steps=st.lists(st.lists(st.integers(0, 40), max_size=3), max_size=4),
)
def test_both_implementations_give_the_same_bits(rule, num_rows, dim, seed, steps):
    tables = [each.RowTable(num_rows, dim, seed=seed, scale=0.1, rule=rule) for each in (native, reference)]
    rng = np.random.default_rng(seed % 2**32)
    for sizes in steps:
        ids, grads = random_step(rng, num_rows, dim, sizes)
        for table in tables:
            table.step(ids, grads, 0.3, NUMBERS[rule])
            table.forget(np.arange(min(9, num_rows)))
    built, plain = (read(table, rule, dim) for table in tables)
    assert all(np.array_equal(a, b) for a, b in zip(built, plain, strict=True))
    some = np.append(rng.integers(0, num_rows, 30), built[0])
    assert np.array_equal(*(look_up(table, some, dim) for table in tables))


@needs_built
@pytest.mark.parametrize("num_ids", [60_000, 2**40], ids=["direct", "hashed"])
def test_threads_change_no_bit(num_ids):
    before, found = native.num_threads(), []
    try:
        for number in (1, 3):
            native.set_num_threads(number)
            table, rng = native.RowTable(num_ids, 16, seed=0, scale=1, rule="adagrad"), np.random.default_rng(3)
            for _ in range(3):
                table.step(*random_step(rng, 60_000, 16, (30_000, 40_000)), 1.0, NUMBERS["adagrad"])
            found.append((*read(table, "adagrad", 16), look_up(table, np.arange(60_000), 16)))
    finally:
        native.set_num_threads(before)
    assert all(np.array_equal(a, b) for a, b in zip(*found, strict=True))


@needs_built
@pytest.mark.parametrize("num_ids", [100_000, 550_000, 2**40], ids=["direct", "changing", "hashed"])
def test_threads_may_read_while_one_steps(num_ids):
    table, rng = native.RowTable(num_ids, 4, seed=0, scale=0, rule="sgd"), np.random.default_rng(4)
    ids = np.arange(100_000)
    with ThreadPoolExecutor(3) as pool:
        reads = [pool.submit(look_up, table, ids, 4) for _ in range(60)]
        for some in np.array_split(rng.permutation(ids), 50):
            table.step([some], [np.ones(some.size * 4, np.float32)], 1.0, {"lr": 1.0})
        assert all(np.isin(each.result(), (0, -1)).all() for each in reads)
    assert (look_up(table, ids, 4) == -1).all()


IDS, ROWS = np.array([4, 5]), np.ones(2 * DIM, np.float32)
# method, arguments, the error, and its message after "cannot "
FROM_THE_WIRE = "need 0 to|with options|the factor"
"""Ids and options, which numpy checks too."""
REFUSED = {
    "a large id": ("look_up", (np.array([4, 50]), ROWS), ValueError, "look_up ids[1]: row 50, need 0 to 49; correct"),
    "a negative id": ("restore", (np.array([-1, 5]), ROWS, ROWS), ValueError, "restore ids[0]: row -1, need 0 to 49"),
    "small ids": ("look_up", (IDS.astype("i4"), ROWS), TypeError, "look_up ids: dtype int32, need int64; convert it"),
    "ids in 2d": ("look_up", (IDS[None], ROWS), TypeError, "look_up ids: 2 dimensions, need 1; flatten it first"),
    "short out": ("look_up", (IDS, ROWS[1:]), ValueError, "look_up out: 5 elements, need 6 for 2 ids; pass 3 per id"),
    "double out": ("look_up", (IDS, ROWS.astype("f8")), TypeError, "look_up out: dtype float64, need float32; conv"),
    "shared out": (
        "look_up",
        (SHARED[:2], SHARED.view("f4")[2:8]),
        ValueError,
        "look_up out: it shares memory with ids",
    ),
    "an id of a worker": (
        "step",
        ([IDS, np.array([7, 99])], [ROWS, ROWS], 1.0, ADAGRAD),
        ValueError,
        "step ids[1][1]: row 99, need 0 to 49; correct the id",
    ),
    "short gradients": ("step", ([IDS], [ROWS[1:]], 1.0, ADAGRAD), ValueError, "step grads[0]: 5 elements, need 6"),
    "no gradients": ("step", ([IDS], [], 1.0, ADAGRAD), ValueError, "step grads: 0 arrays, ids has 1; pass one for"),
    "a list of lists": ("step", ([[4]], [ROWS], 1.0, ADAGRAD), TypeError, "step ids[0]: ids or gradients are not"),
    "a factor": ("step", ([IDS], [ROWS], np.nan, ADAGRAD), ValueError, "step rows: the factor is not finite"),
    "other numbers": (
        "step",
        ([IDS], [ROWS], 1.0, {"lr": 0.1}),
        ValueError,
        "step with options: {'lr': 0.1}, adagrad needs ['lr', 'lr_decay', 'eps', 'initial_accumulator_value', 'step'];"
        " pass these, finite and at least 0, step at least 1, betas below 1",
    ),
    "a rate": (
        "step",
        ([IDS], [ROWS], 1.0, ADAGRAD | {"lr": -0.5}),
        ValueError,
        "step with options: {'lr': -0.5, 'lr_dec",
    ),
    "step 0": (
        "step",
        ([IDS], [ROWS], 1.0, ADAGRAD | {"step": 0}),
        ValueError,
        "step with options: {'lr': 0.1, 'lr_decay",
    ),
    "not stored": (
        "read",
        (IDS, ROWS, ROWS + 1),
        ValueError,
        "read ids[1]: row 5 is not stored; pass ids from touched",
    ),
    "one array": ("read", (IDS, ROWS, ROWS), ValueError, "read state: it shares memory with values; pass separate"),
    "no state": ("restore", (IDS, ROWS, ROWS[:0]), ValueError, "restore state: 0 elements, need 6 for 2 ids; pass 3"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codecs", "case"),
    [pytest.param(native, case, marks=needs_built) for case in REFUSED]
    + [(reference, case) for case, (*_, message) in REFUSED.items() if re.search(FROM_THE_WIRE, message)],
)
def test_wrong_arguments_are_refused_before_any_effect(make, case):
    method, arguments, kind, message = REFUSED[case]
    table = make()
    table.step([np.array([4])], [np.ones(DIM, np.float32)], 1.0, ADAGRAD)
    before = read(table, "adagrad")
    with pytest.raises(kind) as caught:
        getattr(table, method)(*arguments)
    assert str(caught.value).startswith(f"cannot {message}")
    assert all(np.array_equal(a, b) for a, b in zip(before, read(table, "adagrad"), strict=True))
    assert (ROWS == 1).all()


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [{"num_rows": 0}, {"dim": 0}, {"scale": np.inf}, {"rule": "adam"}])
def test_an_invalid_table_is_refused(make, wrong):
    got = {"num_rows": 50, "dim": 3, "scale": 0.5, "rule": "adagrad"} | wrong
    with pytest.raises(ValueError) as caught:
        make(**wrong)
    assert str(caught.value) == (
        f"cannot make a RowTable: {', '.join(f'{name} {value}' for name, value in got.items())}; need at most"
        " 2^63 rows, a dim of at most 65536, a finite scale of at least 0 and"
        " sgd, adagrad, sparse_adam, rowwise_adagrad or ftrl"
    )


@pytest.mark.slow
@pytest.mark.parametrize(("low", "high"), [(7, 8), (0, 50), (-3, 5000), (0, 10**8), (-(2**63), 2**63 - 1)])
@pytest.mark.parametrize("size", [0, 1, 3000])
def test_each_id_of_a_batch_is_found_once(codecs, low: int, high: int, size: int) -> None:
    rng = np.random.default_rng(0)
    ids, (unique, places) = rng.choice(rng.integers(low, high, 2000), size), np.empty((2, size), np.int64)
    num_unique = codecs.unique_ids(ids, unique, places)
    assert unique[:num_unique].tolist() == sorted(set(ids.tolist()))
    assert np.array_equal(unique[:num_unique][places], ids)


def test_too_small_an_output_for_unique_ids_is_refused(built) -> None:
    ids, other = np.zeros((2, 3), np.int64)
    with pytest.raises(ValueError, match="3, 2 and 3 elements; pass arrays of one size"):
        built.unique_ids(ids, np.empty(2, np.int64), other)
    with pytest.raises(ValueError, match="places: it shares memory with unique"):
        built.unique_ids(ids, other, other)


@pytest.mark.slow
@pytest.mark.parametrize("num_known", [0, 1, 9, 400])
def test_ids_are_found_among_others(built, codecs, num_known: int) -> None:
    rng = np.random.default_rng(0)
    known, some = np.sort(rng.permutation(600)[:num_known]), rng.integers(0, 600, 60)
    ids = np.concatenate([np.arange(-2, 603).repeat(2), np.sort(some), some])
    places, place_of = np.empty_like(ids), {each: place for place, each in enumerate(known)}
    arguments = known, np.array([0, known.size]), ids, np.array([0, ids.size])
    codecs.find_in_tables(*arguments, places)
    assert places.tolist() == [place_of.get(each, -1) for each in ids]
    with pytest.raises(ValueError, match="pass one per id"):
        built.find_in_tables(*arguments, places[:2])


@needs_built
@pytest.mark.parametrize("num_members", [2, 5, 8])
def test_rising_ids_of_many_members_are_added_up_in_their_order(num_members: int) -> None:
    ids, grads = random_step(np.random.default_rng(0), 30, 6, [25] * num_members)
    tables = [each.RowTable(30, 6, seed=0, scale=0.1, rule="adagrad") for each in (native, reference)]
    for table in tables:
        table.step([np.sort(own) for own in ids], grads, 1.0, NUMBERS["adagrad"])
    assert all(map(np.array_equal, *(read(table, "adagrad", 6) for table in tables)))


@pytest.mark.parametrize("kernels", [native, reference])
def test_rows_that_are_written_keep_their_state(kernels):
    table = kernels.RowTable(9, 1, seed=1, scale=1, rule="sparse_adam")
    table.restore(np.array([4]), np.float32([1]), np.float32([2, 3]))
    table.write(np.array([7, 4]), np.float32([5, 6]), 0.5)
    table.read(np.array([4, 7]), values := np.empty(2, np.float32), state := np.empty(4, np.float32))
    assert (values.tolist(), state.tolist()) == ([6, 5], [2, 3, 0.5, 0.5])


def test_extra_slots_are_stored_but_not_updated(built, codecs):
    table = codecs.RowTable(9, 1, seed=1, scale=1, rule="sgd", extra_slots=3)
    table.restore(ids := np.array([4]), np.float32([1]), np.float32([2, 3, 4]))
    table.step([ids], [np.float32([1])], 1.0, {"lr": 0.5})
    table.read(ids, values := np.empty(1, np.float32), state := np.empty(3, np.float32))
    assert (values.tolist(), state.tolist()) == ([0.5], [2, 3, 4])
    for wrong in (-1, 17):
        with pytest.raises(ValueError, match=f"^cannot make a RowTable: extra_slots {wrong}, need 0 to 16$"):
            built.RowTable(9, 1, seed=1, scale=1, rule="sgd", extra_slots=wrong)
