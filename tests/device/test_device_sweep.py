"""Scripts in every pair of habits, as in ``tests/scripts``, with a device for each worker."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from sweep import HABITS, check, covering, text

# the mock device has no autocast, and a GPU has room for one worker that is a thread
CASES = covering({**HABITS, "precision": ("float32", "scaler")})


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("case", CASES, ids=text)
def test_a_script_trains_as_in_plain_torch_or_is_refused(case: Mapping[str, Any]) -> None:
    check(case, device="standin")
