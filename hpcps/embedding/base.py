"""The base class of server-side embedding modules: initial values, row lookup, copying and ``state_dict``."""

from __future__ import annotations

import copy
from typing import Any, NoReturn, Protocol, TypeVar

import torch
from torch.nn import functional

from hpcps.embedding.weight import TableFacts, concat_chunks, guard, iter_chunks, refuse_gradients
from hpcps.errors import ConfigError, DataError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ANY_ID", "RowSource", "ServerTable"]

_SHARED = ("_source", "first_values")

_Table = TypeVar("_Table", bound="ServerTable")


class RowSource(Protocol):
    """The interface through which a table reaches the servers of a job."""

    is_over: bool

    def sort_out(self, table: int, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """The sorted unique ids of a batch, and the inverse indices."""

    def look_up(self, table: int, ids: torch.Tensor, device: torch.device, *, exact: bool = False) -> torch.Tensor:
        """Fetch the rows of unique ids to a device; in grad mode their gradients will be pushed.

        ``exact`` bypasses the table's codec.
        """

    def bring(self, tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
        """Copy a tensor to a device."""

    def read_all(self, table: int) -> torch.Tensor | None:
        """All rows, for a module's ``state_dict``; None if they are unavailable."""

    def write_all(self, table: int, module: ServerTable, matrix: torch.Tensor) -> None:
        """Overwrite all rows. Collective over the workers."""

    def warn(self, text: str) -> None:
        """Log a warning, once per text."""


class ServerTable(torch.nn.Module):
    """The base class of `ServerEmbedding`, which documents the arguments, and `ServerEmbeddingBag`.

    Instance attributes are pickled with the model, so their names are part of the format of saved models.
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
            raise ConfigError(f"cannot create a table with {unknown}={others[unknown]}: it is unsupported; remove it")
        if admit_after < 1 or expire_after < 0:
            raise ConfigError(
                f"cannot create a table with admit_after={admit_after} and expire_after={expire_after}; need"
                " admit_after >= 1 and expire_after >= 0"
            )
        num_embeddings = ANY_ID if num_embeddings is None else num_embeddings
        if num_embeddings < 1 or embedding_dim < 1:
            raise ConfigError(
                f"cannot create a table of {num_embeddings} rows of {embedding_dim} values; need at least 1 of each"
            )
        if padding_idx is not None and not -num_embeddings <= padding_idx < num_embeddings:
            raise ConfigError(f"cannot use padding_idx={padding_idx}: the table has {num_embeddings} rows; correct it")
        self.num_embeddings = num_embeddings
        self.embedding_dim = embedding_dim
        self.padding_idx = None if padding_idx is None else padding_idx % num_embeddings
        self.std = std
        self.admit_after = admit_after
        self.expire_after = expire_after
        self.seed = int(torch.randint(2**62, ())) if seed is None else seed
        self.first_values: Any = None
        """The initial rows, as any matrix that supports slicing; None: random initialization."""
        self.weight = torch.nn.Parameter(torch.empty(0, embedding_dim))
        """An empty placeholder for the optimizer; the options of its parameter group apply to the rows."""
        self._unchanged = self.weight._version
        """A higher version counter of the weight means that the script has changed it in place."""
        self.rule = "sgd"
        """The key of the row optimizer that trains the table; set when a job finds the table."""
        self._source: RowSource | None = None
        self._number = 0
        self._name = ""
        self._has_moved = False
        """True if the rows on the servers may differ from their initial values."""
        self._guard()

    @classmethod
    def from_pretrained(cls: type[_Table], embeddings: Any, *, freeze: bool = True, **options: Any) -> _Table:
        """Create a table whose initial rows are those of a matrix.

        Args:
            embeddings: a tensor, or any object that has a shape and supports slicing, such as an HDF5 dataset. The
                first worker reads it in chunks; the other workers use only its shape.
            freeze: do not train the rows.
            options: further arguments of the class.
        """
        num_embeddings, embedding_dim = embeddings.shape
        table = cls(num_embeddings, embedding_dim, **options)
        table._check_matrix(embeddings)
        table.first_values = embeddings
        table.weight.requires_grad = not freeze
        return table

    def initialize_from(self, matrix: torch.Tensor) -> None:
        """Use a copy of a matrix as the initial rows. Call this before the ``DistributedOptimizer`` is created.

        Args:
            matrix: shape [num_embeddings, embedding_dim]; the script may change it afterwards.

        Raises:
            ConfigError: the matrix has another shape, or the table's rows expire.
        """
        self._check_matrix(matrix)
        self.first_values = concat_chunks(iter_chunks(matrix), (self.num_embeddings, self.embedding_dim))

    def begin_with(self, matrix: torch.Tensor) -> None:
        """Alias of `initialize_from`."""
        self.initialize_from(matrix)

    def take_weight(self, name: str) -> None:
        """Adopt a matrix that the script assigned to ``weight`` as the initial rows. ``DistributedOptimizer`` calls
        this.

        :meta private:

        Raises:
            ConfigError: the table would start with other rows than the script intends.
        """
        if self.weight.numel():
            self._check_matrix(self.weight)
            self.first_values = self.weight.detach()
            self.weight.data = self.weight.new_empty(0, self.embedding_dim)
            self._unchanged = self.weight._version
        elif self._source is not None and self._source.is_over and self._has_moved:
            raise ConfigError(
                f"cannot resume table {name!r}: its rows were lost when the previous job ended; call"
                " model.state_dict() inside that job, and load the result before creating the new optimizer"
            )
        elif self._is_changed and self.std is None:
            raise ConfigError(
                f"cannot initialize table {name!r} by changing its weight in place, as nn.init does: the rows are"
                " generated on the servers; pass std= to the table to set their standard deviation, or assign"
                " table.weight.data = matrix"
            )
        refuse_gradients(self.weight, name)

    def join(self, source: RowSource, number: int, *, name: str) -> None:
        """Attach the table to a job as its table ``number``. ``DistributedOptimizer`` calls this.

        :meta private:
        """
        self._source = source
        self._number = number
        self._name = name
        self._has_moved |= self.weight.requires_grad
        self._guard(is_live=True)

    @uncompiled
    def rows(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the current values of the given rows, on the CPU. Not collective: any worker may call it alone."""
        with torch.no_grad():
            values, indices, _ = self._fetch(ids, torch.device("cpu"), exact=True)
            return values[indices]

    def extra_repr(self) -> str:
        return f"{self.num_embeddings}, {self.embedding_dim}"

    def __deepcopy__(self, memo: dict[int, Any]) -> ServerTable:
        """Return a module that shares this one's rows on the servers, for example for an averaged model."""
        if self._source is not None and self.weight.requires_grad:
            self._source.warn(
                "a copy of a model shares its embedding tables with the original, so their rows keep changing; use"
                " model.state_dict() to keep the current rows"
            )
        clone = memo[id(self)] = type(self).__new__(type(self))
        own = {name: value for name, value in self._state().items() if name not in _SHARED}
        clone.__setstate__(copy.deepcopy(own, memo) | {name: self.__dict__[name] for name in _SHARED})
        return clone

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the rows, as the initial values for another job, but not the connection to the servers."""
        if facts := getattr(self.weight, "facts", None):
            facts.is_pickling = True
        return {**self._state(), "_source": None, "first_values": self._matrix()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ |= state
        self._unchanged += self.weight._version
        self._guard()

    def _guard(self, *, is_live: bool = False) -> None:
        shape = None if self.num_embeddings == ANY_ID else (self.num_embeddings, self.embedding_dim)
        guard(self.weight, TableFacts(shape=shape, has_std=self.std is not None, name=self._name, is_live=is_live))

    def _state(self) -> dict[str, Any]:
        """The attributes for a copy, whose weight starts a new version counter."""
        return {**self.__dict__, "_unchanged": -self._is_changed}

    @property
    def _is_changed(self) -> bool:
        """True if the script changed the empty weight in place before the table joined a job."""
        return self._source is None and self.weight._version > self._unchanged

    def _matrix(self) -> torch.Tensor | None:
        """All rows, if they are available."""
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
        """Load the rows; an empty weight in the state dict leaves them unchanged."""
        key = f"{prefix}weight"
        hooks = self._load_state_dict_pre_hooks
        for hook in hooks.values():  # they may rename or resize the matrix
            hook(state_dict, prefix, *others)
        is_changed = self._is_changed
        if key in state_dict and not self.weight.numel():
            self._take_matrix(state_dict[key])
            is_changed &= not state_dict[key].numel()
            state_dict = {**state_dict, key: self.weight}
        self._load_state_dict_pre_hooks = {}
        try:
            super()._load_from_state_dict(state_dict, prefix, *others)
        finally:
            self._load_state_dict_pre_hooks = hooks
        self._unchanged = self.weight._version - is_changed

    def _take_matrix(self, matrix: torch.Tensor) -> None:
        if matrix.numel():
            self._check_matrix(matrix)
        if self._source is not None and not self._source.is_over:
            self._source.write_all(self._number, self, matrix)
            self._has_moved |= matrix.numel() > 0
        elif matrix.numel():
            self._source = None
            self._has_moved = False
            self._guard()
            self.initialize_from(matrix)

    def _refuse_late_weight(self) -> None:
        if self.weight.numel():
            raise ConfigError(
                f"cannot replace the weight of table {self._name!r}: the table has already joined a job; assign it"
                " before the DistributedOptimizer is created, or use load_state_dict"
            )

    def _check_matrix(self, matrix: Any) -> None:
        if self.expire_after:
            raise ConfigError(
                "cannot initialize a table with expire_after from a matrix: evicted rows would return with other"
                " values; remove expire_after"
            )
        if tuple(matrix.shape) != (self.num_embeddings, self.embedding_dim):
            raise ConfigError(
                f"cannot set the rows of {self!r}: got a matrix of {tuple(matrix.shape)}, need the shape of the table;"
                " give the table the size of the matrix"
            )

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
