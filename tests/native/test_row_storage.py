"""How the embedding kernels store rows: saving, copying, growth and memory limits."""

from __future__ import annotations

import re
import resource
from pathlib import Path

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from row_tables import ADAGRAD, DIM, NUM_ROWS, NUMBERS, STATE, look_up, needs_built, random_step, read

from hpcps import kernels as native
from hpcps.kernels import reference


@pytest.fixture
def make(codecs):
    """Makes a table of either implementation."""

    def make_table(num_rows=NUM_ROWS, dim=DIM, seed=1, scale=0.5, rule="adagrad"):
        return codecs.RowTable(num_rows, dim, seed=seed, scale=scale, rule=rule)

    return make_table


@pytest.mark.slow
@pytest.mark.parametrize("rule", NUMBERS)
def test_a_table_resumes_from_saved_rows(make, rule):
    first, second, rng = make(rule=rule), make(rule=rule), np.random.default_rng(5)
    first.step(*random_step(rng), 1.0, NUMBERS[rule])
    second.step([np.array([0, 49])], [np.ones(2 * DIM, np.float32)], 1.0, NUMBERS[rule])
    second.restore(*read(first, rule))
    later = random_step(rng)
    for table in (first, second):
        table.step(*later, 1.0, NUMBERS[rule])
    ids, values, state = read(first, rule)
    second.read(ids, copy := np.empty_like(values), state_copy := np.empty_like(state))
    assert np.array_equal(copy, values)
    assert np.array_equal(state_copy, state)


@settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.too_slow])
@given(
    rule=st.sampled_from(list(NUMBERS)),
    sizes=st.lists(st.integers(1, 30), min_size=1, max_size=20),
    seed=st.integers(0, 2**32 - 1),
)
@pytest.mark.parametrize("num_ids", [NUM_ROWS, 2**40], ids=["direct", "hashed"])
def test_a_copy_has_rows_as_they_were_when_it_began(num_ids, rule, sizes, seed):
    for kernels in (native, reference):
        table, rng = kernels.RowTable(num_ids, DIM, seed=1, scale=1, rule=rule), np.random.default_rng(seed)

        def change(table=table, rng=rng):
            table.step(*random_step(rng), 1.0, NUMBERS[rule])
            some = table.touched()[:3]
            table.restore(some, np.zeros(3 * DIM, np.float32), np.zeros(3 * DIM * STATE[rule], np.float32))
            table.forget(rng.integers(0, NUM_ROWS, 10))
            table.write(rng.integers(0, NUM_ROWS, 3), np.ones(3 * DIM, np.float32), 0.5)

        change()
        before, found, at = read(table, rule), [], 0
        table.begin_copy()
        while not found or found[-1][0].size:
            size = sizes[at % len(sizes)]
            parts = [np.empty((size, each), np.float32) for each in (DIM, DIM * STATE[rule])]
            num_rows = table.copy(ids := np.empty(size, np.int64), *(part.reshape(-1) for part in parts))
            found.append((ids[:num_rows], *(part[:num_rows] for part in parts)))
            change()
            at += 1
        ids, values, state = (np.concatenate(parts) for parts in zip(*found, strict=True))
        order = np.argsort(ids)
        assert np.array_equal(ids[order], before[0])
        assert np.array_equal(values[order].ravel(), before[1])
        assert np.array_equal(state[order].ravel(), before[2])


@needs_built
@pytest.mark.parametrize("high", [1 << 12, 1 << 22])
def test_every_id_of_63_bits_has_its_own_row(high):
    """Also where the index has one key for many of them."""
    tables = [each.RowTable(2**63, DIM, seed=1, scale=0.1, rule="adagrad") for each in (native, reference)]
    rng = np.random.default_rng(8)
    highs, lows = high + np.arange(200), rng.integers(0, 2**40, 5)
    alike = (highs << 40 | lows[:, None] ^ highs << 13).ravel()
    some = np.concatenate([alike, lows, rng.integers(0, 2**63, 500), [2**63 - 1]])
    for _ in range(5):
        ids = rng.permutation(some)[:900]
        grads = rng.standard_normal(ids.size * DIM, dtype=np.float32)
        for table in tables:
            table.step([ids, ids[:50]], [grads, grads[: 50 * DIM]], 0.3, ADAGRAD)
            table.forget(ids[:300])
        assert np.array_equal(*(look_up(table, some) for table in tables))
        for part in (0, 255):
            assert np.array_equal(*(table.touched(part) for table in tables))
    built, plain = (read(table, "adagrad") for table in tables)
    assert all(np.array_equal(a, b) for a, b in zip(built, plain, strict=True))


def test_a_table_grows_and_keeps_every_row(make):
    table, rng = make(2**40, 1, rule="sgd"), np.random.default_rng(6)
    ids = np.unique(rng.integers(0, 2**40, 50_000))
    values = np.arange(ids.size, dtype=np.float32)
    for some in np.array_split(rng.permutation(ids.size), 20):
        table.restore(ids[some], values[some], np.empty(0, np.float32))
    assert np.array_equal(table.touched(), ids)
    assert np.array_equal(look_up(table, ids, 1)[:, 0], values)


@needs_built
@pytest.mark.parametrize("is_copying", [False, True])
def test_a_table_that_fills_up_keeps_its_rows_and_needs_4_bytes_per_id(is_copying):
    num_ids = 600_000
    rng = np.random.default_rng(7)
    table, hashed = (native.RowTable(size, 1, seed=1, scale=1, rule="sgd") for size in (num_ids, 2**40))

    def change():
        ids, grads = random_step(rng, num_ids, 1, (30_000, 20_000, 5))
        for each in (table, hashed):
            each.step(ids, grads, 1.0, NUMBERS["sgd"])
            each.forget(ids[1][:5000])

    change()
    before = read(table, "sgd", 1)
    if is_copying:
        table.begin_copy()
    for _ in range(3):
        change()
    if is_copying:
        ids = np.empty(num_ids, np.int64)
        values = np.empty(num_ids, np.float32)
        order = np.argsort(ids[: table.copy(ids, values, values[:0])])
        assert np.array_equal(ids[order], before[0])
        assert np.array_equal(values[order], before[1])
    change()
    assert all(map(np.array_equal, read(table, "sgd", 1), read(hashed, "sgd", 1)))
    assert np.array_equal(table.touched(17), hashed.touched(17))
    assert table.num_bytes == 4 * table.num_touched + 4 * num_ids < hashed.num_bytes


@pytest.mark.parametrize("num_ids", [2000, 2**40])
def test_consecutive_parts_are_listed_together(built, make, num_ids):
    table = make(num_ids, 1, rule="sgd")
    table.write(np.arange(0, 2000, 2), np.zeros(1000, np.float32), 0.0)
    assert table.touched(240, 16).tolist() == sorted(each for part in range(240, 256) for each in table.touched(part))
    assert table.touched(0, 256).tolist() == list(range(0, 2000, 2))
    with pytest.raises(ValueError, match="17 parts, need 1 to 16"):
        built.RowTable(num_ids, 1, seed=0, scale=0.0, rule="sgd").touched(240, 17)


def resident_bytes() -> int:
    """Of the file that rows lie in."""
    found = re.search(
        r"/hpcps-rows-.*\nSize:.*\n(?:\w*PageSize:.*\n)*Rss:\s*(\d+) kB", Path("/proc/self/smaps").read_text()
    )
    return int(found[1]) * 1024 if found else 0


@pytest.mark.slow
@needs_built
def test_a_table_of_four_times_its_memory_is_the_same(tmp_path):
    num_rows, dim, bound, rng = 1 << 18, 64, 32 << 20, np.random.default_rng(7)
    steps = [some for _ in range(2) for some in np.array_split(rng.permutation(num_rows), 64)]
    grads = rng.standard_normal(steps[0].size * dim, dtype=np.float32)

    def train(memory):
        table = native.RowTable(num_rows, dim, seed=0, scale=1, rule="adagrad", memory=memory)
        most = 0
        for number, ids in enumerate(steps):
            table.step([ids], [grads[: ids.size * dim]], 1.0, ADAGRAD)
            if number % 8 == 7:
                index_bytes = table.num_bytes - table.num_touched * (2 * dim * 4 + 8)
                most = max(most, resident_bytes() + index_bytes)
        return table, most

    bounded, most = train(native.RowMemory(str(tmp_path), bound))
    assert bounded.num_bytes > 4 * bound
    assert 0.9 * bound < most < 1.1 * bound
    free, _ = train(None)
    for ids in np.array_split(np.arange(num_rows), 16):
        assert np.array_equal(look_up(bounded, ids, dim), look_up(free, ids, dim))


def test_an_invalid_memory_limit_is_refused(built, tmp_path):
    with pytest.raises(ValueError, match="^cannot make a RowMemory: 9 bytes, need at least 16 MiB$"):
        built.RowMemory(str(tmp_path), 9)


@needs_built
@pytest.mark.parametrize(
    ("folder", "why"),
    [("/proc", "No such file or directory, need a directory that"), ("/dev/shm", "it is on a tmpfs, need a directory")],
)
def test_an_unusable_row_folder_is_refused(folder, why):
    with pytest.raises(OSError, match=f"^cannot store embedding rows in {folder}: {why} .*; set tables.dir to"):
        native.RowMemory(folder, 1 << 30)


@needs_built
def test_a_full_disk_is_an_error_before_any_effect(tmp_path):
    table = native.RowTable(1 << 20, 64, seed=0, scale=1, rule="sgd", memory=native.RowMemory(str(tmp_path), 1 << 24))
    table.step([np.arange(9)], [np.ones(9 * 64, np.float32)], 1.0, {"lr": 1.0})
    before, limits = read(table, "sgd", 64), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (40 << 20, limits[1]))
    try:
        with pytest.raises(
            OSError, match=r"File too large, \d+ MiB are in use, need 32 more; set tables.dir to another"
        ):
            table.step([np.arange(1 << 18)], [np.ones(64 << 18, np.float32)], 1.0, {"lr": 1.0})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert all(np.array_equal(a, b) for a, b in zip(before, read(table, "sgd", 64), strict=True))


@needs_built
def test_a_small_table_takes_no_huge_page():
    def huge_bytes():
        return 1024 * int(re.search(r"AnonHugePages:\s*(\d+)", Path("/proc/self/smaps_rollup").read_text())[1])

    before = huge_bytes()
    tables = [native.RowTable(1000, 16, seed=1, scale=1, rule="adagrad") for _ in range(200)]
    for table in tables:
        table.step([np.arange(100)], [np.ones(100 * 16, np.float32)], 1.0, NUMBERS["adagrad"])
    assert huge_bytes() - before < len(tables) * 200_000
