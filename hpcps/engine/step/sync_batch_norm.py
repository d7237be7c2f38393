"""Gives ``torch.nn.SyncBatchNorm`` the statistics of the group's batch; torch finds no process group to do that.

Each layer all-reduces its sums once in forward and once in backward. The step multiplies a member's parameter
gradients by its weight afterwards, so backward exchanges weighted sums and divides the result by the own weight.

All messages have the same size and say what their sender is doing. Members that skip a batch or end a backward pass
send one too, so members that diverge get an error instead of waiting for each other.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import GradientHooks, StepHooks
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.errors import DataError
from hpcps.worker.columns import RowFormat
from hpcps.worker.step_state import Floats
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["SyncBatchNorms"]


_PLACE = RowFormat("operation", "layer", "batch_id")
_NEGLIGIBLE_FRAC = 1e-12
"""A member with less than this fraction of the group's weight has none."""


class _Operation(enum.IntEnum):
    FORWARD = 0
    BACKWARD = 1
    REDUCE = 2
    SKIP = 3


_DOING = (
    "is in the forward pass of layer {}",
    "is in the backward pass of layer {}",
    "has ended its backward pass, or steps without one",
    "has skipped the batch",
)


class SyncBatchNorms(GradientHooks, StepHooks):
    """Synchronizes some layers over the group until `close`.

    Args:
        layers: all of the job, in the same order on every worker; at least one.
        loop: this worker's training loop.
        gradients: give the weight of a backward pass.
    """

    def __init__(self, layers: Sequence[torch.nn.SyncBatchNorm], loop: TrainingLoop, gradients: GroupGradients) -> None:
        self._layers = layers
        self._loop = loop
        self._gradients = gradients
        self._num_sums = 1 + 2 * max(layer.num_features for layer in layers)
        self._forwards = [_Forward(layer, partial(self._forward, index)) for index, layer in enumerate(layers)]
        for layer, forward in zip(layers, self._forwards, strict=True):
            vars(layer)["forward"] = forward

    def before_reduce(self) -> None:
        self._check_in(_Operation.REDUCE)

    def skip_batch(self) -> None:
        self._check_in(_Operation.SKIP)

    def close(self) -> None:
        for forward in self._forwards:
            forward.remove()

    # --- a layer ---------------------------------------------------------------------------------------

    @uncompiled
    def _forward(self, index: int, run: Callable[[], Any]) -> Any:
        """Run a layer's own ``forward`` in training mode, with its call of ``batch_norm`` replaced."""
        loop = self._loop
        if len(loop.client.grouping.groups) > 1:
            loop.worker.notices.warn("with several groups, SyncBatchNorm uses the statistics of each group's batch")
        # An evaluation in training mode may run on some workers only.
        is_evaluation = loop.location or not (self._in_batch or torch.is_grad_enabled() or not loop.num_loaders)
        if is_evaluation or len(loop.client.group.workers) == 1:
            return run()
        if loop.batch.micro is not None:
            raise DataError(
                f"cannot synchronize SyncBatchNorm at rank {loop.client.rank}: workers differ in their number of"
                " micro-batches; use BatchNorm or GroupNorm, or leave out micro_batch"
            )
        with _ReplaceBatchNorm(partial(self._batch_norm, index)):
            return run()

    def _batch_norm(
        self,
        index: int,
        x: torch.Tensor,
        running_mean: torch.Tensor | None,
        running_var: torch.Tensor | None,
        *,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        training: bool,
        momentum: float,
        eps: float,
    ) -> torch.Tensor:
        assignment = self._loop.batch.assignment
        width = x.shape[1]
        is_filler = self._in_batch and assignment is not None and not assignment.count
        own = 0 if is_filler else x.numel() // width
        sums = np.zeros(1 + 2 * width)
        if own:
            moments = torch.var_mean(_widened(x.detach()), _other_dims(x), correction=0)
            var, mean = torch.stack(moments).cpu().double().numpy()
            sums = own * np.concatenate([[1.0], mean, var + mean * mean])
        sums = self._sum(_Operation.FORWARD, index, sums)
        count = float(sums[0])
        mean, square = sums[1:].reshape(2, width) / max(count, 1.0)
        var = np.maximum(square - mean * mean, 0.0) if count else np.ones(width)
        stats = torch.from_numpy(np.stack([mean, 1 / np.sqrt(var + eps), var * count / max(count - 1, 1.0)]))
        stats = stats.to(_wide_dtype(x)).to(x.device)
        if count and running_mean is not None and running_var is not None:
            running_mean.data.mul_(1 - momentum).add_(stats[0], alpha=momentum)
            running_var.data.mul_(1 - momentum).add_(stats[2], alpha=momentum)
        pool = partial(self._pool_gradients, index, count=max(count, 1.0), has_samples=own > 0)
        output: torch.Tensor = _Normalize.apply(x, weight, bias, stats, pool)  # type: ignore[no-untyped-call]
        return output

    def _pool_gradients(self, index: int, sums: torch.Tensor, *, count: float, has_samples: bool) -> torch.Tensor:
        """Turn this member's sums of a backward pass into the group's means, in units of this member's gradient."""
        weight, loss_scale = self._gradients.backward_factors()
        own = sums.cpu().double().numpy().reshape(-1)
        # A gradient that has overflowed under this member's loss scale is discarded, and must not reach the others.
        counts = weight > 0 and (loss_scale == 1 or np.isfinite(own).all())
        weighted = own * (weight / loss_scale) if counts else np.zeros_like(own)
        total = self._sum(_Operation.BACKWARD, index, np.concatenate([[weight], weighted]))
        if weight > _NEGLIGIBLE_FRAC * total[0]:
            means = total[1:] * (loss_scale / weight / count)
            return torch.from_numpy(means).view(sums.shape).to(sums.dtype).to(sums.device)
        if has_samples and total[0]:
            self._loop.worker.notices.warn(
                "this worker's batch has weight 0, so the gradient lacks its samples' effect on the statistics of"
                " SyncBatchNorm",
                is_local=True,
            )
        return torch.zeros_like(sums)

    # --- the group -------------------------------------------------------------------------------------

    @property
    def _in_batch(self) -> bool:
        """True inside a loop over a training loader."""
        return self._loop.batch.assignment is not None and not self._loop.batch.is_stale

    def _check_in(self, operation: _Operation) -> None:
        if len(self._loop.client.group.workers) > 1 and any(layer.training for layer in self._layers):
            self._sum(operation, 0, np.zeros(0))

    def _sum(self, operation: _Operation, index: int, sums: Floats) -> Floats:
        """All-reduce some numbers over the group.

        Raises:
            DataError: another member is doing something else.
        """
        loop = self._loop
        client = self._loop.client
        members = client.group.workers
        if operation is _Operation.FORWARD and not self._in_batch and len(client.grouping.groups) == 1:
            loop.worker.flow.send_waypoint("runs SyncBatchNorm in training mode")  # the others may be anywhere
        message = np.zeros(self._num_sums + _PLACE.width * len(members))
        message[: len(sums)] = sums
        places = message[self._num_sums :].reshape(-1, _PLACE.width)
        batch_id = loop.batch.global_id if self._in_batch else 0.0
        own = places[members.index(client.rank)]
        own[:] = _PLACE.pack(operation=operation, layer=index, batch_id=batch_id)
        with loop.metrics.waiting():
            client.sum_(message, "the statistics of SyncBatchNorm")
        for rank, place in zip(members, places, strict=True):
            if (place != own).any():
                is_other_batch = _PLACE.unpack(place)["batch_id"] != batch_id
                raise DataError(
                    f"cannot synchronize SyncBatchNorm at rank {client.rank}: it {_describe(own)}, but rank {rank}"
                    f" {_describe(place)}{' of another batch' if is_other_batch else ''}, need the same passes on"
                    " all workers; skip a batch on all workers with job.any(flag), and call model.eval() before one"
                    " worker evaluates alone",
                    rank=client.rank,
                )
        return message[: len(sums)]


class _Forward:
    """Replaces ``forward`` of one layer. A copy or a pickle of the layer gets the plain ``forward`` back."""

    def __init__(self, layer: torch.nn.Module, in_training: Callable[[Callable[[], Any]], Any]) -> None:
        self._layer = layer
        self._in_training = in_training
        self._replaced = vars(layer).get("forward")
        self._plain = self._replaced or partial(type(layer).forward, layer)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._layer.training:
            return self._plain(*args, **kwargs)
        return self._in_training(partial(self._plain, *args, **kwargs))

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self._replaced,) if self._replaced else (type(self._layer).forward, self._layer)

    def remove(self) -> None:
        attributes = vars(self._layer)
        if attributes.get("forward") is self:
            del attributes["forward"]
            attributes.update({"forward": self._replaced} if self._replaced else {})


class _ReplaceBatchNorm(TorchFunctionMode):
    """Redirects this thread's calls of ``batch_norm``, so that a subclass keeps the rest of its ``forward``."""

    def __init__(self, batch_norm: Callable[..., torch.Tensor]) -> None:
        super().__init__()
        self._batch_norm = batch_norm

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        is_replaced = func is torch.nn.functional.batch_norm and kwargs["training"]
        return (self._batch_norm if is_replaced else func)(*args, **kwargs)


class _Normalize(torch.autograd.Function):
    """Batch normalization with the group's mean and inverse standard deviation, the first rows of ``stats``."""

    @staticmethod
    def forward(
        ctx: Any,
        x: torch.Tensor,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        stats: torch.Tensor,
        pool: Callable[[torch.Tensor], torch.Tensor],
    ) -> torch.Tensor:
        gain = stats[1] if weight is None else stats[1] * weight
        ctx.save_for_backward(x, stats, gain)
        ctx.pool = pool
        output = (x - _per_channel(stats[0], x)).mul_(_per_channel(gain, x))
        return (output if bias is None else output.add_(_per_channel(bias, x))).to(x.dtype)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        x, stats, gain = ctx.saved_tensors
        normalized = (x - _per_channel(stats[0], x)).mul_(_per_channel(stats[1], x))
        gradient = _widened(gradient)
        dims = _other_dims(x)
        sums = torch.stack([gradient.sum(dims), (gradient * normalized).sum(dims)])
        for_x, for_weight, for_bias = ctx.needs_input_grad[:3]
        if for_x:
            means = ctx.pool(sums)
            normalized.mul_(_per_channel(-means[1], x)).add_(gradient).sub_(_per_channel(means[0], x))
            normalized.mul_(_per_channel(gain, x))
        return normalized if for_x else None, sums[1] if for_weight else None, sums[0] if for_bias else None, None, None


def _describe(place: Floats) -> str:
    named = _PLACE.unpack(place)
    return _DOING[int(named["operation"])].format(int(named["layer"]))


def _wide_dtype(x: torch.Tensor) -> torch.dtype:
    return torch.promote_types(x.dtype, torch.float32)


def _widened(x: torch.Tensor) -> torch.Tensor:
    return x.to(_wide_dtype(x))


def _other_dims(x: torch.Tensor) -> list[int]:
    return [0, *range(2, x.dim())]


def _per_channel(values: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    return values.view(-1, *[1] * (x.dim() - 2))
