"""The coordinator's comparison of the workers' samples."""

from __future__ import annotations

import struct
from typing import Any

import pytest

from hpcps.coordinator.consistency import SampleChecks
from hpcps.errors import DataError
from hpcps.protocol.order_messages import SampleSketch, varies


def packed(*numbers: float) -> bytes:
    return struct.pack(f"<{len(numbers)}d", *numbers)


def compare(first: dict[str, Any], second: dict[str, Any]) -> None:
    checks = SampleChecks(2)
    for rank, own in ((1, first), (2, second)):
        checks.check(SampleSketch(**{"rank": rank, "loader": 0, "start": 60, "count": 30, "fields": {}} | own))


X = {"fields": {"x": packed(0.5, 2.0)}}
DATASET = {"is_stream": False}
OWN = {"must_differ": True, "fields": {"inputs": b"a"}}


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (X, X),
        (X, {"fields": {"x": packed(0.5 + 1e-9, 2.0)}}),
        (X | DATASET, DATASET),
        (OWN, OWN | {"fields": {"inputs": b"b"}}),
    ],
    ids=["equal", "rounded", "a random field of a dataset", "own batches"],
)
def test_samples_that_agree_are_accepted(first: dict[str, Any], second: dict[str, Any]) -> None:
    assert compare(first, second) is None


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ({}, {"count": 4}, "ends after 64 samples on rank 2, and continues on rank 1"),
        (X, {}, "stream of loader 0.*other values in x within the first 90 samples of epoch 1"),
        (X | DATASET, {"fields": {"x": packed(0.5, 3.0)}} | DATASET, "dataset of loader 0.*other values in x;"),
        (OWN, OWN, "ranks 1 and 2 give their models the same batches"),
    ],
)
def test_other_samples_are_refused(first: dict[str, Any], second: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        compare(first, second)


def test_the_rounding_of_sums_is_no_variation() -> None:
    assert not varies(packed(1.0, 1.0 + 1e-15))
    assert varies(packed(1.0, 1.001))
