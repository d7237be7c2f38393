"""Script state survives a round trip without pickle."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
import torch

from hpcps.errors import ConfigError
from hpcps.torch.state.serialization import pack_tree, unpack_tree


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
