"""Embedding modules whose rows are stored on the servers. No worker holds a table, and untrained rows take no memory.

forward     deduplicate the ids and fetch their rows from the servers
backward    compute the gradients of those rows
step        push the gradients; servers update only those rows, as torch does with ``sparse=True``
"""

from __future__ import annotations

from typing import Any

import torch
from torch.nn import functional

from hpcps.embedding.base import Bags, ServerTable, bag_offsets, request_rows
from hpcps.errors import ConfigError
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["ServerEmbedding", "ServerEmbeddingBag", "ServerTable", "request_rows"]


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
