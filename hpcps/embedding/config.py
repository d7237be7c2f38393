"""Settings of embedding tables."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.fields import require, setting
from hpcps.core.units import MiB

__all__ = ["TablesConfig"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TablesConfig:
    """Where servers keep the rows of embedding tables."""

    memory_bytes: int = setting(
        0, "memory that a server's rows may take, such as 64GB, the rest lies on its disk; 0: no bound"
    )
    dir: str = setting("", "folder on that disk; empty: the system's own for temporary files")
    state_dict_bytes: int = setting(4096 * MiB, "largest table whose rows state_dict has, in a temporary file")

    def __post_init__(self) -> None:
        require(self.state_dict_bytes >= 0, "tables.state_dict_bytes", self.state_dict_bytes, "0 or more", "raise it")
        fits = self.memory_bytes == 0 or self.memory_bytes >= 16 * MiB
        require(fits, "tables.memory_bytes", self.memory_bytes, "0 or at least 16 MiB", "raise it")
