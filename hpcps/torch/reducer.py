"""What sums a worker's gradients over its group, as `GroupGradients` sees it; and the one for a group of one."""

from __future__ import annotations

import abc
from collections.abc import Sequence

import torch

from hpcps.torch.flat import wire_dtype
from hpcps.torch.group_decisions import Decisions
from hpcps.torch.host_bridge import read_together
from hpcps.worker.buckets import Buckets
from hpcps.worker.client import RequestHandle, WorkerClient
from hpcps.worker.step_state import GroupSum

__all__ = ["LocalReducer", "Reducer"]


class Reducer(abc.ABC):
    """Holds the weighted gradients of one worker and sums them, bucket by bucket.

    Args:
        params: those that are trained.
        client: this worker's end.

    Attributes:
        params: grows with ``add``.
        num_shared: first ones of them, which all members are known to train.
        buckets: as they are from the next step on.
        decisions: of the group about the gradient.
    """

    leaves_plain = False
    """A gradient that needs no weighting stays in ``p.grad`` as autograd made it."""

    def __init__(self, params: Sequence[torch.nn.Parameter], client: WorkerClient) -> None:
        self.params = list(params)
        self.num_shared = len(self.params)
        self.buckets = Buckets()
        self.decisions = Decisions(client)
        self._client = client

    @property
    def may_overlap(self) -> bool:
        """True if buckets may leave while backward runs."""
        return False

    @abc.abstractmethod
    def view(self, index: int) -> torch.Tensor:
        """Where a parameter's weighted gradient is added up, and where the group's stands afterwards."""

    def shown(self, index: int) -> torch.Tensor:
        """What the script finds in ``p.grad``: the view, or a copy with the parameter's dtype, device and strides."""
        param, view = self.params[index], self.view(index)
        if param.dtype == view.dtype and param.device == view.device and param.stride() == view.stride():
            return view
        return torch.empty_like(param, requires_grad=False).copy_(view)

    def add(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        """More parameters are trained, each under a compression rule; the others hear of it with the next sum."""
        self.params += params

    def prepare(self, arrivals: Sequence[int]) -> None:  # noqa: B027
        """A backward is over, whose gradients came in this order; ``buckets`` holds from here on. Collective."""

    def start(self, begin: int, stop: int) -> None:  # noqa: B027
        """Sum some buckets, the next ones in order."""

    @abc.abstractmethod
    def clear(self, begin: int) -> None:
        """The buckets from one on, none of which has left, are zero."""

    @abc.abstractmethod
    def is_finite(self) -> bool:
        """Whether all of this worker's gradients are."""

    def residual_bytes(self, device: torch.device) -> int:
        """What residuals take of a device since the end of the first backward."""
        return 0

    def facts(self) -> list[float]:
        """What the other members are to hear with the summary; they come back as the last columns of its rows."""
        return []

    def wait(self, handles: Sequence[RequestHandle] = ()) -> bool:
        """Wait until the script may have the sums that were started, and for some more; True if a device was too."""
        self._client.control.wait("the gradients of the group", handles=handles)
        return False

    @abc.abstractmethod
    def finish(self, summed: GroupSum, *, computed: bool) -> Sequence[bool]:
        """Turn the sums into means. Returns by parameter whether any member had a gradient. Collective.

        Args:
            summed: what the summary said.
            computed: this member had a part in the gradient.
        """

    def note_present(self, present: Sequence[bool]) -> None:  # noqa: B027
        """By parameter, whether this worker has a gradient; told before ``finish``."""

    def note_scaled(self) -> None:  # noqa: B027
        """The script multiplies gradients by a loss scale, or by weights of its own."""

    def wait_idle(self) -> None:  # noqa: B027
        """Wait until no sum that was started uses the buffers any more."""

    def wait_free(self) -> None:  # noqa: B027
        """After a step: wait until the buffers may be written again."""

    def reset(self, *, discarded: bool) -> None:  # noqa: B027
        """A step is over; its gradient was summed and then discarded, or not."""

    def close(self) -> None:  # noqa: B027
        """Nothing is summed any more."""


class LocalReducer(Reducer):
    """For the only worker of a job: it has buffers only where a batch needs a weight."""

    leaves_plain = True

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

    def finish(self, summed: GroupSum, *, computed: bool) -> Sequence[bool]:
        if summed.divisor != 1.0:
            for view in self._views.values():
                view.div_(summed.divisor)
        return summed.present
