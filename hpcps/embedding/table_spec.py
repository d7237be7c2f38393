"""The description of an embedding table that workers send to the servers."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.compression.spec import Codec

__all__ = ["TableSpec"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TableSpec:
    """An embedding table, whose rows lie on the servers.

    Args:
        name: of the module.
        num_rows: ids go from 0 to below this.
        dim: numbers of a row.
        seed: of the first values, which depend on it and the id alone.
        scale: their standard deviation.
        rule: how a row is stepped: sgd, adagrad or sparse_adam.
        first_state: what the rule remembers of a row before its first step.
        codec: how rows and their gradients travel.
        admit_after: an id is trained from that one of its steps on.
        expire_after: steps of the table after which a row that none of them had is forgotten; 0: never.
    """

    name: str
    num_rows: int
    dim: int
    seed: int
    scale: float
    rule: str
    first_state: float = 0.0
    codec: Codec = Codec.NONE
    admit_after: int = 1
    expire_after: int = 0

    @property
    def comes_and_goes(self) -> bool:
        """Servers have to know when each id was there."""
        return self.admit_after > 1 or self.expire_after > 0
