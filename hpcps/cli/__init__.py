"""The command line, one command per file. Commands import heavy modules inside their functions."""

from __future__ import annotations

__all__: list[str] = []
