"""The base class of server-side embedding modules: fetches the rows of a batch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn, Protocol

import numpy as np
import torch

from hpcps.embedding.batch_rows import UniqueIds
from hpcps.embedding.client import Ids
from hpcps.embedding.state import TableHost, TableState
from hpcps.errors import ConfigError, DataError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ANY_ID", "RowSource", "ServerTable", "host_ids", "request_rows"]


class RowSource(TableHost, Protocol):
    """The interface through which a table reaches the servers of a job."""

    def announce(self, ids: Mapping[int, Ids]) -> None:
        """Take the ids that the script is about to look up, by table."""

    def deduplicate(self, table: int, ids: Ids) -> UniqueIds:
        """Deduplicate the ids of a lookup."""

    def look_up(
        self, table: int, ids: Ids, device: torch.device, *, exact: bool = False, stored_only: bool = False
    ) -> torch.Tensor:
        """Fetch the rows of unique ids to a device; in grad mode their gradients will be pushed.

        ``exact`` bypasses the table's codec. With ``stored_only``, an id without a stored row gives zeros.
        """

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """Copy a tensor to a device."""


class ServerTable(TableState):
    """The base class of `ServerEmbedding`, which documents the arguments, and `ServerEmbeddingBag`."""

    _source: RowSource | None

    @property
    def zeroes_unseen(self) -> bool:
        """True if an id without a stored row gives zeros, as it does when an export is served.

        That holds for a trained table of hashed ids that is frozen or in ``eval()`` mode.

        :meta private:
        """
        return self.num_embeddings == ANY_ID and self._has_moved and not (self.training and self.weight.requires_grad)

    @uncompiled
    def rows(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the current values of the given rows, on the CPU. Not collective: any worker may call it alone."""
        with torch.no_grad():
            values, found = self._fetch(ids, torch.device("cpu"), exact=True)
            return values[self._indices(found, ids, values.device)]

    def _fetch(self, ids: torch.Tensor, device: torch.device, *, exact: bool = False) -> tuple[torch.Tensor, UniqueIds]:
        """The rows of the distinct ids of a batch, and those ids."""
        given = host_ids(ids)
        if self._source is None:
            found = UniqueIds(given)
            rows = self._fetch_local(torch.from_numpy(found.unique)).to(device)
        else:
            self._refuse_late_weight()
            found = self._source.deduplicate(self._number, given)
            if found.within(self.num_embeddings) is not found.unique:
                self._refuse_ids(given)
            rows = self._source.look_up(self._number, found.unique, device, exact=exact, stored_only=self.zeroes_unseen)
        dtype = self.weight.dtype
        return rows if rows.dtype is dtype else rows.to(dtype), found

    def _refuse_ids(self, given: Ids) -> NoReturn:
        place = np.argwhere((given < 0) | (given > self.num_embeddings - 1))[0].tolist()
        which = f"table {self._name!r}" if self._name else "the table"
        raise DataError(
            f"cannot look up id {given[tuple(place)]} at {place}: {which} has {self.num_embeddings} rows;"
            " correct the data, or make the table larger"
        )

    def _fetch_local(self, unique: torch.Tensor) -> torch.Tensor:
        """The loaded rows of a table that belongs to no job."""
        rows = self._local_rows(unique)
        if rows is None:
            _refuse_without_job()
        if torch.is_grad_enabled() and self.weight.requires_grad:
            rows.requires_grad_().register_hook(_refuse_without_job)  # type: ignore[no-untyped-call]
        return rows

    def _indices(self, found: UniqueIds, ids: torch.Tensor, device: torch.device) -> torch.Tensor:
        """The index of each id among the distinct ones, on a device."""
        indices = torch.from_numpy(found.inverse).view(ids.shape)
        return indices.to(device) if self._source is None else self._source.bring(indices, device)

    def _padding_index(self, found: UniqueIds) -> int | None:
        if self.padding_idx is None:
            return None
        index = int(found.unique.searchsorted(self.padding_idx))
        return index if index < found.unique.size and found.unique[index] == self.padding_idx else None

    def _device(self, ids: torch.Tensor) -> torch.device:
        """The device on which the model computes. Ids may stay on the CPU, which has to read them anyway."""
        return self.weight.device if ids.is_cpu else ids.device


@uncompiled
def request_rows(ids: Mapping[torch.nn.Module, torch.Tensor]) -> None:
    """Name the ids that are about to be looked up, so that one request per server fetches the rows of all tables.

    Call it in ``forward`` if the model computes its ids; ids that are columns of the loader's batch need no call. It is
    a hint that holds until the next call or batch, and it never changes a result.

    Args:
        ids: the ids of each table, in any shape and order. Modules whose rows are not on the servers are ignored.

    Example:
        Fetch two crossed features together::

            with ht.init() as job:
                tables = torch.nn.ModuleList(ht.ServerEmbedding(1000, 8) for _ in range(2))
                optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(tables.parameters()), tables, job)
                user, item = torch.tensor([[3, 5], [7, 11]])
                ids = {tables[0]: user * item % 1000, tables[1]: (user + item) % 1000}
                ht.request_rows(ids)
                vectors = [table(own) for table, own in ids.items()]
    """
    by_source: dict[RowSource, dict[int, Ids]] = {}
    for table, own in ids.items():
        if isinstance(table, ServerTable) and table._source is not None:
            by_source.setdefault(table._source, {})[table._number] = host_ids(own)
    for source, wanted in by_source.items():
        source.announce(wanted)


def host_ids(ids: Any) -> Ids:
    """Ids of any type and device as an array, which may share their memory."""
    tensor = ids if isinstance(ids, torch.Tensor) else torch.as_tensor(ids, device="cpu")
    if not (tensor.is_cpu and tensor.dtype is torch.int64):
        tensor = tensor.detach().cpu().long()
    array: Ids = tensor.numpy()
    return array


def _refuse_without_job(*_: object) -> NoReturn:
    raise ConfigError(
        "cannot use a table that belongs to no job; first create the DistributedOptimizer that has its weight, or"
        " load its rows if it is only used for inference"
    )
