"""`convert_embeddings`: chooses the layers of a model that move to the servers, and their initial values.

TorchRec is never imported here: a model can have one of its embedding collections only if the script has imported it.
"""

from __future__ import annotations

import logging
import math
import sys
import weakref
from collections import defaultdict
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, TypeVar

import torch
from torch import nn

from hpcps.core.units import counted
from hpcps.embedding.convert.layer import Layer, convert_layer_, find_obstacle, replace_values_
from hpcps.embedding.modules import ServerTable, request_rows
from hpcps.embedding.specs import is_in_job
from hpcps.embedding.weight import Initializer, initial_std
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.errors import ConfigError

__all__ = ["SUMMARIES", "convert_embeddings"]

logger = logging.getLogger(__name__)

_Model = TypeVar("_Model", bound=nn.Module)
SUMMARIES: weakref.WeakKeyDictionary[nn.Module, str] = weakref.WeakKeyDictionary()
"""What each call converted, by one of its layers, until a job reports it: the console hides a worker's own log."""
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


def convert_embeddings(
    model: _Model,
    min_rows: int = 10_000,
    *,
    std: float | Mapping[str, float] | None = None,
    exclude: Collection[str] = (),
) -> _Model:
    """Move the large ``nn.Embedding`` and ``nn.EmbeddingBag`` layers of a model to the servers, and return the model.

    Each becomes a `ServerEmbedding` or `ServerEmbeddingBag` in place, with its values, options, hooks and
    ``state_dict`` key. A layer that a table cannot replace, such as one with a tied weight, is kept, and a warning says
    why. Call this after the model is initialized, and before the ``DistributedOptimizer`` is created.
    The rows of a 16-bit layer are stored and trained in float32.

    A large layer on the meta device is never allocated: the servers generate its rows, at the scale of its TorchRec
    config or of ``std``. Unconverted meta layers are allocated on the CPU if a config or ``std`` gives their scale.

    Args:
        model: any module; it may contain TorchRec's ``EmbeddingBagCollection`` and ``EmbeddingCollection``.
        min_rows: layers with fewer rows stay on the workers.
        std: standard deviation of the initial values of layers on the meta device. A number is for all that have no
            TorchRec config; a mapping from layer names overrides configs too.
        exclude: names of layers to keep on the workers, as in ``model.named_modules()``.

    Raises:
        ConfigError: the scale of a layer on the meta device is unknown, an argument is invalid, or a job trains the
            layer already. The model is unchanged.

    Example:
        Convert a table that no worker could hold::

            with ht.init() as job:
                model = torch.nn.Sequential(torch.nn.EmbeddingBag(10**9, 16, device="meta"), torch.nn.Linear(16, 1))
                ht.convert_embeddings(model, std=0.01)
                optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters()), model, job)
    """
    local = {module: name for name, module in model.named_modules() if not isinstance(module, ServerTable)}
    names = {layer: name for layer, name in local.items() if isinstance(layer, Layer)}
    excluded = {_find_layer(model, name) for name in ([exclude] if isinstance(exclude, str) else exclude)}
    large = {layer: name for layer, name in names.items() if layer.num_embeddings >= min_rows and layer not in excluded}
    initializers = _find_initializers(model, [layer for layer in names if layer.weight.is_meta], std)
    chosen = _without_obstacles(model, large)
    stds = {layer: _scale_of(layer, name, initializers.get(layer)) for layer, name in chosen.items()}
    for layer in names:
        if layer in chosen:
            convert_layer_(layer, stds[layer])
        elif layer in initializers and type(layer.weight) is nn.Parameter:
            _allocate_(layer, initializers[layer])
    for collection in filter(table_configs, model.modules()):
        adapt_collection_(collection)
    moved = f"{len(chosen)} of {counted(len(names), 'embedding layer')} to the servers"
    rows = counted(sum(layer.num_embeddings for layer in chosen), "row")
    SUMMARIES[next(iter(chosen or names), model)] = f"convert_embeddings moved {moved}, with {rows} ({min_rows=})"
    return model


def _find_layer(model: nn.Module, name: str) -> Layer:
    layers = {key: layer for key, layer in model.named_modules(remove_duplicate=False) if isinstance(layer, Layer)}
    if name not in layers:
        raise ConfigError(f"cannot convert the model: it has no embedding layer {name!r}; use one of {list(layers)}")
    return layers[name]


def _find_initializers(
    model: nn.Module, on_meta: list[Layer], std: float | Mapping[str, float] | None
) -> dict[Layer, Initializer]:
    """The known initializers of the layers on the meta device."""
    found = {layer: config.init_fn for module in model.modules() for layer, config in table_configs(module).items()}
    if isinstance(std, Mapping):
        given = {_find_layer(model, name): value for name, value in std.items()}
    else:
        given = {layer: std for layer in on_meta if std is not None and layer not in found}
    for layer, value in given.items():
        if not 0 <= value < math.inf:
            raise ConfigError(f"cannot convert the model with std={value}; need a finite value >= 0")
        found[layer] = partial(nn.init.normal_, std=value)
    if std is not None and not (given and given.keys() <= set(on_meta)):
        logger.warning("std=%s is not used for layers that have values; TorchRec layers need a dict by name", std)
    return {layer: found[layer] for layer in on_meta if layer in found}


def _without_obstacles(model: nn.Module, layers: Mapping[Layer, str]) -> dict[Layer, str]:
    """The layers that tables can replace. Logs why each of the others stays."""
    users = defaultdict(list)
    for prefix, module in model.named_modules():
        for key, tensor in (module._parameters | module._buffers | vars(module)).items():
            if type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout is torch.strided:
                users[tensor.untyped_storage()].append(f"{prefix}.{key}".lstrip("."))
    chosen = {}
    for layer, name in layers.items():
        if is_in_job(layer):
            raise ConfigError(
                f"cannot convert embedding {name!r}: its model has a DistributedOptimizer already; call"
                " convert_embeddings before creating that"
            )
        why = find_obstacle(layer)
        if not why and len(tied := users[layer.weight.untyped_storage()]) > 1:
            why = f"{tied[0]} and {tied[1]} are tied"
        if why:
            logger.warning("embedding %r stays on the workers: %s", name, why)
        else:
            chosen[layer] = name
    return chosen


def _scale_of(layer: Layer, name: str, initialize: Initializer | None) -> float | None:
    """The standard deviation of the rows that servers generate for a layer; None if it has values."""
    if not layer.weight.is_meta:
        return None
    if initialize is None:
        raise ConfigError(
            f"cannot convert embedding {name!r}: it is on the meta device, which does not record how the model"
            " initializes it; pass std=, the standard deviation of its initial values (torch's default is 1.0)"
        )
    std = initial_std(initialize, layer.weight)
    if std is None:
        raise ConfigError(
            f"cannot convert embedding {name!r} from the meta device: its config does not initialize it with normal or"
            f" uniform values around 0; pass std={{{name!r}: ...}}, or create it on the CPU"
        )
    return std


def _allocate_(layer: Layer, initialize: Initializer) -> None:
    values = torch.empty_like(layer.weight, device="cpu").normal_()  # an initializer may build on torch's default
    initialize(values)
    if layer.padding_idx is not None:
        values[layer.padding_idx] = 0
    replace_values_(layer.weight, values)
