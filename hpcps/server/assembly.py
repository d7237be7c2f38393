"""The list of a server's features. No other module of the server loop names them."""

from __future__ import annotations

from hpcps.checkpoint.feature import CheckpointFeature
from hpcps.embedding.feature import EmbeddingFeature
from hpcps.server.feature import Feature, ServerContext

__all__ = ["make_features"]


def make_features(context: ServerContext) -> list[Feature]:
    """Create the features, in the order in which the server calls them."""
    embedding = EmbeddingFeature(context)
    return [embedding, CheckpointFeature(context, hooks=[embedding])]
