"""Averages the gradients of a DDP model through the hpcps exchange, in place of DDP's own all-reduce.

The exchange can compress, and can sum within one sync group, which DDP's all-reduce does not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.core.events import PathEvent
from hpcps.core.layout import TensorSpec
from hpcps.engine.device.devices import available_memory
from hpcps.engine.model.flat import describe_tensor
from hpcps.engine.reduce.chunk_reducer import ChunkReducer
from hpcps.engine.reduce.reducer import Reducer
from hpcps.engine.reduce.reduction import Reduction as Copies
from hpcps.errors import DataError
from hpcps.worker import paths
from hpcps.worker.client import WorkerClient
from hpcps.worker.columns import Fields, RowFormat, Rows
from hpcps.worker.exchange import GroupExchange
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
    specs = describe_params(client, model.module, params)
    model_bytes = sum(param.nbytes for param in params.values())
    buffer_bytes = sum(param.numel() * max(4, param.element_size()) for param in params.values())
    on_gpu = device.type != "cpu"
    spare_bytes = available_memory(device, int, at_peak=True) if on_gpu else None
    fits = client.gather([spare_bytes is None or spare_bytes >= _HEADROOM * buffer_bytes], "the other workers' memory")
    if client.config.comm.reduce == "auto" and not fits.all():
        reason = "a GPU has no room for the exchange's copy of the gradient; comm.reduce=servers tries it anyway"
        client.report(PathEvent(what="reduction", chosen="torch", reason=reason, optimizer_on="workers"))
        return None
    paths.warn_of_fast_links(client)
    client.reductions.clear()  # of an earlier model
    chosen = paths.choose_reduction(
        client,
        paths.ExchangeUse(),
        is_lossy=any(spec.codec != "none" for spec in specs),
        widening=on_gpu * buffer_bytes / max(1, model_bytes),
        has_process_group=True,
    )
    return None if chosen == "torch" else make_reduction(client, params, specs)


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
        self._copies = Copies(reducer, name_of=names.__getitem__, on_sparse=self._refuse_sparse)
        self._scale = 1 / len(client.roles.workers)

    def begin(self) -> None:
        """Prepare for a backward pass.

        Raises:
            DataError: the previous one failed after it had sent gradients.
        """
        if self._copies.has_sent:
            raise DataError(
                f"cannot reduce gradients at rank {self._client.rank}: an earlier backward pass failed after part of"
                " its gradient was sent; restart the script from its checkpoint"
            )
        self._copies.reset()

    def note_scaled(self) -> None:
        """Record that the gradients are multiplied by a loss scale."""
        self._reducer.note_scaled()

    def on_gradient(self, index: int) -> None:
        """Take a parameter's gradient, and send the chunks that are complete."""
        self._copies.on_gradients([index], self._scale)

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
        self._copies.send_rest(self._scale)
        present = [param.grad is not None for param in reducer.params]
        fields: Fields = {"batch_frac": batch_frac, "num_arrived": list(num_arrived), **reducer.facts()}
        row_format = RowFormat.of(fields)
        summary = np.zeros(len(present) + len(workers) * row_format.width)
        summary[: len(present)], table = present, summary[len(present) :].reshape(len(workers), -1)
        table[workers.index(self._client.rank)] = row_format.pack(**fields)
        reducer.wait([self._client.allreduce(summary)])
        rows = row_format.unpack(table)
        divisor = self._scale * len(workers) if is_divided else float(rows["batch_frac"].sum()) or 1.0
        is_used = (summary[: len(present)] > 0).tolist()
        summed = GroupSum(present=is_used, facts=rows, divisor=divisor)
        self._copies.copy_back(reducer.finish(summed))
        self._copies.reset()  # a backward pass that begins under no_sync may reduce in a nested one, without `begin`
        return rows

    def close(self) -> None:
        """Release the resources after the last sum."""
        self._reducer.close()

    def _refuse_sparse(self, index: int) -> None:
        raise DataError(
            f"cannot reduce the sparse gradient of {self._names[index]} through the hpcps exchange; pass --set"
            " comm.reduce=torch"
        )
