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

from hpcps.torch.gradient.collector import Collector
from hpcps.torch.gradient.exposed import GradientProxy
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.intercept.autograd import add_weighted_, uncompiled
from hpcps.worker.step_state import Phase

__all__ = ["LocalGradient", "LocalGradients", "is_buffered"]

_ALIASES = (torch.Tensor.detach, torch.Tensor.data.__get__)  # type: ignore[attr-defined]
_ZEROING = (torch.Tensor.zero_, torch._foreach_zero_)
_ZEROING_BY_ZERO = (torch.Tensor.fill_, torch.Tensor.mul_, torch.Tensor.__setitem__, torch._foreach_mul_)


class LocalGradient(GradientProxy):
    """The unreduced gradient of one parameter. ``read`` returns an unweighted copy of it."""

    read: Callable[[], torch.Tensor]
    is_buffered = True
    """It stands for the reducer's buffer. False in a proxy that the script has kept beyond that."""
    was_zeroed = False
    """The script has zeroed it in place. Values cannot show that, because a worker without samples has only zeros."""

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
            return args[0]
        if function in _ZEROING or (function in _ZEROING_BY_ZERO and type(args[-1]) in (int, float) and not args[-1]):
            for each in args[0] if isinstance(args[0], list | tuple) else args[:1]:
                each.was_zeroed = True
        return super().__torch_function__(function, types, args, kwargs)


def is_buffered(gradient: torch.Tensor) -> bool:
    """Whether a tensor is a proxy that still stands for the reducer's buffer."""
    return isinstance(gradient, LocalGradient) and gradient.is_buffered


class LocalGradients:
    """The proxies of one worker. ``restart`` discards the gradient and its weight."""

    def __init__(self, collector: Collector, hooks: Sequence[GradientHooks], restart: Callable[[], None]) -> None:
        self.is_exposed = False
        self._collector = collector
        self._state = collector.state
        self._hooks = hooks
        self._restart = restart
        self._proxies: dict[int, LocalGradient] = {}

    def expose(self) -> None:
        """Put the proxies into ``p.grad`` before the script gets control, if the gradient is unreduced."""
        if self.is_exposed or self._state.phase is not Phase.LOCAL:
            return
        self.is_exposed = True
        for index, param in enumerate(self._collector.reducer.params):
            if self._state.gradient.present[index] and param.grad is None and not self._state.gradient.is_plain:
                param.grad = self._proxies[index] = LocalGradient(param)
                self._proxies[index].read = partial(self._read, index)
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
        if not any(is_kept) and all(at in zeroed for at, each in enumerate(self._state.gradient.present) if each):
            for index in zeroed:  # zeros stay in p.grad, as in plain PyTorch
                params[index].grad = self._proxies.pop(index).held
            self._restart()

    def take_back(self) -> None:
        """Take the script's changes, and withdraw the proxies."""
        self.take_changes()
        self.withdraw()

    def withdraw(self) -> None:
        """Empty ``p.grad``, before the buffer is written."""
        if not self.is_exposed:
            return
        self.is_exposed = False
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
        if not torch.equal(values, self._read(index)):  # reading alone must not round the buffer
            add_weighted_(reducer.view(index), values, self._state.local_factor, is_first=True)
        return proxy.was_zeroed and not values.any()

    def _release(self, index: int) -> None:
        self._collector.reducer.params[index].grad = None
        reference = weakref.ref(self._proxies.pop(index))
        if (saved := reference()) is not None:  # the script holds it, and may read it after the buffer has changed
            saved.resolve()
            saved.is_buffered = False

    def _read(self, index: int) -> torch.Tensor:
        reducer = self._collector.reducer
        with torch.inference_mode(False):
            copy = torch.empty_like(reducer.params[index], requires_grad=False)
            return copy.copy_(reducer.view(index) / (self._state.local_factor or 1.0))
