"""Carries ``p.grad`` through a `Reducer`, for native and DDP scripts alike.

``p.grad`` stays the tensor that autograd accumulates into. It is copied out during backward, times the worker's weight,
and the group's sum is copied back at the end.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Sequence

import torch

from hpcps import kernels
from hpcps.engine.reduce.reducer import Reducer
from hpcps.errors import DataError
from hpcps.worker.buckets import Readiness

__all__ = ["Reduction", "copy_weighted_"]

_MAX_SMALL_ELEMS = 1 << 14
"""A smaller gradient stays in the cache between its copy and its scaling."""
_MIN_JOINED = 4
"""For fewer small gradients, one call each takes less time than the calls that copy and scale them together."""
_MIN_KERNEL_ELEMS = 1 << 18
"""Below this size the conversion to arrays costs what the kernel's prefetching saves."""


class Reduction:
    """The copies of one gradient after another.

    Args:
        reducer: sums the gradients over the group.
        name_of: returns the name of the parameter with some index, for errors.
        on_sparse: gets the index of each parameter whose gradient is sparse, before it is sent as a dense one.
    """

    def __init__(self, reducer: Reducer, *, name_of: Callable[[int], str], on_sparse: Callable[[int], None]) -> None:
        self.reducer = reducer
        self._name_of = name_of
        self._on_sparse = on_sparse
        self._readiness = Readiness()
        self._taken: set[int] = set()

    @property
    def has_sent(self) -> bool:
        """Whether part of the gradient is on its way."""
        return self._readiness.num_started > 0

    def reset(self) -> None:
        """Begin the next gradient."""
        self._readiness.reset(self.reducer.buckets)
        self._taken.clear()

    def on_gradients(self, indices: Sequence[int], scale: float, *, may_send: bool = True) -> None:
        """Take the gradients of some parameters, and send the buckets that are complete.

        Raises:
            DataError: part of one has already been sent.
        """
        may_overlap = self.reducer.may_overlap
        if self.reducer.buckets.count == 1 and may_overlap:
            return  # a single bucket cannot overlap with backward, and one copy of all gradients is faster
        if self.has_sent and (late := next(filter(self._readiness.is_late, indices), None)) is not None:
            raise DataError(
                f"cannot reduce gradients: {self._name_of(late)} got one more gradient than in earlier steps; use"
                " torch.utils.checkpoint with use_reentrant=False"
            )
        self._take(indices, scale)
        stop = self._readiness.note(indices)
        if may_send and may_overlap:
            self._start(stop)

    def send_rest(self, scale: float) -> None:
        """Send what `on_gradients` has not; with a scale of 0, as zeros. Collective over the group."""
        is_done = self._taken.__contains__ if scale else self._readiness.is_late
        # Even an unused parameter may have accumulated a gradient.
        self._take(list(itertools.filterfalse(is_done, range(len(self.reducer.params)))), scale)
        self._readiness.end_backward()
        self.reducer.prepare(self._readiness.arrivals)
        self._start(self.reducer.buckets.count)

    def copy_back(self, present: Sequence[bool]) -> None:
        """Write the sums into ``p.grad`` of the parameters for which any member had a gradient."""
        pairs: defaultdict[torch.dtype, tuple[list[torch.Tensor], list[torch.Tensor]]] = defaultdict(lambda: ([], []))
        for param, view in itertools.compress(zip(self.reducer.params, self.reducer.views, strict=True), present):
            gradient = param.grad
            if gradient is None or not _is_writable(gradient):
                with torch.inference_mode(False):
                    gradient = param.grad = torch.empty_like(param)
            targets, sums = pairs[gradient.dtype]
            targets.append(gradient)
            sums.append(view)
        for targets, sums in pairs.values():  # on CUDA, some versions of torch assume the first tensor's dtype for all
            torch._foreach_copy_(targets, sums)

    def _take(self, indices: Sequence[int], scale: float) -> None:
        """Copy gradients into the reducer's buffers: small ones together, and large ones in a single pass each."""
        params = self.reducer.params
        views = self.reducer.views
        small: dict[int, torch.Tensor] = {}
        may_join = len(indices) >= _MIN_JOINED
        self._taken.update(indices)
        for index in indices:
            gradient = params[index].grad
            if gradient is None or not scale:
                views[index].zero_()
            elif gradient.is_sparse:
                self._on_sparse(index)
                copy_weighted_(views[index], gradient, scale)
            elif may_join and gradient.dtype is torch.float32 and 0 < gradient.numel() < _MAX_SMALL_ELEMS:
                small[index] = gradient
            else:
                copy_weighted_(views[index], gradient, scale)
        if small:
            targets = [views[index] for index in small]
            with torch.no_grad():
                torch._foreach_copy_(targets, list(small.values()))
                if scale != 1:
                    torch._foreach_mul_(targets, torch.tensor(scale, dtype=torch.float32, device="cpu"))

    def _start(self, stop: int) -> None:
        begin = self._readiness.num_started
        if stop > begin:
            self._readiness.start(stop)
            self.reducer.start(begin, stop)


def copy_weighted_(total: torch.Tensor, gradient: torch.Tensor, scale: float) -> None:
    """Write ``scale * gradient`` to ``total``."""
    if gradient.requires_grad:
        gradient = gradient.detach()
    if gradient.is_sparse:
        gradient = gradient.to_dense()
    if scale == 1.0 or gradient.dtype != total.dtype or gradient.device != total.device:
        total.copy_(gradient)
        if scale != 1.0:
            total.mul_(scale)
    elif _suits_kernel(total, gradient):
        payload = gradient.numpy().reshape(-1).view("uint8")
        kernels.decode_accumulate(total.numpy().reshape(-1), [payload], [0], [scale], assign=True)
        torch.autograd.graph.increment_version(total)
    else:
        torch.mul(gradient, scale, out=total)


def _suits_kernel(total: torch.Tensor, gradient: torch.Tensor) -> bool:
    """Whether the exchange's own kernel can scale a gradient. It gives torch's bits in two thirds of the time."""
    if gradient.numel() < _MIN_KERNEL_ELEMS or not gradient.is_cpu or gradient.dtype != torch.float32:
        return False
    is_plain = all(
        type(each) is torch.Tensor
        and each.is_contiguous()
        and not (each.requires_grad or each.is_neg() or each._is_zerotensor())
        for each in (total, gradient)
    )
    return is_plain and kernels.available() and kernels.num_threads() >= torch.get_num_threads()


def _is_writable(gradient: torch.Tensor) -> bool:
    """Whether a gradient can take other values; one from ``torch.autograd.grad`` may be expanded, or have no memory."""
    return not (gradient.is_sparse or gradient.requires_grad or 0 in gradient.stride() or gradient._is_zerotensor())
