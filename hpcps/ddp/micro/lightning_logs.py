"""Holds back what ``training_step`` logs, so that the worker that has drawn a batch logs it, wherever it has run.

Every rank then makes the calls that it would make under torchrun, in their order. Its means are torchrun's, and the
collectives of ``sync_dist=True`` match.
"""

from __future__ import annotations

import inspect
from typing import Any

import numpy as np
import torch

from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.trace.op_trace import untraced

__all__ = ["DeferredLogs"]

_HOOK = "training_step"
_REDUCTIONS: dict[object, str] = {torch.mean: "mean", torch.sum: "sum", torch.min: "min", torch.max: "max"}
"""Lightning takes these functions, or their names, which can be sent."""


class DeferredLogs:
    """A context for one step, in which it stands in for a ``LightningModule``'s ``log``.

    Attributes:
        by_batch: for each micro-batch that has begun, its calls, each a list of [argument, value].
    """

    def __init__(self, module: Any) -> None:
        self.by_batch: list[list[Any]] = []
        self._module = module
        self._own = vars(module).get("log")
        self._log = module.log
        self._signature = inspect.signature(self._log)

    def __enter__(self) -> DeferredLogs:
        vars(self._module)["log"] = self._record
        return self

    def __exit__(self, *_: object) -> None:
        del vars(self._module)["log"]
        if self._own is not None:
            vars(self._module)["log"] = self._own

    def begin_batch(self, batch: object) -> None:
        """Run before a micro-batch."""
        self.by_batch.append([])
        self._weigh_by(batch)

    def replay(self, calls: list[Any], batch: object) -> None:
        """Make the calls of one micro-batch, after the context."""
        self._weigh_by(batch)
        outer = self._module._current_fx_name
        self._module._current_fx_name = _HOOK
        try:
            for call in calls:
                self._log(**dict(call))
        finally:
            self._module._current_fx_name = outer

    def _weigh_by(self, batch: object) -> None:
        self._module.trainer._logger_connector.on_batch_start(batch)

    @uncompiled
    def _record(self, *args: Any, **kwargs: Any) -> None:
        call = self._arguments(args, kwargs) if self._module._current_fx_name == _HOOK else None
        if call is None:
            self._log(*args, **kwargs)
        else:
            self.by_batch[-1].append([[name, value] for name, value in call.items()])

    def _arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """Return them by name, or None if they cannot be sent, as a ``Metric`` cannot."""
        call: dict[str, Any] = {}
        for name, value in self._signature.bind(*args, **kwargs).arguments.items():
            is_keywords = self._signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD
            call |= value if is_keywords else {name: value}
        for name, value in call.items():
            if type(value) in (torch.Tensor, torch.nn.Parameter) and value.numel() == 1:
                with untraced():  # this copy is not one that the script keeps
                    call[name] = value.detach().clone()
            elif inspect.isbuiltin(value) and value in _REDUCTIONS:
                call[name] = _REDUCTIONS[value]
            elif not (value is None or type(value) in (bool, int, float, str) or isinstance(value, np.number)):
                return None
        return call
