"""``Column`` says how stored values become a tensor; ``Jagged`` holds a batch of sequences."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Literal, NamedTuple, TypeAlias, get_args

import numpy as np
import torch

from hpcps.errors import DataError

__all__ = ["Column", "Columns", "Fields", "Jagged", "Kind", "find_name", "stored_names", "to_fields"]

Kind: TypeAlias = Literal["float", "double", "label", "int", "hex", "hash"]


@dataclass(frozen=True, slots=True)
class Column:
    """One tensor in the batches of a ``FileDataset``.

    Args:
        names: a stored column, for shape [samples]; or a list of them, for shape [samples, columns].
        kind: ``"float"`` or ``"double"`` for numbers, rounded to float32 or float64; ``"label"`` for 0, 1, true or
            false, as float32; ``"int"`` for int64; ``"hex"`` for the low 63 bits of a hexadecimal id; ``"hash"`` for a
            non-negative int64 id of any text, number, UUID or bytes, the same in every run. As numbers, times are
            nanoseconds and dates are days, since 1970. By default it follows the types in all Parquet files, and is
            ``"float"`` for text files; without a kind, a number too large for float32's digits is refused.
        fill: the value of an empty cell; None makes it an error, as it always is for a label.
        modulo: take ids modulo this number of table rows; one number, or one for each of ``names``.
        split: the text between the items of a sequence in one cell. The batch then has a ``Jagged``, as it has for a
            Parquet list.

    Example:
        genres = ht.Column("genres", "hash", split="|", modulo=1000)
    """

    names: str | Sequence[str]
    kind: Kind | None = None
    _: KW_ONLY
    fill: float | None = 0
    modulo: int | Sequence[int] | None = None
    split: str | None = None

    def __post_init__(self) -> None:
        if self.kind not in (None, *get_args(Kind)):
            problem = f"its kind is {self.kind!r}, need one of {', '.join(get_args(Kind))}"
        elif not self.stored or not all(isinstance(name, str) for name in self.stored):
            problem = "need a name, or a list of names"
        elif self.split is not None and not (self.split and isinstance(self.names, str)):
            problem = "a sequence needs one name, and a split that is not empty; give each sequence its own Column"
        elif self.modulo is not None and (len(self.moduli) != len(self.stored) or min(self.moduli) < 1):
            problem = f"its modulo is {self.modulo}, need a number above 0, or one for each name"
        elif self.modulo is not None and self.kind in ("float", "double", "label"):
            problem = f'a modulo needs ids, not the kind "{self.kind}"; pass the kind "int", "hex" or "hash"'
        elif self.kind in ("int", "hex", "hash") and not float(self.fill or 0).is_integer():
            problem = f"its fill is {self.fill}, need a whole number for ids"
        else:
            return
        raise DataError(f"cannot read the column {self.names!r}: {problem}")

    @property
    def stored(self) -> list[str]:
        """The names as a list."""
        return [self.names] if isinstance(self.names, str) else list(self.names)

    @property
    def moduli(self) -> list[int]:
        """The modulo of each name; 0: none."""
        given = np.asarray(0 if self.modulo is None else self.modulo, np.int64)
        return given.tolist() if given.ndim else [int(given)] * len(self.stored)


class Jagged(NamedTuple):
    """A batch of sequences from a ``FileDataset``, in the form that ``nn.EmbeddingBag`` takes.

    Attributes:
        values: the items of all sequences, one after the other.
        offsets: where each sequence starts, shape [samples].
        lengths: the number of items in each sequence, shape [samples].

    Example:
        history = ht.Jagged(torch.tensor([7, 8, 9]), torch.tensor([0, 2]), torch.tensor([2, 1]))
        pooled = torch.nn.EmbeddingBag(10, 4)(history.values, history.offsets)
        ids, mask = history.padded(50)
    """

    values: torch.Tensor
    offsets: torch.Tensor
    lengths: torch.Tensor

    def to(self, device: torch.device | str, *, non_blocking: bool = False) -> Jagged:
        """Return the sequences on a device."""
        return Jagged(*(each.to(device, non_blocking=non_blocking) for each in self))

    def padded(self, length: int | None = None, fill: float = 0) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a matrix of the last ``length`` items of each sequence, padded at the end, and the mask of items.

        By default, ``length`` is that of the longest sequence, and at least 1.
        """
        length = max(1, int(self.lengths.max())) if length is None else length
        kept = self.lengths.clamp(max=length)
        places = torch.arange(length, device=kept.device)
        mask = places < kept[:, None]
        indices = (self.offsets + self.lengths - kept)[:, None] + places
        values = torch.cat([self.values, self.values.new_full((1,), fill)])
        return values[indices.where(mask, len(self.values))], mask


Fields: TypeAlias = Mapping[str, Column]
"""By key in a batch."""
Columns: TypeAlias = Mapping[str, Column | Kind] | Sequence[str]


def to_fields(columns: Columns) -> dict[str, Column]:
    """Expand the short forms of a dataset's ``columns``."""
    if not isinstance(columns, Mapping):
        return {name: Column(name) for name in Column(columns).stored}
    return {key: each if isinstance(each, Column) else Column(key, each) for key, each in columns.items()}


def stored_names(fields: Fields) -> list[str]:
    """Return the stored columns that some fields need, each once."""
    return list(dict.fromkeys(name for column in fields.values() for name in column.stored))


def find_name(name: str, header: Sequence[str]) -> list[int]:
    """Return the positions of a column in a header. Case and outer spaces count only if there is an exact match."""
    exact = [at for at, each in enumerate(header) if each == name]
    return exact or [at for at, each in enumerate(header) if each.strip().casefold() == name.strip().casefold()]
