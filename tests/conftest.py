"""Stands here so that pytest puts this folder on the path: tests import ``ranks`` from it."""

from __future__ import annotations

import gc


def pytest_collection_finish() -> None:
    """All that is loaded by now stays, and need not be looked through for garbage again and again."""
    gc.freeze()
