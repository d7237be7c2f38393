from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from sweep import HABITS, check, check_weight, covering, text, train

pytestmark = pytest.mark.usefixtures("both_places")


@pytest.mark.slow
@pytest.mark.parametrize("case", covering(HABITS), ids=text)
def test_a_script_trains_as_in_plain_torch_or_is_refused(case: Mapping[str, Any]) -> None:
    check(case)


@pytest.mark.parametrize(("mode", "num_workers"), [("async", 2), ("sync", 3)])
def test_a_step_accumulated_without_no_sync_has_the_weight_of_all_its_batches(mode: str, num_workers: int) -> None:
    case = {name: values[0] for name, values in HABITS.items()}
    case |= {"mode": mode, "num_workers": num_workers, "accumulate": "calls", "tail": 1}
    check_weight(train(case), case)
