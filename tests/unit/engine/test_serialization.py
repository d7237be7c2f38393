"""Script state survives a round trip without pickle."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
import torch
from torch.testing._internal.two_tensor import TwoTensor

from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.errors import ConfigError


def test_all_supported_state_types_round_trip() -> None:
    state = {
        "numbers": [1, 2.5, True, None, float("inf"), np.float64(0.1)],
        "text": "a\nb",
        3: (1, {"$odd": 2}),
        "milestones": Counter({30: 1, 60: 2}),
        "sets": {1, 2},
        "tensor": torch.arange(6, dtype=torch.bfloat16).view(2, 3),
        "scalar": torch.tensor(4.5),
        "empty": torch.zeros(0, 2),
        "array": np.arange(3, dtype=np.uint32),
    }
    found = unpack_tree(pack_tree(state))
    assert list(found) == list(state)
    for name in ("numbers", "text", 3, "milestones", "sets"):
        assert found[name] == state[name]
        assert type(found[name]) is type(state[name])
    for name in ("tensor", "scalar", "empty"):
        assert found[name].dtype == state[name].dtype  # type: ignore[attr-defined]
        assert torch.equal(found[name], state[name])  # type: ignore[arg-type]
    np.testing.assert_array_equal(found["array"], state["array"])  # type: ignore[arg-type]


def test_an_unsupported_value_is_refused_with_its_path() -> None:
    with pytest.raises(ConfigError, match=r"cannot save state\['a'\]\[1\]: it is a function"):
        pack_tree({"a": [1, lambda: 2]})


def test_records_and_frozen_keys_round_trip() -> None:
    records = np.array([(3, 0.5), (4, 0.25)], [("step", "i8"), ("loss", "f8")])
    found = unpack_tree(pack_tree({frozenset({1, 2}): records}))
    assert found[frozenset({1, 2})]["loss"].tolist() == [0.5, 0.25]


def nested(depth: int) -> object:
    return {(1,): nested(depth - 1)} if depth else 0


def cyclic() -> list[object]:
    found: list[object] = []
    found.append(found)
    return found


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ({(torch.ones(1),): 1}, "one of its keys is a Tensor; need names or numbers"),
        (np.ma.masked_array([1], [True]), "it is a masked array"),
        (np.array([None]), "it is an array of dtype object"),
        (torch.nn.UninitializedParameter(), "it is an uninitialized tensor"),
        (TwoTensor(torch.ones(1), torch.ones(1)), "it is a TwoTensor, which keeps its data elsewhere"),
        (cyclic(), "it contains itself"),
        (nested(64), "has over 64 levels"),
    ],
    ids=["key", "mask", "objects", "lazy", "subclass", "cycle", "depth"],
)
def test_what_would_not_load_is_refused_when_it_is_saved(value: object, reason: str) -> None:
    with pytest.raises(ConfigError, match=rf"cannot save state\['a'\].*{reason}"):
        pack_tree({"a": value})


def test_the_deepest_state_that_saves_also_loads() -> None:
    assert unpack_tree(pack_tree(nested(63))) == nested(63)
