"""Names of parameters, buffers and modules that do not depend on ``torch.compile``."""

from __future__ import annotations

__all__ = ["plain_name"]


def plain_name(name: str) -> str:
    """Return a dotted name without the levels that ``torch.compile`` adds."""
    return ".".join(part for part in name.split(".") if part != "_orig_mod")
