"""Settings of embedding tables."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.config.fields import Natural, require, setting, validated
from hpcps.core.units import MiB

__all__ = ["TablesConfig"]


@validated("tables")
@dataclass(frozen=True, slots=True, kw_only=True)
class TablesConfig:
    """Where servers store the rows of embedding tables."""

    memory_bytes: int = setting(0, "memory for a server's rows, such as 64GB; the rest spills to disk; 0: unbounded")
    dir: str = setting("", "directory for spilled rows; empty: the system's temporary directory")
    state_dict_bytes: Natural = setting(
        4096 * MiB, "largest table that state_dict includes, backed by a temporary file"
    )

    def __post_init__(self) -> None:
        fits = self.memory_bytes == 0 or self.memory_bytes >= 16 * MiB
        require(fits, "tables.memory_bytes", self.memory_bytes, "0 or at least 16 MiB", "raise it")
