"""The column kernels give numpy's results, and the extension refuses to read or write out of bounds."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.kernels import columns
from hpcps.kernels.reference import columns as reference

native = pytest.importorskip("hpcps._native")


@pytest.mark.parametrize("kernels", [native, reference], ids=["native", "numpy"])
@pytest.mark.parametrize("dtype", [np.float32, np.int64])
def test_rows_are_moved(kernels: object, dtype: type, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "_kernels", kernels)
    matrix = np.arange(603, dtype=dtype).reshape(-1, 3)
    assert np.array_equal(columns.interleave(list(matrix.T)), matrix)


def test_both_hashes_agree() -> None:
    bounds = np.cumsum([0, *range(40)], dtype=np.int32)
    data = np.random.default_rng(0).integers(256, size=bounds[-1], dtype=np.uint8)
    ids = np.empty((2, 40), np.int64)
    native.hash_texts(data, bounds, ids[0])
    reference.hash_texts(data, bounds, ids[1])
    assert np.array_equal(*ids)


def test_bounds_are_checked() -> None:
    data, out = np.zeros((2, 8), np.uint8)
    for bounds in ([0, 9], [-1, 2], [4, 2], [0]):
        with pytest.raises(ValueError, match="ascending positions"):
            native.hash_texts(data, np.array(bounds, np.int32), out.view(np.int64))
    with pytest.raises(ValueError, match="equally long"):
        native.interleave([data, data], out, 4)
