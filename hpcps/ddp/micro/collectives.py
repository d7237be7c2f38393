"""Intercepts the collectives that a thread calls outside of backward, and can complete them without the other ranks.

A local result is what the collective would give if every rank had this rank's tensor, so means and ratios stay
meaningful.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

import torch
import torch.distributed as dist

from hpcps.torch.intercept.wait_patches import route_collectives
from hpcps.torch.trace.nested import tensors_in

__all__ = ["Collective", "call_site", "intercept", "num_collectives", "unintercepted"]

_GATHERS = ("allgather", "all_gather_single", "_allgather_base", "gather")
_REDUCTIONS = ("allreduce", "reduce")
_IDEMPOTENT = (dist.ReduceOp.AVG, dist.ReduceOp.MAX, dist.ReduceOp.MIN, dist.ReduceOp.BAND, dist.ReduceOp.BOR)
_LIBRARIES = ("torch.", "accelerate.", "lightning.", "hpcps.ddp.", "hpcps.torch.", "hpcps.integrations.")


class Collective(NamedTuple):
    """A call of a process group's method.

    Args:
        name: the name of the method.
        group: the process group.
        args: the method's.
        site: the file and line that called for it.
        run: runs it with the other ranks, and returns its handle.
    """

    name: str
    group: Any
    args: tuple[Any, ...]
    site: str
    run: Callable[[], Any]

    @property
    def outputs(self) -> list[torch.Tensor]:
        """The tensors that it writes."""
        return list(tensors_in(self.args[:1]))

    @property
    def has_local_result(self) -> bool:
        """Whether `run_locally` can stand in for it."""
        if self.name in _REDUCTIONS:
            return any(self._operator == each for each in (dist.ReduceOp.SUM, *_IDEMPOTENT))
        return self.name in _GATHERS and len(self.args) > 1

    def run_locally(self) -> Any:
        """Write its outputs, and return a handle that is done."""
        with torch.no_grad():
            for output in self.outputs:
                if self.name in _GATHERS:
                    own = next(tensors_in(self.args[1])).reshape(-1)
                    output.copy_(
                        own.repeat(-(-output.numel() // max(1, len(own))))[: output.numel()].view(output.shape)
                    )
                elif self._operator == dist.ReduceOp.SUM and output.dtype != torch.bool:
                    output.mul_(self.group.size())
        done: Any = torch.futures.Future()
        done.set_result(self.outputs)
        return torch._C._distributed_c10d._create_work_from_future(done)  # type: ignore[attr-defined]

    @property
    def _operator(self) -> Any:
        options = self.args[-1] if len(self.args) > 1 else dist.ReduceOp.SUM
        return getattr(options, "reduceOp", options)


Interceptor: TypeAlias = Callable[[Collective], Any]


class _Interceptors(threading.local):
    current: Interceptor | None = None


_interceptors = _Interceptors()


def intercept(interceptor: Interceptor | None) -> None:
    """Let a function handle this thread's collectives and return their handles; None ends that."""
    _interceptors.current = interceptor
    route_collectives(_route)


@contextmanager
def unintercepted() -> Iterator[None]:
    """Run hpcps's own collectives."""
    outer = _interceptors.current
    _interceptors.current = None
    try:
        yield
    finally:
        _interceptors.current = outer


def num_collectives(group: Any) -> int:
    """Return the number of a process group's collectives so far, also from C++; 0 if its backend does not count."""
    try:
        return int(group._get_sequence_number_for_group())
    except (AttributeError, RuntimeError):
        return 0


def _route(name: str, method: Callable[..., Any], group: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    interceptor = _interceptors.current
    if interceptor is None or torch._C._current_graph_task_id() != -1:
        return method(group, *args, **kwargs)
    run = functools.partial(method, group, *args, **kwargs)
    return interceptor(Collective(name, group, (*args, *kwargs.values()), call_site(), run))


def call_site() -> str:
    """Return the file and line of the script's innermost call."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
