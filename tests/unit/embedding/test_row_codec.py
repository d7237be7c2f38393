"""The wire format of rows: each row is encoded independently, to the precision of its codec."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.core.codecs import Codec
from hpcps.embedding.banks import make_banks, read_ids
from hpcps.embedding.row_codec import decode_rows, encode_rows, gradient_codec, rows_bytes
from hpcps.protocol.table_spec import TableSpec

ERRORS = {Codec.NONE: 0.0, Codec.FP16: 2**-11, Codec.BF16: 2**-8, Codec.INT8: 0.51 / 127}


@pytest.mark.parametrize("codec", ERRORS)
@pytest.mark.parametrize(("num_rows", "dim"), [(0, 4), (1, 1), (3, 5), (40, 16), (7, 33)])
def test_rows_round_trip_to_the_precision_of_the_codec(codec: Codec, num_rows: int, dim: int) -> None:
    rows = np.random.default_rng(0).normal(size=(num_rows, dim)).astype(np.float32)
    rows *= np.float32(10.0) ** np.arange(num_rows, dtype=np.float32)[:, None].clip(0, 6) / 1000
    payload = encode_rows(codec, rows.reshape(-1), dim)
    assert payload.size == rows_bytes(codec, num_rows, dim)
    assert payload.size % 4 == 0
    got = decode_rows(codec, payload, num_rows, dim).reshape(num_rows, dim)
    scale = np.abs(rows).max(axis=1, initial=0.0, keepdims=True) if codec is Codec.INT8 else np.abs(rows)
    assert (np.abs(got - rows) <= ERRORS[codec] * scale + 1e-7).all()


def test_zeros_and_non_finite_values_are_preserved() -> None:
    rows = np.array([0, 0, np.inf, 1, np.nan, 2, 3, -6], np.float32)
    got = decode_rows(Codec.INT8, encode_rows(Codec.INT8, rows, 2), 4, 2).reshape(4, 2)
    assert got[0].tolist() == [0, 0]
    assert not np.isfinite(got[1:3]).any()
    assert got[3].tolist() == pytest.approx([3, -6], rel=0.01)


@pytest.mark.parametrize(("num_rows", "size"), [(1, 4), (1 << 32, 4), (1 + (1 << 32), 8), (1 << 40, 8)])
def test_ids_take_the_bytes_that_they_need(num_rows: int, size: int) -> None:
    ids = np.array([0, num_rows // 3, num_rows - 1])
    banks = make_banks([TableSpec(name="", num_rows=num_rows, dim=2, seed=0, scale=1.0, rule="sgd")])
    payload = banks[0].concat({0: [ids]}).encode()
    assert payload.size == 3 * size
    assert read_ids(banks, [3], payload)[0][0].ids.tolist() == ids.tolist()


def test_gradients_of_a_large_batch_are_not_lost() -> None:
    """They are below the range of fp16."""
    gradient = np.full(8, 3e-9, np.float32)
    codec = gradient_codec(Codec.FP16)
    assert decode_rows(codec, encode_rows(codec, gradient, 4), 2, 4) == pytest.approx(gradient, rel=2**-8)
