"""Concatenates the workers' tensors, whose lengths may differ, and computes the exact AUC of the result.

The tensors travel as bytes, so every dtype is exact. The job's objective is the weighted mean of the workers' losses,
and each of them may depend on all gathered rows. So backward sums the workers' weighted gradients of the result. Each
keeps its own rows, divided by its weight, by which the step multiplies them again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.errors import DataError
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["concatenate", "gather_tensors", "roc_auc"]


def gather_tensors(loop: TrainingLoop, values: object, *, device: str) -> torch.Tensor:
    """Implement ``Job.gather``; ``device`` is the worker's own. Collective over the workers."""
    own = concatenate(values)
    received = [
        unpack_tree(each) for each in loop.gather_bytes(pack_tree([own.detach(), own.is_cpu]), "gathers tensors")
    ]
    whole = _join({rank: each[0] for rank, each in zip(loop.client.roles.workers, received, strict=True)}, "rank")
    # A worker without values cannot tell from its empty list where the script keeps them.
    follows_others = not len(own) and own.is_cpu and not all(is_cpu for _, is_cpu in received)
    whole = whole.to(device if follows_others else own.device)
    if not (own.requires_grad and torch.is_grad_enabled()):
        return whole
    loop.batch.num_gathered = len(whole)
    start = sum(len(tensor) for tensor, _ in received[: loop.worker.worker_index])
    gathered: torch.Tensor = _Gather.apply(own, [whole], loop, start)  # type: ignore[no-untyped-call]
    return gathered


class _Gather(torch.autograd.Function):
    """Connects the gathered rows, which come in a list so that autograd takes them as new, to this worker's."""

    @staticmethod
    def forward(ctx: Any, own: torch.Tensor, whole: list[torch.Tensor], loop: TrainingLoop, start: int) -> torch.Tensor:
        ctx.loop = loop
        ctx.rows = slice(start, start + len(own))
        return whole[0]

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        loop: TrainingLoop = ctx.loop
        if loop.worker.num_workers == 1:
            return gradient, None, None, None
        weight = 1.0 if loop.stepper is None else loop.stepper.backward_weight()
        if not weight:
            raise DataError(
                f"cannot differentiate job.gather at rank {loop.worker.rank}: its samples have weight 0, but count in"
                " the other workers' losses; pass drop_last=True to the loader, and set no batch weight of 0"
            )
        total = gradient.to("cpu", torch.promote_types(gradient.dtype, torch.float32)).contiguous() * weight
        loop.worker.flow.begin_collective("differentiates job.gather")
        with loop.metrics.waiting():
            loop.client.sum_(total.numpy().reshape(-1), "the gradients of gathered tensors", everyone=True)
        return (total[ctx.rows] / weight).to(gradient), None, None, None


def concatenate(values: object) -> torch.Tensor:
    """Return a tensor, an array, a number, or a list of those as one tensor of at least one dimension.

    Raises:
        DataError: the values are something else, or their shapes differ after the first dimension.
    """
    if not isinstance(values, list):
        return _as_tensor(values)
    if not values:
        return torch.empty(0, device="cpu")
    if any(isinstance(each, torch.Tensor | np.ndarray | tuple) for each in values):
        return _join(dict(enumerate(map(_as_tensor, values))), "item")
    return _as_tensor(values)


def _as_tensor(value: object) -> torch.Tensor:
    remedy = "need a dense tensor, an array, a number, or a list of those; pass each quantity by itself"
    if isinstance(value, tuple):  # most likely scores and labels, which must not be joined
        raise DataError(f"cannot concatenate a tuple: {remedy}")
    try:
        tensor = value if isinstance(value, torch.Tensor) else torch.from_numpy(np.array(value))
    except (TypeError, ValueError) as error:
        raise DataError(f"cannot concatenate this {type(value).__name__}: {remedy}") from error
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
        raise DataError(f"cannot concatenate a sparse, nested or quantized tensor: {remedy}")
    return tensor if tensor.dim() else tensor.reshape(1)


def _join(parts: Mapping[int, torch.Tensor], noun: str) -> torch.Tensor:
    """Concatenate the parts that have rows: the float32 of an empty one would round integers."""
    filled = {index: part for index, part in parts.items() if len(part)}
    if not filled:
        return max(parts.values(), key=torch.Tensor.dim)
    first = min(filled)
    for index, part in filled.items():
        if part.shape[1:] != parts[first].shape[1:]:
            raise DataError(
                f"cannot concatenate tensors: {noun} {index} has shape {tuple(part.shape)} and {noun} {first} has"
                f" {tuple(parts[first].shape)}; only the first dimension may differ, so pad or flatten them"
            )
    return torch.cat(list(filled.values()))


def roc_auc(scores: object, labels: object) -> float:
    """Return the exact area under the ROC curve: the fraction of positive-negative pairs that the scores rank right.

    A tie counts half. The result is nan unless both classes occur. Not collective: pass the results of ``job.gather``.

    Args:
        scores: a logit or a probability per sample, as a tensor, an array, or a list of per-batch tensors.
        labels: 0 or 1 per sample, in the same order.

    Raises:
        DataError: the counts differ, a sample has several scores, a score is NaN, or a label is neither 0 nor 1.

    Example:
        auc = ht.roc_auc(torch.tensor([0.1, 0.4, 0.4, 0.8]), torch.tensor([0, 0, 1, 1]))  # 0.875
    """
    given = concatenate(scores).detach().cpu()
    classes = concatenate(labels).detach().cpu()
    if not given.numel() == len(given) == classes.numel():
        raise DataError(
            f"cannot compute the AUC of scores of shape {tuple(given.shape)} and labels of shape"
            f" {tuple(classes.shape)}: need one score and one label per sample; pass one column at a time"
        )
    if num_nan := int(given.isnan().sum()):
        raise DataError(f"cannot compute the AUC: {num_nan} of {len(given)} scores are NaN; check the model's output")
    if len(others := classes[(classes != 0) & (classes != 1)]):
        raise DataError(f"cannot compute the AUC: got the label {others[0].item():g}, need 0 or 1; pass scores first")
    values = (given.double() if given.is_floating_point() else given).reshape(-1).numpy()
    is_positive = classes.reshape(-1).bool().numpy()
    positives = np.sort(values[is_positive])
    negatives = np.sort(values[~is_positive])
    if not (positives.size and negatives.size):
        return float("nan")
    num_below = int(negatives.searchsorted(positives, side="left").sum())
    num_not_above = int(negatives.searchsorted(positives, side="right").sum())
    return (num_below + num_not_above) / (2 * len(positives) * len(negatives))
