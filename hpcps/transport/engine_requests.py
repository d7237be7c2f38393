"""Connects the progress engine (``engine.py``) to the MPI library that mpi4py has loaded, and to mpi4py's requests."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any, NamedTuple

from mpi4py import MPI

from hpcps import kernels
from hpcps.transport.engine import EngineReport
from hpcps.transport.requests import Requests
from hpcps.transport.tags import Stream
from hpcps.transport.wakeup import WakeupPipe

__all__ = ["EngineRequests", "NoEngine", "open_engine"]

_FUNCTIONS = ("MPI_Irecv", "MPI_Issend", "MPI_Testsome", "MPI_Get_count", "MPI_Cancel", "MPI_Wait", "MPI_Error_string")
_MAX_STATUS_BYTES = 64


class _Library(NamedTuple):
    """The fields of ``MpiCalls`` in ``ext/mpi_calls.h``."""

    functions: list[int | None]
    handle_bytes: int
    status_bytes: int
    comm: int
    byte_type: int
    null_request: int


class NoEngine:
    """What a transport calls in place of an engine if it has none: no chunk is ever in flight."""

    def is_sending(self) -> bool:
        """Return False."""
        return False

    def _ignore(self, *_: int) -> None:
        pass

    limit_writes = stop_writes = cancel_reads = close = _ignore


def open_engine(comm: MPI.Intracomm, wakeup: WakeupPipe) -> Any | None:
    """Return an engine whose chunks use ``comm``; None without the extension, or if it cannot call this MPI."""
    library = _describe_library(comm)
    if kernels.Engine is None or library is None:
        return None
    return kernels.Engine(
        library,
        rank=comm.rank,
        push_tag=Stream.PUSH,
        response_tag=Stream.RESPONSE,
        pipe_fd=wakeup.read_fd,
        loop_fds=wakeup.loop_fds,
    )


def _describe_library(comm: MPI.Intracomm) -> _Library | None:
    # The loader's order: a preloaded profiler or MPI comes before the library that mpi4py is linked with.
    scopes = ctypes.CDLL(None), ctypes.CDLL(MPI.__file__)
    found = [next((scope[name] for scope in scopes if hasattr(scope, name)), None) for name in _FUNCTIONS]
    sizes = {MPI._sizeof(kind) for kind in (MPI.Comm, MPI.Datatype, MPI.Request)}
    status_bytes = MPI._sizeof(MPI.Status)
    if None in found or sizes not in ({4}, {8}) or status_bytes > _MAX_STATUS_BYTES:
        return None
    return _Library(
        functions=[ctypes.cast(each, ctypes.c_void_p).value for each in found if each is not None],
        handle_bytes=sizes.pop(),
        status_bytes=status_bytes,
        comm=comm.handle,
        byte_type=MPI.BYTE.handle,
        null_request=MPI.REQUEST_NULL.handle,
    )


class EngineRequests(Requests):
    """Pending requests that the engine tests together with its own. A status is valid only during its callback.

    Args:
        engine: the result of `open_engine`.
        on_report: receives the engine's reports.
    """

    def __init__(self, engine: Any, on_report: Callable[[EngineReport], None]) -> None:
        super().__init__()
        self._engine = engine
        self._on_report = on_report
        self._by_address: dict[int, tuple[MPI.Request, Callable[[MPI.Status], None]]] = {}
        self._status = MPI.Status()
        self._status_address = MPI._addressof(self._status)

    def add(self, request: MPI.Request, then: Callable[[MPI.Status], None]) -> None:
        address = MPI._addressof(request)
        self._by_address[address] = request, then
        self._engine.add(address)

    def poll(self) -> bool:
        engine = self._engine
        progressed: bool = engine.poll()
        if report := engine.take_report():
            self._on_report(report)
        while address := engine.take_completed(self._status_address):
            _, then = self._by_address.pop(address)
            then(self._status)
        return progressed

    def cancel(self, chosen: Callable[[Callable[[MPI.Status], None]], bool] = lambda then: True) -> None:
        for address, (_, then) in reversed(list(self._by_address.items())):
            if chosen(then):
                self._engine.cancel(address)
                del self._by_address[address]
