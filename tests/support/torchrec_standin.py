"""The part of TorchRec's interface that conversion uses, for machines without TorchRec."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn


@dataclass(kw_only=True)
class EmbeddingConfig:
    name: str
    num_embeddings: int
    embedding_dim: int
    feature_names: list[str]
    init_fn: Any = None

    def __post_init__(self):
        bound = self.num_embeddings**-0.5
        self.init_fn = self.init_fn or partial(nn.init.uniform_, a=-bound, b=bound)


EmbeddingBagConfig = EmbeddingConfig


class KeyedJaggedTensor:
    def __init__(self, keys, values, lengths):
        self.keys = lambda: keys
        self.values = lambda: values
        self.lengths_by_key = lengths.view(len(keys), -1)

    def length_per_key(self):
        return self.lengths_by_key.sum(1).tolist()


class _Collection(nn.Module):
    def __init__(self, tables, device, attribute, make):
        super().__init__()
        self._configs = tables
        self._device = device or torch.device("cpu")
        self._layers = {each.name: make(each.num_embeddings, each.embedding_dim, device=device) for each in tables}
        self.add_module(attribute, nn.ModuleDict(self._layers))
        self.reset_parameters()

    @property
    def device(self):
        return self._device

    def reset_parameters(self):
        for config in self._configs if self.device.type != "meta" else ():
            config.init_fn(self._layers[config.name].weight)

    def forward(self, features):
        parts = features.values().split(features.length_per_key())
        found = {}
        for config in self._configs:
            for name in config.feature_names:
                at = features.keys().index(name)
                found[name] = self.look_up(self._layers[config.name], parts[at], features.lengths_by_key[at])
        return found


class EmbeddingBagCollection(_Collection):
    def __init__(self, tables, device=None):
        make = partial(nn.EmbeddingBag, mode="sum", include_last_offset=True)
        super().__init__(tables, device, "embedding_bags", make)

    def embedding_bag_configs(self):
        return self._configs

    def look_up(self, layer, ids, lengths):
        return layer(input=ids, offsets=nn.functional.pad(lengths.cumsum(0), (1, 0)), per_sample_weights=None)


class EmbeddingCollection(_Collection):
    def __init__(self, tables, device=None):
        super().__init__(tables, device, "embeddings", nn.Embedding)

    def embedding_configs(self):
        return self._configs

    def look_up(self, layer, ids, lengths):
        return layer(input=ids)
