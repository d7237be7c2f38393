"""Averages the gradients of a DDP model through the hpcps exchange, in place of DDP's own all-reduce.

``p.grad`` stays the tensor that autograd accumulates into. It is copied out during backward, and the average is copied
back at the end. The exchange can compress, and can sum within one sync group, which DDP's all-reduce does not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from hpcps.core.layout import TensorSpec
from hpcps.errors import DataError
from hpcps.torch.device.devices import accelerator, available_memory
from hpcps.torch.device.stage import copy_trial
from hpcps.torch.intercept.autograd import add_weighted_
from hpcps.torch.intercept.wait_patches import on_collectives
from hpcps.torch.model.flat import describe_tensor
from hpcps.torch.reduce.chunk_reducer import ChunkReducer
from hpcps.torch.reduce.reducer import Reducer
from hpcps.worker.buckets import Readiness
from hpcps.worker.client import WorkerClient
from hpcps.worker.columns import Fields, RowFormat, Rows
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.path_trials import Staging, choose_exchange
from hpcps.worker.step_state import GroupSum

__all__ = ["Reduction", "choose_reduction", "describe_params", "is_scaled", "make_reduction", "needs_torch"]

_MIN_LOSS_SCALE = 128.0
_HEADROOM = 5
"""Free device memory that the exchange needs before the first step, in gradient buffers: its own, the gradients, two
moments of the optimizer, and activations.
"""


def is_scaled(losses: Sequence[torch.Tensor]) -> bool:
    """Whether a loss ends with a product by a large number, as after ``GradScaler.scale``."""
    scales = [getattr(loss.grad_fn, "_saved_other", None) for loss in losses if "Mul" in type(loss.grad_fn).__name__]
    return any(torch.is_tensor(each) and each.numel() == 1 and float(each) >= _MIN_LOSS_SCALE for each in scales)


def needs_torch(model: DistributedDataParallel, *, is_first: bool) -> str:
    """Return why a model must keep DDP's own all-reduce, or "". Only the ``is_first`` call inspects the layers."""
    has_builtin_hook = is_first and model._get_ddp_logging_data().get("comm_hook")  # type: ignore[no-untyped-call]
    layers = model.modules() if is_first else ()
    reasons = {
        "the script has its own communication hook": has_builtin_hook or getattr(model, "_comm_hooks", None),
        "the model has static_graph=True": model.static_graph,
        "the model delays the all-reduce of some parameters": getattr(model, "_delay_all_reduce_params", None),
        "the script uses Lightning's manual optimization": not getattr(model.module, "automatic_optimization", True),
        "the model has sparse gradients": any(getattr(layer, "sparse", False) is True for layer in layers),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def choose_reduction(
    client: WorkerClient, model: DistributedDataParallel, params: Mapping[str, torch.nn.Parameter]
) -> Reduction | None:
    """Return the reduction of a model, or None if its own process group is to be used. Collective over the workers."""
    device = next(iter(params.values())).device

    def torch_trial(num_bytes: int) -> Callable[[], None]:
        return partial(_all_reduce, torch.zeros(num_bytes // 4, dtype=torch.float32, device=device), model)

    model_bytes = sum(param.nbytes for param in params.values())
    on_gpu = device.type != "cpu"
    staging = _staging(device, params.values(), model_bytes) if on_gpu else None
    choose_exchange(client, model_bytes, on_gpu=on_gpu, torch_trial=torch_trial, staging=staging)
    if client.reductions.get("workers") == "torch":
        return None
    return make_reduction(client, params, describe_params(client, model.module, params))


def make_reduction(
    client: WorkerClient, params: Mapping[str, torch.nn.Parameter], specs: Sequence[TensorSpec]
) -> Reduction:
    """Return a reduction over this worker's group, whichever that is at the time of a gradient."""
    codecs = [spec.codec for spec in specs]
    return Reduction(client, list(params), ChunkReducer(list(params.values()), codecs, client, GroupExchange(client)))


def describe_params(
    client: WorkerClient, module: torch.nn.Module, params: Mapping[str, torch.nn.Parameter]
) -> tuple[TensorSpec, ...]:
    """Describe the parameters of a module that are reduced, each with its codec."""
    specs = tuple(describe_tensor(param, name) for name, param in params.items())
    return client.with_rules(specs, [name for name, _ in module.named_parameters()])


def _staging(device: torch.device, params: Iterable[torch.Tensor], model_bytes: int) -> Staging:
    """Describe what the exchange does on a GPU besides its sums."""
    buffer_bytes = sum(param.numel() * max(4, param.element_size()) for param in params)
    spare_bytes = available_memory(device, int, at_peak=True)

    fits = spare_bytes is None or spare_bytes >= _HEADROOM * buffer_bytes
    return Staging(trial=partial(copy_trial, device), widening=buffer_bytes / max(1, model_bytes), fits=fits)


def _all_reduce(tensor: torch.Tensor, model: DistributedDataParallel) -> None:
    with on_collectives(None):
        dist.all_reduce(tensor, group=model.process_group)
    if tensor.device.type != "cpu":
        accelerator(tensor.device).synchronize()


class Reduction:
    """The reduction of one model's gradients.

    Args:
        client: this worker's client.
        names: the names of the parameters that DDP would reduce.
        reducer: sums their gradients over this worker's group.
    """

    def __init__(self, client: WorkerClient, names: list[str], reducer: Reducer) -> None:
        self._client = client
        self._names = names
        self._reducer = reducer
        self._readiness = Readiness()
        self._scale = 1 / len(client.roles.workers)
        self._taken: set[int] = set()

    def begin(self) -> None:
        """Prepare for a backward pass.

        Raises:
            DataError: the previous one failed after it had sent gradients.
        """
        if self._readiness.num_started:
            raise DataError(
                f"cannot reduce gradients at rank {self._client.rank}: an earlier backward pass failed after part of"
                " its gradient was sent; restart the script from its checkpoint"
            )
        self._readiness.reset(self._reducer.buckets)
        self._taken.clear()

    def note_scaled(self) -> None:
        """Record that the gradients are multiplied by a loss scale."""
        self._reducer.note_scaled()

    def on_gradient(self, index: int) -> None:
        """Take a parameter's gradient, and send the chunks that are complete.

        Raises:
            DataError: part of that gradient has already been sent.
        """
        if self._reducer.buckets.count == 1 and self._reducer.may_overlap:
            return  # a single chunk cannot overlap with backward, and one copy of all gradients is faster
        if self._readiness.is_late(index):
            raise DataError(
                f"cannot reduce gradients at rank {self._client.rank}: {self._names[index]} got one more gradient than"
                " in earlier steps; use torch.utils.checkpoint with use_reentrant=False"
            )
        self._take(index)
        stop = self._readiness.note(index)
        if self._reducer.may_overlap:
            self._start(stop)

    def average(self, *, batch_frac: float = 0.0, num_arrived: Sequence[float] = (), is_divided: bool = False) -> Rows:
        """Send the rest, and put the average over the workers into ``p.grad``. Collective over the group.

        Args:
            batch_frac: with several groups, this worker's fraction of the global batch.
            num_arrived: with local steps, `Merger.count_arrived`.
            is_divided: the gradients are already divided by the group's fraction, and need the members' plain mean.

        Returns: a row for each member, with the fields ``batch_frac`` and ``num_arrived``.
        """
        reducer = self._reducer
        workers = self._client.group.workers
        self._take_rest()
        self._readiness.end_backward()
        reducer.prepare(self._readiness.arrivals)
        self._start(reducer.buckets.count)
        present = [param.grad is not None for param in reducer.params]
        fields: Fields = {"batch_frac": batch_frac, "num_arrived": list(num_arrived), **reducer.facts()}
        row_format = RowFormat.of(fields)
        summary = np.zeros(len(present) + len(workers) * row_format.width)
        summary[: len(present)], table = present, summary[len(present) :].reshape(len(workers), -1)
        table[workers.index(self._client.rank)] = row_format.pack(fields)
        reducer.wait([self._client.allreduce(summary)])
        rows = row_format.unpack(table)
        divisor = self._scale * len(workers) if is_divided else float(rows["batch_frac"].sum()) or 1.0
        is_used = (summary[: len(present)] > 0).tolist()
        summed = GroupSum(present=is_used, facts=rows, divisor=divisor)
        pairs: dict[torch.dtype, list[tuple[torch.Tensor, torch.Tensor]]] = {}
        for index, is_present in enumerate(reducer.finish(summed)):
            param = reducer.params[index]
            if is_present and param.grad is None:
                param.grad = torch.empty_like(param)
            if (gradient := param.grad) is not None:
                pairs.setdefault(gradient.dtype, []).append((gradient, reducer.view(index)))
        with torch.no_grad():
            for same in pairs.values():  # on CUDA, some versions of torch assume the first tensor's dtype for all
                torch._foreach_copy_([own for own, _ in same], [average for _, average in same])
        reducer.reset(discarded=False)
        self._readiness.reset(reducer.buckets)
        self._taken.clear()  # a backward pass that begins under no_sync may reduce in a nested one, without `begin`
        return rows

    def close(self) -> None:
        """Release the resources after the last sum."""
        self._reducer.close()

    def _take_rest(self) -> None:
        """Take the gradients that `on_gradient` has not; even an unused parameter may have accumulated one."""
        views: list[torch.Tensor] = []
        gradients: list[torch.Tensor] = []
        for index, param in enumerate(self._reducer.params):
            if index in self._taken:
                continue
            gradient = param.grad
            if gradient is None or gradient.is_sparse or gradient.dtype != torch.float32 or not gradient.is_cpu:
                self._take(index)
            elif gradient.numel():
                views.append(self._reducer.view(index))
                gradients.append(gradient)
        if views:
            with torch.no_grad():
                torch._foreach_copy_(views, gradients)
                torch._foreach_mul_(views, self._scale)

    def _take(self, index: int) -> None:
        gradient = self._reducer.params[index].grad
        view = self._reducer.view(index)
        self._taken.add(index)
        if gradient is not None and gradient.is_sparse:
            raise DataError(
                f"cannot reduce the sparse gradient of {self._names[index]} through the hpcps exchange; pass --set"
                " comm.reduce=torch"
            )
        if gradient is not None:
            add_weighted_(view, gradient, self._scale, is_first=True)
        elif view.numel():
            view.zero_()

    def _start(self, stop: int) -> None:
        begin = self._readiness.num_started
        if stop > begin:
            self._readiness.start(stop)
            self._reducer.start(begin, stop)
