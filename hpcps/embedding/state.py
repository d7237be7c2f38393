"""The state of a server-side embedding module: its arguments, initial values, copies and ``state_dict``."""

from __future__ import annotations

import copy
from typing import Any, Protocol, TypeVar

import numpy as np
import torch
from torch.nn import functional

from hpcps.checkpoint.keyed_rows import ENTRIES, KeyedRows, initial_rows
from hpcps.embedding.weight import TableFacts, concat_chunks, guard, iter_chunks, refuse_gradients
from hpcps.errors import ConfigError, DataError
from hpcps.protocol.table_spec import ANY_ID, RowInit

__all__ = ["TableHost", "TableState"]

_SHARED = ("_source", "first_values")

_Table = TypeVar("_Table", bound="TableState")


class TableHost(Protocol):
    """The interface through which a table reads and writes all of its rows on the servers of a job."""

    is_over: bool

    def read_all(self, table: int) -> torch.Tensor | None:
        """All rows, for a module's ``state_dict``; None if they are unavailable."""

    def write_all(self, table: int, module: TableState, rows: torch.Tensor | KeyedRows | None) -> None:
        """Overwrite all rows; None only warns. Collective over the workers."""

    def warn(self, text: str) -> None:
        """Log a warning, once per text."""


class TableState(torch.nn.Module):
    """A table without its lookups. `ServerEmbedding` documents the arguments.

    Instance attributes are pickled with the model, so their names are part of the format of saved models.
    """

    # Libraries read these attributes of torch's modules. norm_type has no effect without max_norm.
    max_norm = None
    norm_type = 2.0
    scale_grad_by_freq = False
    sparse = True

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
        norm_type: float = 2.0,
        device: torch.device | str | int | None = None,
        dtype: torch.dtype | None = None,
        _weight: torch.Tensor | None = None,
        _freeze: bool = False,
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
        self.seed = int(torch.randint(2**62, (), device=_real_device(None))) if seed is None else seed
        self.first_values: Any = None
        """The initial rows, as `KeyedRows` or any matrix that supports slicing; None: random, or already sent."""
        self.weight = torch.nn.Parameter(
            torch.empty(0, embedding_dim, device=_real_device(device), dtype=dtype), requires_grad=not _freeze
        )
        """An empty placeholder for the optimizer; the options of its parameter group apply to the rows."""
        self._unchanged = self.weight._version
        """A higher version counter of the weight means that the script has changed it in place."""
        self.rule = "sgd"
        """The key of the row optimizer that trains the table; set when a job finds the table."""
        self._source: TableHost | None = None
        self._number = 0
        self._name = ""
        self._has_moved = False
        """True if the table is trained in a job or has loaded trained rows; see `ServerTable` for unseen ids."""
        self._guard()
        if _weight is not None:
            self._check_matrix(_weight)
            self.first_values = _weight

    @classmethod
    def from_pretrained(cls: type[_Table], embeddings: Any, freeze: bool = True, **options: Any) -> _Table:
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

    def keep_rows(self, rows: torch.Tensor | KeyedRows) -> None:
        """Use a copy of loaded rows as the initial ones.

        :meta private:
        """
        if not isinstance(rows, KeyedRows):
            self.initialize_from(rows)
            return
        shape = len(rows.ids), self.embedding_dim
        values = concat_chunks(iter_chunks(rows.rows), shape) if shape[0] else torch.empty(shape, device="cpu")
        self.first_values = KeyedRows(rows.ids.clone(), values, rows.initial)

    def release_first_values(self) -> None:
        """Free the initial rows, unless they stay the current ones and so can start the table in another job.

        :meta private:
        """
        if self._has_moved:
            self.first_values = None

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

    def join(self, source: TableHost, number: int, *, name: str) -> None:
        """Attach the table to a job as its table ``number``. ``DistributedOptimizer`` calls this.

        :meta private:
        """
        self._source = source
        self._number = number
        self._name = name
        self._has_moved |= self.weight.requires_grad
        self._guard(is_live=True)

    def extra_repr(self) -> str:
        return f"{self.num_embeddings}, {self.embedding_dim}"

    def __deepcopy__(self, memo: dict[int, Any]) -> TableState:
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
        return {**self._state(), "_source": None, "first_values": self._keyed_rows() or self._matrix()}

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

    def _keyed_rows(self) -> KeyedRows | None:
        """The ids and rows that a table without a job has loaded."""
        is_local = self._source is None and not self.weight.numel()
        return self.first_values if is_local and isinstance(self.first_values, KeyedRows) else None

    def _local_rows(self, unique_ids: torch.Tensor) -> torch.Tensor | None:
        """The rows of a table that belongs to no job, on the device that holds them; None if it has loaded none."""
        keyed = self._keyed_rows()
        if keyed is None:
            matrix = self._matrix()
            return None if matrix is None else functional.embedding(unique_ids.to(matrix.device), matrix)
        ids = unique_ids.cpu().long().numpy()
        if (outside := ids[(ids < 0) | (ids > self.num_embeddings - 1)]).size:
            raise DataError(
                f"cannot look up id {outside[0]}: the table has {self.num_embeddings} rows; correct the data, or make"
                " the table larger"
            )
        if self.num_embeddings == ANY_ID and keyed.initial is None:
            rows = np.zeros((ids.size, self.embedding_dim), np.float32)
        else:
            own = RowInit(self.seed, 1.0 if self.std is None else self.std)
            rows = initial_rows(ids, self.embedding_dim, keyed.initial or own)
        if self.padding_idx is not None:
            rows[ids == self.padding_idx] = 0
        keyed.look_up(ids, rows)
        return torch.from_numpy(rows)

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if not keep_vars and (keyed := self._keyed_rows()) is not None:
            del destination[f"{prefix}weight"]
            destination.update(keyed.entries(prefix))
        elif not keep_vars and (matrix := self._matrix()) is not None:
            destination[f"{prefix}weight"] = matrix

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *others: Any) -> None:
        """Load a matrix, or the ids and rows of an export; an empty weight leaves the rows unchanged."""
        key = f"{prefix}weight"
        hooks = self._load_state_dict_pre_hooks
        for hook in hooks.values():  # they may rename or resize the matrix
            hook(state_dict, prefix, *others)
        is_changed = self._is_changed
        if (keyed := KeyedRows.find(state_dict, prefix)) is not None:
            self._take_rows(keyed)
            is_changed = False
            taken = [prefix + name for name in ENTRIES]
            state_dict = {name: each for name, each in state_dict.items() if name not in taken} | {key: self.weight}
        elif key in state_dict and not self.weight.numel():
            self._take_rows(state_dict[key] if state_dict[key].numel() else None)
            is_changed &= not state_dict[key].numel()
            state_dict = {**state_dict, key: self.weight}
        self._load_state_dict_pre_hooks = {}
        try:
            super()._load_from_state_dict(state_dict, prefix, *others)
        finally:
            self._load_state_dict_pre_hooks = hooks
        self._unchanged = self.weight._version - is_changed

    def _take_rows(self, rows: torch.Tensor | KeyedRows | None) -> None:
        if isinstance(rows, KeyedRows):
            self._check_keyed(rows)
        elif rows is not None:
            self._check_matrix(rows)
        if self._source is not None and not self._source.is_over:
            self._source.write_all(self._number, self, rows)
        elif rows is not None:
            self._source = None
            self._has_moved = isinstance(rows, KeyedRows) and rows.initial is None
            if self.weight.numel():  # a matrix that the script has assigned
                self.weight.data = self.weight.new_empty(0, self.embedding_dim)
            self._guard()
            self.keep_rows(rows)

    def _refuse_late_weight(self) -> None:
        if self.weight.numel():
            raise ConfigError(
                f"cannot replace the weight of table {self._name!r}: the table has already joined a job; assign it"
                " before the DistributedOptimizer is created, or use load_state_dict"
            )

    def _check_keyed(self, keyed: KeyedRows) -> None:
        largest = int(keyed.ids[-1]) if len(keyed.ids) else 0
        if keyed.rows.shape[1] != self.embedding_dim or largest >= self.num_embeddings:
            raise ConfigError(
                f"cannot set the rows of {self!r}: got rows of {keyed.rows.shape[1]} values with ids up to {largest};"
                " give the table the size of the exported one"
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


def _real_device(device: torch.device | str | int | None) -> torch.device:
    """The given or default device, but the CPU for "meta": a table has no elements to allocate later."""
    found = torch.empty(0, device=device).device
    return torch.device("cpu") if found.type == "meta" else found
