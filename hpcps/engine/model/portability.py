"""Checks that a job can train a model as one process would, and prepares models for the optimizer on the servers."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

import msgspec
import torch

from hpcps.engine.model.flat import describe_shared_memory, describe_tensor
from hpcps.engine.model.optimizer_trial import try_on_servers
from hpcps.engine.model.trained_model import TrainedModel, spread
from hpcps.engine.server.rules import describe_class
from hpcps.errors import ConfigError
from hpcps.protocol.update_rule import RuleSpec
from hpcps.worker.client import WorkerClient

__all__ = ["check_max_norm", "check_not_shared", "for_servers"]


def check_max_norm(model: TrainedModel) -> None:
    """Refuse embeddings that rewrite the rows that they look up, which differ between workers.

    Raises:
        ConfigError: the optimizer has the weight of one.
    """
    for name, layer in _embeddings(model):
        if layer.max_norm is not None and layer.weight.requires_grad:
            raise ConfigError(
                f"cannot train embedding {name!r} with max_norm={layer.max_norm} on several workers: each would shorten"
                " only the rows of its own samples; remove max_norm and shorten the vectors that it returns:"
                f" x * ({layer.max_norm} / x.norm(dim=-1, keepdim=True).clamp(min={layer.max_norm}))"
            )


def check_not_shared(models: Sequence[TrainedModel], action: str, remedy: str = "") -> None:
    """Refuse trained parameters that share memory: each has its own place on the servers, and its own merged change.

    Raises:
        ConfigError: there are such parameters, so ``action`` is impossible.
    """
    trained = [(spec.name, param) for model in models for spec, param in zip(model.specs, model.params, strict=True)]
    if shared := describe_shared_memory(trained):
        raise ConfigError(f"cannot {action}: {shared}{remedy}")


def for_servers(model: TrainedModel, models: Sequence[TrainedModel], client: WorkerClient) -> TrainedModel:
    """Return one of a job's ``models`` as the servers would train it, or with the reason why they cannot.

    `describe_model` knows only the optimizers of torch that need no trial.
    """
    try:
        check_not_shared(models, "train the model on servers")
        rule = _describe(model)
    except ConfigError as error:
        return dataclasses.replace(model, refusal=error)
    if rule is None:
        return model
    specs = tuple(
        dataclasses.replace(spec, shape=describe_tensor(param, spec.name, whole=True).shape)
        for spec, param in zip(model.specs, model.params, strict=True)
    )
    if not client.roles.is_single_process:
        specs = spread(specs, servers=client.config.routing.servers or range(len(client.roles.servers)))
    return dataclasses.replace(model, rule=rule, specs=specs, refusal=None)


def _describe(model: TrainedModel) -> RuleSpec | None:
    """Describe an optimizer that needs unsplit tensors; None if the model's own description holds."""
    kind = type(model.optimizer)
    is_sparse_adam = kind is torch.optim.SparseAdam and any(param.numel() for param in model.params)
    if not is_sparse_adam and kind is getattr(torch.optim, kind.__name__, None):
        return None
    if any(param.is_complex() for param in model.params):
        raise ConfigError(f"cannot run {kind.__name__} on servers: it has complex parameters; use real ones")
    if is_sparse_adam and not model.sharded:
        return msgspec.structs.replace(describe_class(model.optimizer), kind=model.rule.kind)  # as in checkpoints
    for name, layer in _embeddings(model):
        if model.refusal is not None and layer.sparse and not getattr(kind, "_ignores_zero_rows", False):
            raise ConfigError(
                f"cannot run {kind.__name__} on servers: they would get a dense gradient of embedding {name!r}; use"
                " ServerEmbedding, or sparse=False"
            )
    return try_on_servers(model.optimizer)


def _embeddings(model: TrainedModel) -> Iterator[tuple[str, torch.nn.Embedding | torch.nn.EmbeddingBag]]:
    """Yield the embedding layers whose weight the optimizer has, with their names."""
    own = {id(param) for param in model.all_params if param.numel()}  # that of a converted layer is a placeholder
    for name, layer in model.module.named_modules():
        if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag) and id(layer.weight) in own:
            yield name or type(layer).__name__, layer
