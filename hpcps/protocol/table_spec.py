"""The description of an embedding table that workers send to the servers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from hpcps.core.codecs import Codec

__all__ = ["ANY_ID", "RowInit", "TableSpec"]

ANY_ID = 2**63
"""The number of rows of a table that accepts any non-negative id."""


class RowInit(NamedTuple):
    """With its id, these determine the initial values of a row."""

    seed: int
    std: float


@dataclass(frozen=True, slots=True, kw_only=True)
class TableSpec:
    """An embedding table whose rows are stored on the servers.

    Args:
        name: name of the module.
        num_rows: ids are in [0, num_rows).
        dim: values per row.
        seed: the initial values of a row depend only on this and the row's id.
        scale: standard deviation of the initial values.
        rule: the row optimizer, a key of `hpcps.embedding.optimizers.ROW_OPTIMIZERS`.
        initial_state: the optimizer state of a row before its first update.
        codec: compresses rows and their gradients on the wire.
        admit_after: an id is trained once it has occurred in this many steps.
        expire_after: a row is evicted after this many steps of the table without its id; 0: never.
        decoupled_decay: weight decay shrinks a row, as in AdamW, and is not added to its gradient.
        padding_idx: the id of the row that is never trained.
    """

    name: str
    num_rows: int
    dim: int
    seed: int
    scale: float
    rule: str
    initial_state: float = 0.0
    codec: Codec = Codec.NONE
    admit_after: int = 1
    expire_after: int = 0
    decoupled_decay: bool = False
    padding_idx: int | None = None

    @property
    def tracks_accesses(self) -> bool:
        """True if the table uses admission or expiry, so that servers must record when each id occurs."""
        return self.admit_after > 1 or self.expire_after > 0
