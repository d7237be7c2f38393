"""Embedding tables whose rows lie on the servers: no worker holds one, and a row costs nothing until it is trained.

forward     ids ──▶ each row once ──▶ from the servers
backward    the gradient of those rows
step        to the servers, which step the rows that were touched, as torch does for ``sparse=True``
"""

from __future__ import annotations

import copy
from typing import Any, NoReturn, Protocol, TypeVar

import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from hpcps import kernels
from hpcps.embedding.weight import TableWeight, join_pieces, pieces_of, refuse_gradients
from hpcps.errors import ConfigError, DataError

__all__ = [
    "ANY_ID",
    "RowSource",
    "ServerEmbedding",
    "ServerEmbeddingBag",
    "ServerTable",
]

ANY_ID = 2**63
"""Rows of a table that takes any id."""

_SHARED = ("_source", "first_values")

_Table = TypeVar("_Table", bound="ServerTable")


class RowSource(Protocol):
    """What a table needs of the job."""

    is_over: bool

    def sort_out(self, table: int, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Each id of a batch once, rising, and the place of each among them."""

    def look_up(self, table: int, ids: torch.Tensor, device: torch.device, *, exact: bool = False) -> torch.Tensor:
        """The rows of unique ids, on a device; with gradients on, theirs will be pushed. Exact: without a codec."""

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """The same on a device."""

    def read_all(self, table: int) -> torch.Tensor | None:
        """All rows, for the ``state_dict`` of a module; None: it cannot have them."""

    def write_all(self, table: int, module: ServerTable, matrix: torch.Tensor) -> None:
        """The reverse. Collective over the workers."""

    def warn(self, text: str) -> None:
        """Tell the user, once."""


class ServerTable(torch.nn.Module):
    """What the two kinds of tables share.

    Args:
        num_embeddings: rows; ids go from 0 to below this; None: any id from 0 on, such as 63 bits of a hash.
        embedding_dim: numbers of a row.
        padding_idx: id of a row that is never trained; it begins with zeros.
        sparse: for scripts that have it; a step always moves those rows alone that its batch has.
        std: standard deviation of the first values; None: 1, as in torch.
        seed: that they come from, with the id; None: torch's next random number.
        admit_after: an id gets a row of its own, and is trained, from that one of its steps on.
        expire_after: a row that none of the table's last so many steps had is forgotten, soon; 0: never.
        others: of torch's class, which may only say what servers do anyway: no ``max_norm``.

    Raises:
        ConfigError: a table cannot be so.
    """

    def __init__(
        self,
        num_embeddings: int | None,
        embedding_dim: int,
        padding_idx: int | None = None,
        *,
        sparse: bool = True,
        std: float | None = None,
        seed: int | None = None,
        admit_after: int = 1,
        expire_after: int = 0,
        **others: Any,
    ) -> None:
        super().__init__()
        unknown = next((name for name, value in others.items() if value), "")
        if unknown:
            raise ConfigError(
                f"cannot make a table with {unknown}={others[unknown]}: servers do not know it; leave it out"
            )
        if admit_after < 1 or expire_after < 0:
            raise ConfigError(
                f"cannot make a table with admit_after={admit_after} and expire_after={expire_after}; need at least 1,"
                " and at least 0"
            )
        num_embeddings = ANY_ID if num_embeddings is None else num_embeddings
        if num_embeddings < 1 or embedding_dim < 1:
            raise ConfigError(
                f"cannot make a table of {num_embeddings} rows of {embedding_dim} numbers; need at least 1 of each"
            )
        if padding_idx is not None and not -num_embeddings <= padding_idx < num_embeddings:
            raise ConfigError(f"cannot pad with id {padding_idx}: the table has {num_embeddings} rows; correct it")
        self.num_embeddings, self.embedding_dim = num_embeddings, embedding_dim
        self.padding_idx = None if padding_idx is None else padding_idx % num_embeddings
        self.std, self.admit_after, self.expire_after = std, admit_after, expire_after
        self.seed = int(torch.randint(2**62, ())) if seed is None else seed
        self.first_values: Any = None
        """A matrix that the rows begin with, of whatever can be cut into slices; None: they begin at random."""
        self.weight: torch.nn.Parameter = TableWeight(torch.empty(0, embedding_dim))
        """Stands for the rows in the optimizer, whose settings for it are theirs; it has none itself."""
        self._unchanged = self.weight._version
        """Version of the weight beyond which the script has changed it."""
        self._source: RowSource | None = None
        self._number, self._name = 0, ""
        self._has_moved = False
        """The rows on the servers may be others than the first ones."""

    @classmethod
    def from_pretrained(cls: type[_Table], embeddings: Any, *, freeze: bool = True, **options: Any) -> _Table:
        """A table that begins with the rows of a matrix.

        Args:
            embeddings: a tensor, or whatever has a shape and can be cut into slices, such as an HDF5 dataset. The first
                worker reads it piece by piece; on the others only its shape counts.
            freeze: leave the rows as they are.
            options: of the class.
        """
        num_embeddings, embedding_dim = embeddings.shape
        table = cls(num_embeddings, embedding_dim, **options)
        table._check_matrix(embeddings)
        table.first_values = embeddings
        table.weight.requires_grad = not freeze
        return table

    def begin_with(self, matrix: torch.Tensor) -> None:
        """Keep a copy of a matrix, which the script may change, as the rows that servers begin with."""
        self.first_values = join_pieces(pieces_of(matrix), (self.num_embeddings, self.embedding_dim))

    def take_weight(self, name: str) -> None:
        """Begin with the matrix that the script has put in the place of ``weight``, if it has.

        Raises:
            ConfigError: the rows would be others than the script means.
        """
        if self.weight.numel():
            self._check_matrix(self.weight)
            self.first_values = self.weight.detach()
            self.weight.data = self.weight.new_empty(0, self.embedding_dim)
            self._unchanged = self.weight._version
        elif self._source is not None and self._source.is_over and self._has_moved:
            raise ConfigError(
                f"cannot go on with table {name!r}: its rows have gone with the servers of the last job; take"
                " model.state_dict() in that job, and load it before this one's optimizer is made"
            )
        elif self._is_changed and self.std is None:
            raise ConfigError(
                f"cannot give table {name!r} first values by changing its weight in place, as nn.init does: the rows"
                " are drawn on the servers; make the table with std= for their standard deviation, or write"
                " table.weight.data = matrix"
            )
        refuse_gradients(self.weight, name)

    def join(self, source: RowSource, number: int, *, name: str) -> None:
        """Belong to a job, as one of its tables."""
        self._source, self._number, self._name = source, number, name
        self._has_moved |= self.weight.requires_grad

    def rows(self, ids: torch.Tensor) -> torch.Tensor:
        """The values of some rows as they are now, on the host. Any worker may ask by itself."""
        with torch.no_grad():
            wanted, places, _ = self._find(ids, torch.device("cpu"), exact=True)
            return wanted[places]

    def extra_repr(self) -> str:
        return f"{self.num_embeddings}, {self.embedding_dim}"

    def __deepcopy__(self, memo: dict[int, Any]) -> ServerTable:
        """Another module with the same rows, such as that of an averaged model."""
        if self._source is not None and self.weight.requires_grad:
            self._source.warn(
                "a copy of a model has no embedding tables of its own, it looks up those that are trained on; to keep"
                " them as they are now keep model.state_dict()"
            )
        twin = memo[id(self)] = type(self).__new__(type(self))
        own = {name: value for name, value in self._state().items() if name not in _SHARED}
        twin.__setstate__(copy.deepcopy(own, memo) | {name: self.__dict__[name] for name in _SHARED})
        return twin

    def __getstate__(self) -> dict[str, Any]:
        """What a file has of it: its rows, to begin another job with, and no way to the servers."""
        return {**self._state(), "_source": None, "first_values": self._matrix()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ |= state
        self._unchanged += self.weight._version

    def _state(self) -> dict[str, Any]:
        """For a copy, whose weight counts its versions anew."""
        return {**self.__dict__, "_unchanged": -self._is_changed}

    @property
    def _is_changed(self) -> bool:
        """True if the script wrote into the weight, which has no elements, before there was a job."""
        return self._source is None and self.weight._version > self._unchanged

    def _matrix(self) -> torch.Tensor | None:
        """All rows, where they can be had."""
        if self._source is not None:
            self._refuse_late_weight()
            return self._source.read_all(self._number)
        if self.weight.numel():
            return self.weight.detach()
        return self.first_values if isinstance(self.first_values, torch.Tensor) else None

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if not keep_vars and (matrix := self._matrix()) is not None:
            destination[f"{prefix}weight"] = matrix

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *others: Any) -> None:
        """A weight without elements leaves the rows as they are."""
        key = f"{prefix}weight"
        is_changed = self._is_changed
        if key in state_dict and not self.weight.numel():
            self._take_matrix(state_dict[key])
            is_changed &= not state_dict[key].numel()
            state_dict = {**state_dict, key: self.weight}
        super()._load_from_state_dict(state_dict, prefix, *others)
        self._unchanged = self.weight._version - is_changed

    def _take_matrix(self, matrix: torch.Tensor) -> None:
        if matrix.numel():
            self._check_matrix(matrix)
        if self._source is not None and not self._source.is_over:
            self._source.write_all(self._number, self, matrix)
            self._has_moved |= matrix.numel() > 0
        elif matrix.numel():
            self._source, self._has_moved = None, False
            self.begin_with(matrix)

    def _refuse_late_weight(self) -> None:
        if self.weight.numel():
            raise ConfigError(
                f"cannot put a matrix in the place of the weight of table {self._name!r}: it has joined a job"
                " by now; do so before the DistributedOptimizer is made, or use load_state_dict"
            )

    def _check_matrix(self, matrix: Any) -> None:
        if self.expire_after:
            raise ConfigError("cannot forget rows of a matrix: they would come back as others; leave out expire_after")
        if tuple(matrix.shape) != (self.num_embeddings, self.embedding_dim):
            raise ConfigError(
                f"cannot give {self!r} its rows: got a matrix of {tuple(matrix.shape)}, need one of its own size; make"
                " the table as large as the matrix"
            )

    def _find(
        self, ids: torch.Tensor, device: torch.device, *, exact: bool = False
    ) -> tuple[torch.Tensor, torch.Tensor, int | None]:
        """Each row of a batch once, the place of each id among them, and that of the row that is never trained."""
        if self._source is None:
            return self._own_rows(ids, device)
        self._refuse_late_weight()
        given = ids.detach().cpu().long()
        unique, places = self._source.sort_out(self._number, given)
        if given.numel() and (unique[0] < 0 or unique[-1] > self.num_embeddings - 1):
            outside = (given < 0) | (given > self.num_embeddings - 1)
            place = tuple(outside.nonzero()[0].tolist())
            which = f"table {self._name!r}" if self._name else "the table"
            raise DataError(
                f"cannot look up id {given[place].item()} at {list(place)}: {which} has {self.num_embeddings} rows;"
                " correct the data, or make the table larger"
            )
        rows = self._source.look_up(self._number, unique, device, exact=exact).to(self.weight.dtype)
        return rows, self._source.bring(places, device), self._padding_among(unique)

    def _own_rows(self, ids: torch.Tensor, device: torch.device) -> tuple[torch.Tensor, torch.Tensor, int | None]:
        """The same without a job, of the matrix that was loaded."""
        matrix = self._matrix()
        if matrix is None:
            _refuse_without_job()
        unique, places = ids.to(matrix.device).unique(return_inverse=True)  # type: ignore[no-untyped-call]
        rows = functional.embedding(unique, matrix).to(device, self.weight.dtype)
        if torch.is_grad_enabled() and self.weight.requires_grad:
            rows.requires_grad_().register_hook(_refuse_without_job)  # type: ignore[no-untyped-call]
        return rows, places.to(device), self._padding_among(unique)

    def _padding_among(self, unique: torch.Tensor) -> int | None:
        if self.padding_idx is None:
            return None
        padded = (unique == self.padding_idx).nonzero()
        return int(padded) if padded.numel() else None

    def _device(self, ids: torch.Tensor) -> torch.device:
        """Where the model computes; ids may stay on the host, which has to read them."""
        return self.weight.device if ids.device.type == "cpu" else ids.device


def _refuse_without_job(*_: object) -> NoReturn:
    raise ConfigError(
        "cannot use a table that belongs to no job; make the DistributedOptimizer that has its weight first, or load"
        " its rows if it is only to predict"
    )


class _Gather(torch.autograd.Function):
    """The row of each place, or the sum of those of each bag, which is a row of places; on the host.

    As torch's own, but for the time of a backward: 106,496 places in 32,000 rows of 16 take it 17 ms, and this one 1.
    """

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, places: torch.Tensor, pools: bool) -> torch.Tensor:
        ctx.save_for_backward(places)
        ctx.shape = rows.shape
        if pools:
            pooled: torch.Tensor = functional.embedding_bag(places, rows, mode="sum")
            return pooled
        return functional.embedding(places, rows)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        (places,) = ctx.saved_tensors
        sums = torch.empty(ctx.shape)
        kernels.sum_rows(
            places.reshape(-1).numpy(), gradient.contiguous().view(-1).numpy(), sums.view(-1).numpy(), ctx.shape[1]
        )
        return sums, None, None


def _is_quick(rows: torch.Tensor) -> bool:
    """True where the built kernels can add up the gradient of rows."""
    return kernels.available() and rows.device.type == "cpu" and rows.dtype is torch.float32


class ServerEmbedding(ServerTable):
    """As ``torch.nn.Embedding(sparse=True)``, with its rows on the servers."""

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """The row of each id."""
        rows, places, padding = self._find(ids, self._device(ids))
        if padding is None and _is_quick(rows):
            found: torch.Tensor = _Gather.apply(rows, places, False)  # type: ignore[no-untyped-call]
            return found
        return functional.embedding(places, rows, padding_idx=padding)


class ServerEmbeddingBag(ServerTable):
    """As ``torch.nn.EmbeddingBag(sparse=True)``, with its rows on the servers.

    Args:
        num_embeddings: rows; ids go from 0 to below this; None: any id from 0 on, such as 63 bits of a hash.
        embedding_dim: numbers of a row.
        mode: sum, mean or max over a bag.
        include_last_offset: the offsets end with the number of ids.
        options: see ``ServerTable``.
    """

    def __init__(
        self,
        num_embeddings: int | None,
        embedding_dim: int,
        *,
        mode: str = "mean",
        include_last_offset: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(num_embeddings, embedding_dim, **options)
        if mode not in ("sum", "mean", "max"):
            raise ConfigError(f"cannot pool by {mode!r}; need sum, mean or max")
        self.mode, self.include_last_offset = mode, include_last_offset

    def forward(
        self,
        ids: torch.Tensor,
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """The pooled rows of each bag: a row of ids, or where there are offsets, the ids from each to the next."""
        device = self._device(ids)
        rows, places, padding = self._find(ids, device)
        is_plain = offsets is None and per_sample_weights is None and padding is None
        if self.mode != "max" and is_plain and ids.dim() == 2 and ids.numel() and _is_quick(rows):
            sums: torch.Tensor = _Gather.apply(rows, places, True)  # type: ignore[no-untyped-call]
            return sums if self.mode == "sum" else sums / ids.shape[1]
        pooled: torch.Tensor = functional.embedding_bag(
            places,
            rows,
            offsets.to(device) if offsets is not None else None,
            mode=self.mode,
            per_sample_weights=per_sample_weights.to(device) if per_sample_weights is not None else None,
            include_last_offset=self.include_last_offset,
            padding_idx=padding,
        )
        return pooled
