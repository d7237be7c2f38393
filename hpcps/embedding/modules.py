"""Embedding modules whose rows are stored on the servers. No worker holds a table, and untrained rows take no memory.

forward     deduplicate the ids and fetch their rows from the servers
backward    compute the gradients of those rows
step        push the gradients; servers update only those rows, as torch does with ``sparse=True``
"""

from __future__ import annotations

from typing import Any

import torch
from torch.autograd.function import once_differentiable
from torch.nn import functional

from hpcps import kernels
from hpcps.embedding.base import ANY_ID, ServerTable
from hpcps.errors import ConfigError
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ANY_ID", "ServerEmbedding", "ServerEmbeddingBag", "ServerTable"]


class _Gather(torch.autograd.Function):
    """``embedding``, or ``embedding_bag`` with mode sum, on the CPU with a faster backward pass.

    For 106,496 indices into 32,000 rows of 16 values, torch's backward takes 17 ms and this one 1 ms.
    """

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, indices: torch.Tensor, pools: bool) -> torch.Tensor:
        ctx.save_for_backward(indices)
        ctx.shape = rows.shape
        if pools:
            pooled: torch.Tensor = functional.embedding_bag(indices, rows, mode="sum")
            return pooled
        return functional.embedding(indices, rows)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        (indices,) = ctx.saved_tensors
        sums = torch.empty(ctx.shape)
        kernels.sum_rows(
            indices.reshape(-1).numpy(), gradient.contiguous().view(-1).numpy(), sums.view(-1).numpy(), ctx.shape[1]
        )
        return sums, None, None


def _can_use_kernel(rows: torch.Tensor) -> bool:
    """True if the native kernels can sum the gradients of these rows."""
    return kernels.available() and rows.device.type == "cpu" and rows.dtype is torch.float32


class ServerEmbedding(ServerTable):
    """A replacement for ``torch.nn.Embedding(sparse=True)`` whose rows are stored and trained on the servers.

    Train it through a ``DistributedOptimizer`` with SGD (without momentum or weight decay), Adagrad or SparseAdam.
    Its ``weight`` is an empty placeholder: read rows with `rows` or ``state_dict``, and set them with
    `from_pretrained`, `initialize_from` or ``load_state_dict``.

    Args:
        num_embeddings: number of rows; None accepts any non-negative int64 id, such as 63 bits of a hash.
        embedding_dim: values per row.
        padding_idx: id of a row that starts as zeros and is never trained.
        sparse: ignored; a step always updates only the rows in its batch.
        std: standard deviation of the initial values; None: 1, as in torch.
        seed: with the id, determines the initial values of a row; None: drawn from torch's generator.
        admit_after: an id is stored and trained once it has occurred in this many steps.
        expire_after: a row is evicted soon after this many steps of the table without its id; 0: never.
        norm_type: ignored, as in torch without ``max_norm``.
        device: where the looked-up vectors are returned; "meta" means the CPU.
        dtype: their type. The servers store float32.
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
    def forward(self, ids: torch.Tensor | None = None, *, input: torch.Tensor | None = None) -> torch.Tensor:
        """Look up the row of each id. The result has shape ``[*ids.shape, embedding_dim]``.

        Args:
            ids: of any shape.
            input: torch's name for ``ids``.
        """
        ids = _given_ids(ids, input)
        rows, indices, padding = self._fetch(ids, self._device(ids))
        if padding is None and _can_use_kernel(rows):
            found: torch.Tensor = _Gather.apply(rows, indices, False)  # type: ignore[no-untyped-call]
            return found
        return functional.embedding(indices, rows, padding_idx=padding)


class ServerEmbeddingBag(ServerTable):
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
    def forward(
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
        device = self._device(ids)
        rows, indices, padding = self._fetch(ids, device)
        is_plain = offsets is None and per_sample_weights is None and padding is None
        if self.mode != "max" and is_plain and ids.dim() == 2 and ids.numel() and _can_use_kernel(rows):
            sums: torch.Tensor = _Gather.apply(rows, indices, True)  # type: ignore[no-untyped-call]
            return sums if self.mode == "sum" else sums / ids.shape[1]
        pooled: torch.Tensor = functional.embedding_bag(
            indices,
            rows,
            offsets.to(device) if offsets is not None else None,
            mode=self.mode,
            per_sample_weights=per_sample_weights.to(device) if per_sample_weights is not None else None,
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
