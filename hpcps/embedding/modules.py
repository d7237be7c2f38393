"""Embedding modules whose rows are stored on the servers. No worker holds a table, and untrained rows take no memory.

forward     deduplicate the ids and fetch their rows from the servers
backward    compute the gradients of those rows
step        push the gradients; servers update only those rows, as torch does with ``sparse=True``
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch.nn import functional

from hpcps import kernels
from hpcps.checkpoint.keyed_rows import KeyedRows
from hpcps.embedding.banks import NO_IDS
from hpcps.embedding.client import Ids
from hpcps.embedding.lookups import Lookups, UniqueIds, host_ids
from hpcps.embedding.state import GradientSink, TableState
from hpcps.engine.device.devices import accelerator
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.errors import ConfigError, DataError
from hpcps.protocol.table_spec import ANY_ID
from hpcps.worker.client import Array

__all__ = ["ServerEmbedding", "ServerEmbeddingBag", "ServerTable", "request_rows"]


with torch.inference_mode(False):
    _LEAF = torch.empty(0, device="cpu", requires_grad=True)


# The base class of server-side embedding modules: fetches the rows of a batch.
#
# On the CPU the native kernels expand and pool them; otherwise torch's operators do.


class Bags(NamedTuple):
    """Which rows make each vector of a result; `hpcps.kernels.reference.lookups.pool_rows` describes the fields.

    ``shape`` is that of the result without its last dimension. The row ``frozen`` is returned but gets no gradient.
    """

    shape: tuple[int, ...]
    places: Ids
    offsets: Ids = NO_IDS
    mean: bool = False
    padding: int = -1
    frozen: int = -1


class _Pool(torch.autograd.Function):
    """Its only tensor input is empty, and makes autograd call it in a backward pass that reaches all parameters."""

    @staticmethod
    def forward(ctx: Any, _: torch.Tensor, call: tuple[Array, Bags, GradientSink]) -> torch.Tensor:
        rows, ctx.bags, ctx.on_gradient = call
        ctx.shape = rows.shape
        return _pool_rows(rows, ctx.bags, None)

    @staticmethod
    @uncompiled
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[None, None]:
        bags: Bags = ctx.bags
        given = gradient.numpy(force=True).reshape(-1, ctx.shape[1])
        if given.strides[1] != given.itemsize:
            given = np.ascontiguousarray(given)
        sums = np.empty(ctx.shape, np.float32)
        skipped = max(bags.padding, bags.frozen)
        kernels.unpool_rows(given, bags.places, bags.offsets, sums, mean=bags.mean, padding=skipped)
        ctx.on_gradient(lambda: sums)
        return None, None


def _pool_rows(rows: Array, bags: Bags, on_gradient: GradientSink | None) -> torch.Tensor:
    """Sum or average the rows of each bag. Backward passes give the rows' gradient to ``on_gradient``."""
    if on_gradient is not None:
        pooled: torch.Tensor = _Pool.apply(_LEAF, (rows, bags, on_gradient))  # type: ignore[no-untyped-call]
        return pooled
    # Not from_numpy, whose result the check of the loss in the first steps would read as a literal, value by value.
    out = torch.empty(*bags.shape, rows.shape[1], dtype=torch.float32, device="cpu")
    matrix = out.numpy().reshape(-1, rows.shape[1])
    kernels.pool_rows(rows, bags.places, bags.offsets, matrix, mean=bags.mean, padding=bags.padding)
    return out


def bag_offsets(ids: torch.Tensor, offsets: torch.Tensor | None, *, has_last: bool) -> Ids | None:
    """Convert the offsets of ``torch.nn.EmbeddingBag`` for `Bags`; None for unusual ones, which torch must judge."""
    if offsets is None:
        return NO_IDS if ids.dim() == 2 else None
    if ids.dim() != 1 or offsets.dim() != 1 or not offsets.is_cpu or offsets.is_floating_point():
        return None
    found = np.concatenate([offsets.numpy(), NO_IDS if has_last else [len(ids)]], dtype=np.int64)
    return found if found.size > 1 and found[0] == 0 and found[-1] == len(ids) else None


class ServerTable(TableState):
    """The base class of `ServerEmbedding`, which documents the arguments, and `ServerEmbeddingBag`."""

    def zeroes_unseen(self, *, records_gradient: bool) -> bool:
        """Whether an id without a stored row gives zeros, as it does when an export is served.

        That holds for trained rows of hashed ids in evaluation, and always if this job does not train them. A lookup
        that records a gradient needs the initial values, because the servers apply the gradient to those.

        :meta private:
        """
        if self.num_embeddings != ANY_ID or not self._has_moved:
            return False
        if not (self.training or (records_gradient and self.weight.requires_grad)):
            return True
        if self._source is None:
            return isinstance(self.first_values, KeyedRows) and self.first_values.training_initial is None
        return not self._source.has_optimizer(self._number)

    @uncompiled
    def rows(self, ids: torch.Tensor) -> torch.Tensor:
        """Return the current values of the given rows, on the CPU. Not collective: any worker may call it alone."""
        with torch.no_grad():
            found = self._deduplicate(ids)
            values = self._fetch(found.unique, torch.device("cpu"), exact=True)
            return values[torch.from_numpy(found.inverse).view(ids.shape)]

    def _deduplicate(self, ids: torch.Tensor) -> UniqueIds:
        given = host_ids(ids)
        found = UniqueIds(given) if self._source is None else self._source.lookups.deduplicate(self._number, given)
        if found.within(self.num_embeddings) is not found.unique:
            self._refuse_ids(given)
        return found

    def _can_pool(self, ids: torch.Tensor) -> bool:
        """True if the native kernels can serve a lookup: in a job, on the CPU and in float32."""
        weight = self.weight
        with torch._C.DisableTorchFunctionSubclass():
            is_plain = weight.is_cpu and weight.dtype is torch.float32 and not weight.nbytes
        return is_plain and self._source is not None and ids.is_cpu and ids.numel() > 0 and kernels.available()

    def _pool(self, unique: Ids, bags: Bags) -> torch.Tensor:
        rows, sink = self._look_up(unique)
        return _pool_rows(rows, bags, sink)

    def _look_up(self, unique: Ids, *, exact: bool = False) -> tuple[Array, GradientSink | None]:
        """Some rows from the servers, and the function that takes their gradient if they need one."""
        source = self._source
        assert source is not None
        source.check_open(self._number)
        records = torch.is_grad_enabled()
        stored_only = self.zeroes_unseen(records_gradient=records)
        rows = source.lookups.rows(self._number, unique, exact=exact, stored_only=stored_only)
        return rows, source.gradient_sink(self._number, unique) if records else None

    def _fetch(self, unique: Ids, device: torch.device, *, exact: bool = False) -> torch.Tensor:
        """The rows of the distinct ids of a batch, for torch's operators."""
        if self._source is None:
            return self._fetch_local(unique).to(device, self.weight.dtype)
        self._refuse_late_weight()
        found, sink = self._look_up(unique, exact=exact)
        rows = _to_device(found, device)
        if sink is not None:
            rows.requires_grad_().register_post_accumulate_grad_hook(partial(_take_gradient, sink))  # type: ignore[no-untyped-call]
        return rows.to(self.weight.dtype)

    def _refuse_ids(self, given: Ids) -> NoReturn:
        place = np.argwhere((given < 0) | (given > self.num_embeddings - 1))[0].tolist()
        which = f"table {self._name!r}" if self._name else "the table"
        raise DataError(
            f"cannot look up id {given[tuple(place)]} at {place}: {which} has {self.num_embeddings} rows;"
            " correct the data, or make the table larger"
        )

    def _fetch_local(self, unique: Ids) -> torch.Tensor:
        """The rows of a table that belongs to no job."""
        if self.first_values is None and not self.weight.numel():
            _refuse_without_job()
        rows = self.select_rows(
            self.all_rows(), unique, zeroes=self.zeroes_unseen(records_gradient=torch.is_grad_enabled())
        )
        if torch.is_grad_enabled() and self.weight.requires_grad:
            rows.requires_grad_().register_hook(_refuse_without_job)  # type: ignore[no-untyped-call]
        return rows

    def _padding_index(self, found: UniqueIds) -> int | None:
        if self.padding_idx is None:
            return None
        index = int(found.unique.searchsorted(self.padding_idx))
        return index if index < found.unique.size and found.unique[index] == self.padding_idx else None

    def _on_device(self, found: UniqueIds, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """The index of each id among the distinct ones, and their rows, where the model computes."""
        device = self.weight.device if ids.is_cpu else ids.device  # ids may stay on the CPU, which has to read them
        return _to_device(found.inverse.reshape(ids.shape), device), self._fetch(found.unique, device)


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
    by_source: dict[Lookups, dict[int, Ids]] = {}
    for table, own in ids.items():
        if isinstance(table, ServerTable) and table._source is not None:
            by_source.setdefault(table._source.lookups, {})[table._number] = host_ids(own)
    for source, wanted in by_source.items():
        source.announce(wanted)


def _to_device(array: Array, device: torch.device) -> torch.Tensor:
    """Copy an array to a device without waiting for it. On the CPU, share its memory."""
    tensor = torch.from_numpy(array)
    return tensor if device.type == "cpu" else tensor.pin_memory().to(device, non_blocking=True)


@uncompiled
def _take_gradient(sink: GradientSink, rows: torch.Tensor) -> None:
    """Start copying the gradient of some rows to the host. Only its consumer waits for that."""
    gradient, rows.grad = rows.grad, None
    assert gradient is not None  # it was just accumulated
    if gradient.is_cpu:
        return sink(gradient.numpy)
    staged = torch.empty(gradient.shape, dtype=gradient.dtype, device="cpu", pin_memory=True)
    staged.copy_(gradient, non_blocking=True)
    copied = accelerator(gradient.device).Event()
    copied.record(accelerator(gradient.device).current_stream(gradient.device))
    return sink(lambda: copied.synchronize() or staged.numpy())


def _refuse_without_job(*_: object) -> NoReturn:
    raise ConfigError(
        "cannot use a table that belongs to no job; first create the DistributedOptimizer that has its weight, or,"
        " if it is only used for inference, load its rows and compute no gradient for them"
    )


class ServerEmbedding(ServerTable, torch.nn.Embedding):  # type: ignore[misc]
    """A replacement for ``torch.nn.Embedding(sparse=True)`` whose rows are stored and trained on the servers.

    Train it through a ``DistributedOptimizer`` with SGD (without momentum), Adagrad, SparseAdam, `RowWiseAdagrad` or
    `FTRL`. Adam, AdamW and weight decay need ``"lazy_rows": True`` in the parameter group.
    Its ``weight`` is an empty placeholder: read rows with `rows` or ``state_dict``, and set them with
    `from_pretrained`, `initialize_from` or ``load_state_dict``. Before the optimizer is wrapped, an initializer that
    gives zeros, or normal or uniform values around 0, sets ``std`` and draws a new ``seed``; any other is refused.

    Args:
        num_embeddings: number of rows; None accepts any non-negative int64 id, such as 63 bits of a hash. Such an id
            without a trained row gives zeros in ``eval()`` mode under ``torch.no_grad()``, and else initial values.
        embedding_dim: values per row.
        padding_idx: id of a row that starts as zeros and is never trained.
        sparse: ignored; a step always updates only the rows in its batch.
        std: standard deviation of the initial values, which are nearly normal; None: 1, as in torch.
        seed: a row's initial values depend on this and on its id; None: drawn from torch's generator.
        admit_after: an id is stored and trained once it has occurred in this many steps.
        expire_after: a row is evicted soon after this many steps of the table without its id; 0: never.
        norm_type: ignored, as in torch without ``max_norm``.
        device: where the looked-up vectors are returned; "meta" means the CPU.
        dtype: the type of the looked-up vectors. The servers store float32.
        _weight: the initial rows, as for `from_pretrained`.
        _freeze: do not train the rows.
        others: further arguments of the torch class, such as ``max_norm``; they must be None or False.

    Raises:
        ConfigError: an argument is out of range or unsupported.

    Example:
        Train a table of a billion rows::

            with ht.init() as job:
                table = ht.ServerEmbedding(10**9, 16, std=0.01)
                optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(table.parameters()), table, job)
                vectors = table(torch.tensor([[3, 999_999_999], [7, 3]]))  # shape [2, 2, 16]
                vectors.square().mean().backward()
                optimizer.step()
    """

    @uncompiled
    def forward(self, ids: torch.Tensor | None = None, *, input: torch.Tensor | None = None) -> torch.Tensor:  # type: ignore[override]
        """Look up the row of each id. The result has shape ``[*ids.shape, embedding_dim]``.

        Args:
            ids: the row ids, in any shape.
            input: torch's name for ``ids``.
        """
        ids = _given_ids(ids, input)
        found = self._deduplicate(ids)
        padding = self._padding_index(found)
        if self._can_pool(ids):
            return self._pool(found.unique, Bags(ids.shape, found.inverse, frozen=-1 if padding is None else padding))
        indices, rows = self._on_device(found, ids)
        return functional.embedding(indices, rows, padding_idx=padding)


class ServerEmbeddingBag(ServerTable, torch.nn.EmbeddingBag):  # type: ignore[misc]
    """A replacement for ``torch.nn.EmbeddingBag(sparse=True)`` whose rows are stored and trained on the servers.

    It is trained, saved and initialized like `ServerEmbedding`.

    Args:
        num_embeddings: number of rows; None accepts any non-negative int64 id, such as 63 bits of a hash.
        embedding_dim: values per row.
        mode: how a bag is pooled: sum, mean or max.
        include_last_offset: ``offsets`` has a final entry with the total number of ids.
        options: the other arguments of `ServerEmbedding`.

    Raises:
        ConfigError: an argument is out of range or unsupported.

    Example:
        Pool two bags of hashed feature ids::

            with ht.init() as job:
                table = ht.ServerEmbeddingBag(None, 16, mode="sum")
                optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(table.parameters()), table, job)
                pooled = table(torch.tensor([5, 2**62, 17]), offsets=torch.tensor([0, 2]))  # shape [2, 16]
                pooled.square().mean().backward()
                optimizer.step()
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
            raise ConfigError(f"cannot pool with mode {mode!r}; need sum, mean or max")
        self.mode = mode
        self.include_last_offset = include_last_offset

    @uncompiled
    def forward(  # type: ignore[override]
        self,
        ids: torch.Tensor | None = None,
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
        *,
        input: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Pool the rows of each bag. The result has shape ``[number of bags, embedding_dim]``.

        Args:
            ids: 2-D with one bag per row, or 1-D if ``offsets`` is given.
            offsets: the index in ``ids`` at which each bag starts.
            per_sample_weights: one weight per id; only for mode sum.
            input: torch's name for ``ids``.
        """
        ids = _given_ids(ids, input)
        found = self._deduplicate(ids)
        padding = self._padding_index(found)
        is_plain = self.mode != "max" and per_sample_weights is None and self._can_pool(ids)
        if is_plain and (bounds := bag_offsets(ids, offsets, has_last=self.include_last_offset)) is not None:
            num_bags = bounds.size - 1 if bounds.size else ids.shape[0]
            skipped = -1 if padding is None else padding
            return self._pool(
                found.unique, Bags((num_bags,), found.inverse, bounds, mean=self.mode == "mean", padding=skipped)
            )
        indices, rows = self._on_device(found, ids)
        pooled: torch.Tensor = functional.embedding_bag(
            indices,
            rows,
            offsets.to(rows.device) if offsets is not None else None,
            mode=self.mode,
            per_sample_weights=per_sample_weights.to(rows.device) if per_sample_weights is not None else None,
            include_last_offset=self.include_last_offset,
            padding_idx=padding,
        )
        return pooled


def _given_ids(ids: torch.Tensor | None, alias: torch.Tensor | None) -> torch.Tensor:
    if ids is not None and alias is None:
        return ids
    if alias is not None and ids is None:
        return alias
    raise TypeError("cannot look up rows: pass the ids once, as the first argument or as input=")
