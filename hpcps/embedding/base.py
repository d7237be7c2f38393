"""The base class of server-side embedding modules: fetches the rows of a batch."""

from __future__ import annotations

from typing import NoReturn, Protocol

import torch
from torch.nn import functional

from hpcps.embedding.state import TableHost, TableState
from hpcps.errors import ConfigError, DataError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ANY_ID", "RowSource", "ServerTable"]


class RowSource(TableHost, Protocol):
    """The interface through which a table reaches the servers of a job."""

    def sort_out(self, table: int, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """The sorted unique ids of a batch, and the inverse indices."""

    def look_up(self, table: int, ids: torch.Tensor, device: torch.device, *, exact: bool = False) -> torch.Tensor:
        """Fetch the rows of unique ids to a device; in grad mode their gradients will be pushed.

        ``exact`` bypasses the table's codec.
        """

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """Copy a tensor to a device."""


class ServerTable(TableState):
    """The base class of `ServerEmbedding`, which documents the arguments, and `ServerEmbeddingBag`."""

    _source: RowSource | None

    @uncompiled
    def rows(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the current values of the given rows, on the CPU. Not collective: any worker may call it alone."""
        with torch.no_grad():
            values, indices, _ = self._fetch(ids, torch.device("cpu"), exact=True)
            return values[indices]

    def _fetch(
        self, ids: torch.Tensor, device: torch.device, *, exact: bool = False
    ) -> tuple[torch.Tensor, torch.Tensor, int | None]:
        """The unique rows of a batch, the inverse indices, and the index of the padding row if the batch has it."""
        if self._source is None:
            return self._fetch_local(ids, device)
        self._refuse_late_weight()
        given = ids.detach().cpu().long()
        unique, indices = self._source.sort_out(self._number, given)
        if given.numel() and (unique[0] < 0 or unique[-1] > self.num_embeddings - 1):
            outside = (given < 0) | (given > self.num_embeddings - 1)
            place = tuple(outside.nonzero()[0].tolist())
            which = f"table {self._name!r}" if self._name else "the table"
            raise DataError(
                f"cannot look up id {given[place].item()} at {list(place)}: {which} has {self.num_embeddings} rows;"
                " correct the data, or make the table larger"
            )
        rows = self._source.look_up(self._number, unique, device, exact=exact).to(self.weight.dtype)
        return rows, self._source.bring(indices, device), self._padding_index(unique)

    def _fetch_local(self, ids: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, torch.Tensor, int | None]:
        """Like `_fetch`, but from the loaded matrix, for a table that belongs to no job."""
        matrix = self._matrix()
        if matrix is None:
            _refuse_without_job()
        unique, indices = ids.to(matrix.device).unique(return_inverse=True)  # type: ignore[no-untyped-call]
        rows = functional.embedding(unique, matrix).to(device, self.weight.dtype)
        if torch.is_grad_enabled() and self.weight.requires_grad:
            rows.requires_grad_().register_hook(_refuse_without_job)  # type: ignore[no-untyped-call]
        return rows, indices.to(device), self._padding_index(unique)

    def _padding_index(self, unique: torch.Tensor) -> int | None:
        if self.padding_idx is None:
            return None
        padded = (unique == self.padding_idx).nonzero()
        return int(padded) if padded.numel() else None

    def _device(self, ids: torch.Tensor) -> torch.device:
        """The device on which the model computes. Ids may stay on the CPU, which has to read them anyway."""
        return self.weight.device if ids.device.type == "cpu" else ids.device


def _refuse_without_job(*_: object) -> NoReturn:
    raise ConfigError(
        "cannot use a table that belongs to no job; first create the DistributedOptimizer that has its weight, or"
        " load its rows if it is only used for inference"
    )
