"""Runs each codec test on the numpy reference and on the C++ extension."""

from __future__ import annotations

import pytest
from codec_cases import IMPLEMENTATIONS


@pytest.fixture(params=IMPLEMENTATIONS)
def codecs(request):
    """The codecs, once of each implementation."""
    return request.param


@pytest.fixture(params=IMPLEMENTATIONS[:1])
def built(request):
    """The extension, which alone checks the arrays that it is given."""
    return request.param
