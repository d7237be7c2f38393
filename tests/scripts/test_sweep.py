from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
from sweep import HABITS, check, covering, text

pytestmark = pytest.mark.usefixtures("both_places")


@pytest.mark.parametrize("case", covering(HABITS), ids=text)
def test_a_script_trains_as_in_plain_torch_or_is_refused(case: Mapping[str, Any]) -> None:
    check(case)
