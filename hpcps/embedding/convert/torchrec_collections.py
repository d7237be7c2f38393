"""What conversion knows about TorchRec's ``EmbeddingBagCollection`` and ``EmbeddingCollection``.

TorchRec is never imported here: a model can have a collection only if the script has imported it.
"""

from __future__ import annotations

import sys
from typing import Any

import torch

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
