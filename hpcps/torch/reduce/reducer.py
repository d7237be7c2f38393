"""The interface through which `GroupGradients` sums gradients over a group, and its single-worker version."""

from __future__ import annotations

import abc
from collections.abc import Sequence

import torch

from hpcps.torch.device.arrays import read_together
from hpcps.torch.model.flat import wire_dtype
from hpcps.torch.reduce.group_decisions import ShardedDecisions
from hpcps.worker.buckets import Buckets
from hpcps.worker.client import RequestHandle, WorkerClient
from hpcps.worker.columns import Fields
from hpcps.worker.step_state import GroupSum

__all__ = ["LocalReducer", "Reducer"]


class Reducer(abc.ABC):
    """Holds one worker's weighted gradients and sums them over the group, bucket by bucket.

    Attributes:
        params: the trainable parameters; grows with ``add``.
        num_shared: how many leading ``params`` all members are known to train.
        buckets: the bucket layout from the next step on.
    """

    keeps_autograd_gradient = False
    """Whether a gradient that needs no weighting stays in ``p.grad`` as autograd produced it."""
    decisions: ShardedDecisions
    """Only a reducer that can shard the gradient has them."""

    def __init__(self, params: Sequence[torch.nn.Parameter], client: WorkerClient) -> None:
        self.params = list(params)
        self.num_shared = len(self.params)
        self.buckets = Buckets()
        self._client = client

    @property
    def may_overlap(self) -> bool:
        """Whether buckets may be sent during backward."""
        return False

    @abc.abstractmethod
    def view(self, index: int) -> torch.Tensor:
        """Return the buffer that accumulates a parameter's weighted gradient and later holds the group's."""

    def visible_gradient(self, index: int) -> torch.Tensor:
        """Return the tensor for ``p.grad``: the view, or a copy with the parameter's dtype, device and strides."""
        param = self.params[index]
        view = self.view(index)
        if param.dtype == view.dtype and param.device == view.device and param.stride() == view.stride():
            return view
        return torch.empty_like(param, requires_grad=False).copy_(view)

    def add(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        """Add trainable parameters, each with a compression rule. The other members learn of it in the next sum."""
        self.params += params

    def prepare(self, arrivals: Sequence[int]) -> None:  # noqa: B027
        """Fix ``buckets`` after a backward whose gradients arrived in this order. Collective."""

    def start(self, begin: int, stop: int) -> None:  # noqa: B027
        """Start summing the next buckets, from ``begin`` up to ``stop``."""

    @abc.abstractmethod
    def clear(self, begin: int) -> None:
        """Zero the buckets from ``begin`` on. None of them may have started."""

    @abc.abstractmethod
    def is_finite(self) -> bool:
        """Whether all of this worker's gradients are finite."""

    def facts(self) -> Fields:
        """Return values to share with the other members. They come back in `GroupSum.facts`."""
        return {}

    def wait(self, handles: Sequence[RequestHandle] = ()) -> bool:
        """Wait for the started sums and for ``handles``. Returns whether it also waited for the device."""
        self._client.control.wait("the gradients of the group", handles=handles)
        return False

    @abc.abstractmethod
    def finish(self, summed: GroupSum) -> Sequence[bool]:
        """Turn the sums into means. Returns, per parameter, whether any member had a gradient. Collective."""

    def note_present(self, present: Sequence[bool]) -> None:  # noqa: B027
        """Record which parameters have a gradient on this worker. Called before ``finish``."""

    def note_scaled(self) -> None:  # noqa: B027
        """Record that the script multiplies gradients by a loss scale or by its own weights."""

    def wait_free(self) -> None:  # noqa: B027
        """Wait until the buffers may be written again after a step."""

    def reset(self, *, discarded: bool) -> None:  # noqa: B027
        """End a step. ``discarded`` says whether its gradient was summed and then discarded."""

    def close(self) -> None:  # noqa: B027
        """Release the resources after the last sum."""


class LocalReducer(Reducer):
    """The reducer of a single-worker job. It allocates buffers only if a batch needs a weight."""

    keeps_autograd_gradient = True

    def __init__(self, params: Sequence[torch.nn.Parameter], client: WorkerClient) -> None:
        super().__init__(params, client)
        self._views: dict[int, torch.Tensor] = {}

    def view(self, index: int) -> torch.Tensor:
        if index not in self._views:
            param = self.params[index]
            dtype = param.dtype if param.is_complex() else wire_dtype(param.dtype)
            self._views[index] = torch.zeros_like(param, dtype=dtype, requires_grad=False)
        return self._views[index]

    def add(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        self.params += params
        self.num_shared = len(self.params)

    def clear(self, begin: int) -> None:
        for view in self._views.values():
            view.zero_()

    def is_finite(self) -> bool:
        held = [*self._views.values(), *(param.grad for param in self.params if param.grad is not None)]
        return all(
            read_together([(each.coalesce().values() if each.is_sparse else each).isfinite().all() for each in held])
        )

    def finish(self, summed: GroupSum) -> Sequence[bool]:
        if summed.divisor != 1.0:
            for view in self._views.values():
                view.div_(summed.divisor)
        return summed.present
