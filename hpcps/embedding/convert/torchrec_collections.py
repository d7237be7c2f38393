"""What conversion knows about TorchRec's ``EmbeddingBagCollection`` and ``EmbeddingCollection``.

TorchRec is never imported here: a model can have a collection only if the script has imported it.
"""

from __future__ import annotations

import sys
from typing import Any

import torch

from hpcps.embedding.base import ServerTable, request_rows
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["adapt_collection_", "table_configs"]

_MODULE = "torchrec.modules.embedding_modules"


def table_configs(module: Any) -> dict[torch.nn.Module, Any]:
    """Return the layers of a collection with their configs; nothing for any other module."""
    library = sys.modules.get(_MODULE)
    if library is not None and isinstance(module, library.EmbeddingBagCollection):
        return {module.embedding_bags[config.name]: config for config in module.embedding_bag_configs()}
    if library is not None and isinstance(module, library.EmbeddingCollection):
        return {module.embeddings[config.name]: config for config in module.embedding_configs()}
    return {}


def adapt_collection_(collection: Any) -> None:
    """Update a collection whose layers were converted or allocated."""
    if str(collection.device) == "meta" and not any(param.is_meta for param in collection.parameters()):
        collection._device = torch.device("cpu")  # or reset_parameters() would skip the small tables after to_empty()
    has_tables = any(isinstance(layer, ServerTable) for layer in table_configs(collection))
    if has_tables and _request_batch not in collection._forward_pre_hooks.values():
        collection.register_forward_pre_hook(_request_batch, with_kwargs=True)


@uncompiled
def _request_batch(collection: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Fetch the rows of all of a collection's tables together. Pickled models name this function."""
    features: Any = args[0] if args else kwargs.get("features")
    if not hasattr(features, "length_per_key"):  # no KeyedJaggedTensor
        return
    lengths = features.length_per_key()
    values = features.values()[: sum(lengths)].cpu().split(lengths)  # they may be padded
    by_name = dict(zip(features.keys(), values, strict=True))
    ids = {}
    for layer, config in table_configs(collection).items():
        if own := [by_name[name] for name in config.feature_names if name in by_name]:
            ids[layer] = own[0] if len(own) == 1 else torch.cat(own)
    request_rows(ids)
