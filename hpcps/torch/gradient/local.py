"""Lets a script read, change and clear ``p.grad`` after a backward pass in ``no_sync``.

That gradient is in the reducer's buffer, multiplied by the worker's weight. An unweighted copy would double its memory,
and dividing it in place would round it. So ``p.grad`` is a proxy that makes the copy only if the script uses it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any

import torch
from torch.utils.weak import WeakTensorKeyDictionary

from hpcps.errors import DataError
from hpcps.torch.gradient.collector import Collector
from hpcps.torch.gradient.exposed import GradientProxy
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.zeroing import is_in_place, operation_name, yields_zeros
from hpcps.torch.intercept.autograd import add_weighted_, uncompiled
from hpcps.worker.step_share import StepShare
from hpcps.worker.step_state import Phase

__all__ = ["LocalGradient", "LocalGradients", "is_buffered"]

_ALIASES = (torch.Tensor.detach, torch.Tensor.data.__get__)  # type: ignore[attr-defined]
_ZEROED = "_hpcps_zeroed"
"""Marks a storage that the script has zeroed. Values cannot show that: a worker without samples has only zeros."""
_ZEROS = WeakTensorKeyDictionary()
"""The results of calls such as ``zeros_like(p.grad)``, with their version at that time."""


class LocalGradient(GradientProxy):
    """The unreduced gradient of one parameter. ``read`` returns an unweighted copy of it."""

    read: Callable[[], torch.Tensor]
    is_buffered = True
    """It stands for the reducer's buffer. False in a proxy that the script has kept beyond that."""

    @cached_property
    def held(self) -> torch.Tensor:
        """The copy that the script works on."""
        return self.read()

    def resolve(self) -> torch.Tensor:
        return self.held

    @classmethod
    @uncompiled
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if function in _ALIASES:
            alias = torch.Tensor._make_subclass(cls, args[0].held)  # with memory, which ``other.data = alias`` takes
            alias.held = args[0].held.detach()
            alias.is_buffered = False
            return alias
        name = operation_name(function)
        operands = (*args, *(kwargs or {}).values())
        zeroes = yields_zeros(name, operands, _is_zeros)
        result = super().__torch_function__(function, types, args, kwargs)
        if zeroes and (is_in_place(name) or name == "data"):
            for each in operands[0] if isinstance(operands[0], list | tuple) else operands[:1]:
                if isinstance(each, LocalGradient):
                    setattr(each.held.untyped_storage(), _ZEROED, True)
        elif zeroes and not result.is_inference():
            _ZEROS[result] = result._version
        # After ``p.grad *= 2`` the proxy must still be in ``p.grad``.
        is_own = isinstance(operands[0], LocalGradient) and result is operands[0].held
        return operands[0] if is_own and is_in_place(name) else result


def _is_zeros(tensor: torch.Tensor) -> bool:
    return tensor in _ZEROS and _ZEROS[tensor] == tensor._version


def is_buffered(gradient: torch.Tensor) -> bool:
    """Whether a tensor is a proxy that still stands for the reducer's buffer."""
    return isinstance(gradient, LocalGradient) and gradient.is_buffered


class LocalGradients:
    """The proxies of one worker. ``restart`` discards the gradient and its weight."""

    def __init__(
        self, collector: Collector, hooks: Sequence[GradientHooks], restart: Callable[[], None], share: StepShare
    ) -> None:
        self.is_exposed = False
        self.is_changed = False
        """The script has changed the values of the exposed gradient."""
        self._collector = collector
        self._state = collector.state
        self._hooks = hooks
        self._restart = restart
        self._share = share
        self._proxies: dict[int, LocalGradient] = {}
        self._is_overwritten = False
        """The script has turned some gradient into zeros, by a call that need not clear them on every worker."""
        self._has_stale_weight = False
        """It has done so to the whole gradient, whose weight therefore still counts."""

    @property
    def may_reduce(self) -> bool:
        """True between two accumulated batches, where all members can join a reduction."""
        return self.is_exposed and not self._state.owes_reduction

    def expose(self) -> None:
        """Put the proxies of an unreduced gradient into ``p.grad``, before the script gets control."""
        if self.is_exposed:
            return
        self.is_exposed = True
        for index, param in enumerate(self._collector.reducer.params):
            if self._state.gradient.present[index] and param.grad is None and not self._state.gradient.is_plain:
                param.grad = self._proxies[index] = proxy = LocalGradient(param)
                proxy.read = partial(self._read, index)
                if (continued := self._collector.aliases.take_continued(index)) is not None:
                    proxy.held = continued.copy_(proxy.read())
                    vars(continued.untyped_storage()).pop(_ZEROED, None)
        for hook in self._hooks:
            hook.expose_local()

    def take_changes(self) -> None:
        """Write the script's changes to the buffer. If it has cleared all gradients, their weight is discarded too."""
        if not self.is_exposed:
            return
        params = self._collector.reducer.params
        used = [at for at, proxy in self._proxies.items() if params[at].grad is not proxy or "held" in vars(proxy)]
        zeroed = set(filter(self._take_change, used))
        is_kept = [hook.keeps_local() for hook in self._hooks]
        if any(is_kept):
            return
        if all(at in zeroed for at, each in enumerate(self._state.gradient.present) if each):
            for index in zeroed:  # zeros stay in p.grad, as in plain PyTorch
                proxy = self._proxies.pop(index)
                proxy.is_buffered = False
                if params[index].grad is proxy:
                    params[index].grad = self._collector.aliases.expose(index, proxy.held, is_buffer=False)
            self._restart()
        elif self._is_overwritten and self._proxies.keys() <= set(used):
            self._has_stale_weight |= not any(self._collector.reducer.view(at).any() for at in self._proxies)

    def take_back(self) -> None:
        """Take the script's changes and empty ``p.grad``, before a backward pass or a step continues the gradient."""
        self.take_changes()
        if self.is_exposed:
            self._collector.take_replaced()
        self._empty()
        if self._state.phase is Phase.APPLIED:
            return
        self._collector.aliases.check_outdated()
        if self._has_stale_weight and self._state.gradient.is_reweighted:
            raise DataError(
                "cannot tell whether the tokens or batch weights of a gradient from no_sync still count, because the"
                " script has overwritten it with zeros; clear it with optimizer.zero_grad() or p.grad.zero_()"
            )

    def withdraw(self) -> None:
        """Empty ``p.grad`` and forget what the script has kept, because the gradient ends."""
        self._empty()
        self._collector.aliases.reset()
        self._has_stale_weight = False

    @property
    def _factor(self) -> float:
        return self._state.local_factor * self._share.divisor

    def _empty(self) -> None:
        if not self.is_exposed:
            return
        self.is_exposed = False
        self.is_changed = False
        self._is_overwritten = False
        for index in list(self._proxies):
            self._release(index)
        for hook in self._hooks:
            hook.withdraw_local()

    def _take_change(self, index: int) -> bool:
        """Write one ``p.grad`` to the buffer, and return whether the script has zeroed it."""
        reducer = self._collector.reducer
        given = reducer.params[index].grad
        if given is None:
            self._release(index)
            self._state.set_present(index, False)
            return False
        proxy = self._proxies[index]
        proxy.resolve()
        values = given.resolve() if isinstance(given, GradientProxy) else given.to_dense()
        before = self._read(index)
        if not torch.equal(values, before):  # reading alone must not round the buffer
            self.is_changed = True
            add_weighted_(reducer.view(index), values, self._factor, is_first=True)
            if not values.any() and before.isfinite().all():  # replacing NaN repairs a batch, which still counts
                self._is_overwritten = True
        return (hasattr(values.untyped_storage(), _ZEROED) or _is_zeros(values)) and not values.any()

    def _release(self, index: int) -> None:
        param = self._collector.reducer.params[index]
        is_continued = param.grad is self._proxies[index]
        param.grad = None
        held = vars(self._proxies[index]).get("held")
        reference = weakref.ref(self._proxies.pop(index))
        if (saved := reference()) is not None:  # the script holds it, and may read it after the buffer has changed
            held = saved.resolve()
            saved.is_buffered = False
        if is_continued and held is not None:
            self._collector.aliases.continue_in(index, held)

    def _read(self, index: int) -> torch.Tensor:
        reducer = self._collector.reducer
        with torch.inference_mode(False):
            copy = torch.empty_like(reducer.params[index], requires_grad=False)
            return copy.copy_(reducer.view(index) / (self._factor or 1.0))
