"""The state of a server-side embedding module: its arguments, initial values, copies and ``state_dict``."""

from __future__ import annotations

import copy
import logging
import weakref
from collections.abc import Callable
from typing import Any, Protocol, TypeAlias, TypeVar

import numpy as np
import torch

from hpcps.checkpoint.keyed_rows import ENTRIES, KeyedRows, copy_rows, gather_rows, initial_rows
from hpcps.comm.channel import Array
from hpcps.core.config import TablesConfig
from hpcps.embedding.lookups import Lookups
from hpcps.embedding.weight import TableFacts, guard
from hpcps.errors import ConfigError
from hpcps.protocol.table_spec import ANY_ID, RowInit

__all__ = ["GradientSink", "TableHost", "TableState"]

logger = logging.getLogger(__name__)

GradientSink: TypeAlias = Callable[[Callable[[], Array]], None]
"""Takes the gradient of some rows during backward, as a function that returns it once it has reached the host."""
_Table = TypeVar("_Table", bound="TableState")


class TableHost(Protocol):
    """The interface through which a table reaches the servers of a job."""

    is_over: bool
    is_excluded: bool
    """True while a checkpoint is saved or restored. The servers handle the rows, so a ``state_dict`` omits them."""
    max_matrix_bytes: int
    lookups: Lookups

    def check_open(self, table: int) -> None:
        """Raise `ConfigError` if the servers have shut down."""

    def has_optimizer(self, table: int) -> bool:
        """Whether the job can train a table."""

    def gradient_sink(self, table: int, ids: Array) -> GradientSink | None:
        """The function that takes the gradient of some rows during backward; None if they need none."""

    def read_all(self, table: int) -> KeyedRows:
        """Return a copy of the stored rows."""

    def write_all(self, table: int, rows: torch.Tensor | KeyedRows) -> None:
        """Replace all rows. Collective over the workers."""


class TableState(torch.nn.Module):
    """A table without its lookups. `ServerEmbedding` documents the arguments.

    Instance attributes are pickled with the model, so their names are part of the format of saved models.
    """

    # Libraries read these attributes of torch's modules. norm_type has no effect without max_norm.
    max_norm: float | None = None
    norm_type = 2.0
    scale_grad_by_freq = False
    sparse = True

    _max_matrix_bytes = TablesConfig().state_dict_bytes
    """A larger table has ids and rows in its ``state_dict``. A job sets its own limit."""
    _copied_from: weakref.ref[TableState] | None = None
    _has_random_padding = False
    """An initializer has overwritten the padding row, which the servers keep at zero."""
    first_state: tuple[int, KeyedRows] | None = None
    """The step count and optimizer state that the script has loaded, until the first step.

    :meta private:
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
        norm_type: float = 2.0,
        device: torch.device | str | int | None = None,
        dtype: torch.dtype | None = None,
        _weight: torch.Tensor | None = None,
        _freeze: bool = False,
        **others: Any,
    ) -> None:
        torch.nn.Module.__init__(self)  # that of torch's layer would allocate the rows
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
        self.seed = _draw_seed() if seed is None else seed
        self.first_values: Any = None
        """The initial rows, as `KeyedRows` or any matrix that supports slicing; None: random, or already sent.

        Without a job, these are the table's rows.
        """
        self.weight = torch.nn.Parameter(
            torch.empty(0, embedding_dim, device=_real_device(device), dtype=dtype), requires_grad=not _freeze
        )
        """An empty placeholder for the optimizer; the options of its parameter group apply to the rows."""
        self.rule = "sgd"
        """The key of the row optimizer that trains the table; set when a job finds the table."""
        self._source: TableHost | None = None
        self._number = 0
        self._name = ""
        self._has_moved = False
        """True if the table is trained in a job or has loaded trained rows; see `ServerTable` for unseen ids."""
        self._guard()
        if _weight is not None:
            self._check_rows(_weight)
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
        return cls(num_embeddings, embedding_dim, _weight=embeddings, _freeze=freeze, **options)

    def initialize_from(self, matrix: torch.Tensor) -> None:
        """Use a copy of a matrix as the initial rows. Call this before the ``DistributedOptimizer`` is created.

        Args:
            matrix: shape [num_embeddings, embedding_dim]; the script may change it afterwards.

        Raises:
            ConfigError: the matrix has another shape, or the table's rows expire.
        """
        self._check_rows(matrix)
        self.first_values = copy_rows(matrix)

    def reset_parameters(self) -> None:
        """Do nothing if the servers are yet to generate the rows; else this is refused like any initializer.

        :meta private:
        """
        if self._source is not None or self.first_values is not None or self.weight.numel():
            torch.nn.init.normal_(self.weight)

    def hold_rows(self, rows: torch.Tensor | KeyedRows) -> None:
        """Leave the job, if any, and own these rows.

        :meta private:
        """
        self._source = None
        self.first_values = rows
        self._has_moved = isinstance(rows, KeyedRows) and rows.initial is None
        if self.weight.numel():  # a matrix that the script has assigned
            self.weight.data = self.weight.new_empty(0, self.embedding_dim)
        self._guard()

    def all_rows(self) -> torch.Tensor | KeyedRows:
        """Return the current rows: a copy of those on the servers, or without a job the table's own.

        :meta private:
        """
        if self._source is not None:
            self._refuse_late_weight()
            return self._source.read_all(self._number)
        if self.weight.numel():
            return self.weight.detach()
        if self.first_values is None:
            no_ids = torch.empty(0, dtype=torch.int64, device="cpu")
            return KeyedRows(no_ids, torch.empty(0, self.embedding_dim, device="cpu"), self._own_initial)
        if not isinstance(self.first_values, torch.Tensor | KeyedRows):
            self.initialize_from(self.first_values)
        rows: torch.Tensor | KeyedRows = self.first_values
        return rows

    def select_rows(self, rows: torch.Tensor | KeyedRows, ids: Array, *, zeroes: bool = False) -> torch.Tensor:
        """Copy some of `all_rows` to float32 on the CPU. An id without a row has its initial values, or ``zeroes``.

        :meta private:
        """
        if not isinstance(rows, KeyedRows):
            return rows.detach()[torch.from_numpy(ids)].float().cpu()
        if zeroes:
            found = np.zeros((ids.size, self.embedding_dim), np.float32)
        else:
            found = initial_rows(ids, self.embedding_dim, rows.initial or rows.training_initial or self._own_initial)
        if self.padding_idx is not None:
            found[ids == self.padding_idx] = 0
        rows.look_up(ids, found)
        return torch.from_numpy(found)

    def release_first_values(self) -> None:
        """Free the initial rows, unless they stay the current ones and so can start the table in another job.

        :meta private:
        """
        self.first_state = None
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
            self._check_rows(self.weight)
            if self.weight._backward_hooks or self.weight._post_accumulate_grad_hooks:
                raise ConfigError(
                    f"cannot call the hooks on the weight of table {name!r}: only the servers sum its gradient; hook"
                    " the vectors that the table returns"
                )
            self.first_values = self.weight.detach()
            self.weight.data = self.weight.new_empty(0, self.embedding_dim)
        elif self._has_random_padding and self.first_values is None:
            raise ConfigError(
                f"cannot give the padding row of table {name!r} the random values of its initializer: the servers keep"
                " it at zero; add weight.data[padding_idx].zero_() to the initializer"
            )
        elif self._source is not None and self._source.is_over and self._has_moved:
            raise ConfigError(
                f"cannot resume table {name!r}: its rows were lost when the previous job ended; call"
                " model.state_dict() inside that job, and load the result before creating the new optimizer"
            )

    def join(self, source: TableHost, number: int, *, name: str) -> None:
        """Attach the table to a job as its table ``number``. ``DistributedOptimizer`` calls this.

        :meta private:
        """
        self._source = source
        self._number = number
        self._name = name
        self._max_matrix_bytes = source.max_matrix_bytes
        self._has_moved |= self.weight.requires_grad
        self._guard(is_live=True)

    def extra_repr(self) -> str:
        return f"{self.num_embeddings}, {self.embedding_dim}"

    def __deepcopy__(self, memo: dict[int, Any]) -> TableState:
        """Return a table that belongs to no job and owns a copy of the current rows."""
        state = self._state()
        rows = state.pop("first_values")
        if self._source is None and isinstance(rows, torch.Tensor | KeyedRows):
            rows = copy_rows(rows)
        clone = memo[id(self)] = type(self).__new__(type(self))
        clone.__setstate__(copy.deepcopy(state, memo) | {"first_values": rows, "_copied_from": weakref.ref(self)})
        return clone

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the rows, as the initial values for another job, but not the connection to the servers."""
        if facts := getattr(self.weight, "facts", None):
            facts.is_pickling = True
        state = self._state()
        if self._source is None and self.first_values is not None:  # it may be an open file
            state["first_values"] = self.all_rows()
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ |= state
        self._guard()

    def _guard(self, *, is_live: bool = False) -> None:
        shape = None if self.num_embeddings == ANY_ID else (self.num_embeddings, self.embedding_dim)
        facts = TableFacts(shape, self.padding_idx, weakref.WeakMethod(self._initialize), self._name, is_live)
        guard(self.weight, facts)

    def _initialize(self, target: torch.Tensor, std: float, only_padding: bool) -> bool:
        """Follow an initializer of the weight or of its padding row. False if the servers cannot generate its rows."""
        is_weight = target.untyped_storage() is self.weight.untyped_storage()  # and no copy of it
        if not is_weight or self._source is not None or self.first_values is not None or (only_padding and std):
            return False
        if not only_padding:
            self.std, self.seed = std, _draw_seed()  # tables that were copies of each other now differ
        is_returned = self.padding_idx is not None and isinstance(self, torch.nn.Embedding)  # bags ignore that row
        self._has_random_padding = is_returned and std > 0
        return True

    def _state(self) -> dict[str, Any]:
        """The attributes for a copy without a job."""
        state = {**self.__dict__, "_source": None, "_copied_from": None, "first_state": None}
        if self._source is not None:
            rows = self.all_rows()
            state |= {"first_values": rows, "_has_moved": isinstance(rows, KeyedRows) and rows.initial is None}
        return state

    @property
    def _own_initial(self) -> RowInit:
        return RowInit(self.seed, 1.0 if self.std is None else self.std)

    @property
    def _saves_matrix(self) -> bool:
        """True if the ``state_dict`` is that of torch's layer. That does not depend on how many rows are trained."""
        return not self.expire_after and 4 * self.num_embeddings * self.embedding_dim <= self._max_matrix_bytes

    def _as_matrix(self, rows: KeyedRows) -> torch.Tensor:
        if len(rows.ids) == self.num_embeddings:
            return rows.rows
        ids = np.arange(self.num_embeddings)
        return gather_rows(lambda some: self.select_rows(rows, some).numpy(), ids, self.embedding_dim)

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if keep_vars or (self._source is not None and self._source.is_excluded):
            return
        rows = self.all_rows()
        if isinstance(rows, KeyedRows) and self._saves_matrix:
            rows = self._as_matrix(rows)
            if self._copied_from is not None and self._source is None:
                self.first_values = rows  # a moving average may be updated in place, through its state_dict
        if isinstance(rows, KeyedRows):
            del destination[f"{prefix}weight"]
            destination.update(rows.entries(prefix))
        else:
            destination[f"{prefix}weight"] = rows

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *others: Any) -> None:
        """Replace the rows by a matrix, or by ids and rows. Without either, the weight counts as a missing key."""
        key = f"{prefix}weight"
        hooks = self._load_state_dict_pre_hooks
        for hook in hooks.values():  # they may rename or resize the matrix
            hook(state_dict, prefix, *others)
        own = [key, *(prefix + name for name in ENTRIES)]
        rest = {name: each for name, each in state_dict.items() if name not in own}
        if (rows := self._find_rows(state_dict, prefix)) is not None:
            self._take_rows(rows)
        if rows is not None or (self._source is not None and self._source.is_excluded):
            rest[key] = self.weight
        elif len(rest) < len(state_dict):
            logger.warning("the loaded state has no rows for %s, which strict=False leaves as they are", key)
        self._load_state_dict_pre_hooks = {}
        try:
            super()._load_from_state_dict(rest, prefix, *others)
        finally:
            self._load_state_dict_pre_hooks = hooks

    def _find_rows(self, state_dict: dict[str, Any], prefix: str) -> torch.Tensor | KeyedRows | None:
        keyed = KeyedRows.find(state_dict, prefix)
        matrix: torch.Tensor | None = state_dict.get(f"{prefix}weight")
        if matrix is not None and matrix.numel():
            # With both, the script has updated the table's own state with the other form.
            return keyed if keyed is not None and self._saves_matrix else matrix
        original = self._copied_from() if self._copied_from is not None and self._source is None else None
        if keyed is None and original is not None and original._source is not None and original._source.is_excluded:
            return original.all_rows()  # in a checkpoint, a copy without rows stands for those on the servers
        return keyed

    def _take_rows(self, rows: torch.Tensor | KeyedRows) -> None:
        self._check_rows(rows)
        if self._source is not None and not self._source.is_over:
            self._source.write_all(self._number, rows)
        elif self.weight.numel() and not isinstance(rows, KeyedRows):  # a matrix that the script has assigned
            self.weight.detach().copy_(rows)
        else:
            self.hold_rows(copy_rows(rows))
            self._max_matrix_bytes = 0  # without a job, a table saves the form that it has loaded

    def _refuse_late_weight(self) -> None:
        if self.weight.numel():
            raise ConfigError(
                f"cannot replace the weight of table {self._name!r}: the table has already joined a job; assign it"
                " before the DistributedOptimizer is created, or use load_state_dict"
            )

    def _check_rows(self, given: Any) -> None:
        """Raise `ConfigError` unless a matrix or `KeyedRows` fit this table."""
        if isinstance(given, KeyedRows):
            largest = int(given.ids[-1]) if len(given.ids) else 0
            if given.rows.shape[1] != self.embedding_dim or largest >= self.num_embeddings:
                raise ConfigError(
                    f"cannot set the rows of {self!r}: got rows of {given.rows.shape[1]} values with ids up to"
                    f" {largest}; give the table the size of the saved one"
                )
        elif self.expire_after:
            raise ConfigError(
                "cannot initialize a table with expire_after from a matrix: evicted rows would return with other"
                " values; remove expire_after"
            )
        elif tuple(given.shape) != (self.num_embeddings, self.embedding_dim):
            raise ConfigError(
                f"cannot set the rows of {self!r}: got a matrix of {tuple(given.shape)}, need the shape of the table;"
                " give the table the size of the matrix"
            )


def _draw_seed() -> int:
    return int(torch.randint(2**62, (), device=_real_device(None)))


def _real_device(device: torch.device | str | int | None) -> torch.device:
    """The given or default device, but the CPU for "meta": a table has no elements to allocate later."""
    found = torch.empty(0, device=device).device
    return torch.device("cpu") if found.type == "meta" else found
