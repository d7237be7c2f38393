"""What a script sees of mpi4py: ``COMM_WORLD`` holds the workers, because the servers never run its collectives.

Some libraries become parallel as soon as ``sys.modules`` has mpi4py, and then expect every rank to call them alike. So
mpi4py is listed there only after the script has imported it. MPI belongs to hpcps, whose progress thread needs it until
the job closes: the script's ``Init`` and ``Finalize`` only change what the script sees.
"""

from __future__ import annotations

import copyreg
import ctypes
import logging
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Any, cast

from hpcps.core.patching import patch

if TYPE_CHECKING:
    from mpi4py import MPI

__all__ = [
    "all_ranks",
    "finalize",
    "finalize_if_manual",
    "import_mpi",
    "is_manual",
    "show_all_ranks",
    "show_workers",
]

logger = logging.getLogger(__name__)

_NAME = "mpi4py.MPI"
_LOW_LEVEL = (
    "hpcps's progress thread calls MPI too, so the script needs MPI_THREAD_MULTIPLE; set"
    " MPI4PY_RC_THREAD_LEVEL=multiple and unset mpi4py.rc.thread_level, with an MPI library and a UCX that have it"
)


@dataclass(slots=True)
class _State:
    """MPI is initialized once per process, so this outlives a job.

    Args:
        module: ``mpi4py.MPI``, from the first job on.
        is_own_import: hpcps has imported mpi4py before the script did.
        is_manual: the script has told mpi4py not to finalize MPI at exit.
        everyone: MPI's real world, while ``COMM_WORLD`` stands for another communicator.
        workers: the communicator that was made for the script.
        finalize: the real ``MPI.Finalize``.
        is_finalized: the real ``MPI.Is_finalized``.
        has_finalized: the script has called ``MPI.Finalize``.
    """

    module: Any = None
    is_own_import: bool = False
    is_manual: bool = False
    everyone: MPI.Intracomm | None = None
    workers: MPI.Intracomm | None = None
    finalize: Any = None
    is_finalized: Any = None
    has_finalized: bool = False


_state = _State()


def import_mpi(*, begins: bool = True) -> Any:
    """Return ``mpi4py.MPI`` for hpcps's own use, without listing it again if it is hidden.

    Args:
        begins: also initialize MPI, unless that has happened.

    Raises:
        ImportError: mpi4py is not installed.
        RuntimeError: it finds no MPI library.
    """
    if _state.module is not None:
        return _state.module
    _state.is_own_import |= "mpi4py" not in sys.modules
    import mpi4py

    if not hasattr(mpi4py, "MPI"):
        mpi4py.rc.initialize = mpi4py.rc.finalize = begins
    from mpi4py import MPI

    if begins and not MPI.Is_initialized():
        MPI.Init_thread()
    return MPI


def is_manual() -> bool:
    """Return whether the script has told mpi4py not to finalize MPI at exit."""
    return _state.is_manual


def all_ranks() -> MPI.Intracomm:
    """Return MPI's real world, which includes the servers."""
    return _state.everyone or cast("MPI.Intracomm", import_mpi().COMM_WORLD)


def show_workers(ranks: MPI.Intracomm, workers: Sequence[int]) -> None:
    """Make ``COMM_WORLD`` the workers, in their order; on a server, itself alone.

    Collective: all of ``ranks``, before the progress thread starts. The modules of the transport must be imported.
    """
    mpi = import_mpi()
    if _state.module is None:
        _take_over(mpi)
    is_worker = ranks.rank in workers
    own = ranks.Split(0 if is_worker else 1 + ranks.rank, workers.index(ranks.rank) if is_worker else 0)
    own.Set_name("MPI_COMM_WORLD")
    _show(cast("MPI.Intracomm", own))
    _state.workers = cast("MPI.Intracomm", own)


def show_all_ranks() -> None:
    """Put the servers back into the script's ``COMM_WORLD``, because they run the script again."""
    if _state.workers is not None:
        _show(all_ranks())
        _state.workers.Free()
        _state.workers = None


def _show(ranks: MPI.Intracomm) -> None:
    """Change the object ``COMM_WORLD`` itself, because a script may have bound it to a name before the job began."""
    mpi = _state.module
    ctypes.memmove(mpi._addressof(mpi.COMM_WORLD), mpi._addressof(ranks), mpi._sizeof(ranks))


def finalize() -> None:
    """Finalize MPI in a process that skips Python's shutdown. Collective: all ranks."""
    (_state.finalize or import_mpi().Finalize)()


def finalize_if_manual() -> None:
    """After the script has ended, finalize MPI if mpi4py will not. Collective: all ranks."""
    if _state.is_manual and not _state.is_finalized():
        finalize()


def _take_over(mpi: Any) -> None:
    import mpi4py

    _state.module = mpi
    _state.everyone = mpi.Intracomm(mpi.COMM_WORLD)
    _state.finalize = mpi.Finalize
    _state.is_manual = not (mpi4py.rc.initialize if mpi4py.rc.finalize is None else mpi4py.rc.finalize)
    _state.is_finalized = mpi.Is_finalized
    level = mpi.Query_thread()
    patch(mpi, "Init", lambda _: lambda: None)
    patch(mpi, "Init_thread", lambda _: lambda required=level: level)
    patch(mpi, "Finalize", lambda _: _note_finalize)
    patch(mpi, "Is_finalized", lambda real: lambda: _state.has_finalized or real())
    # mpi4py pickles and copies a predefined communicator by its name, but finds that by the handle.
    copyreg.pickle(mpi.Intracomm, lambda ranks: "COMM_WORLD" if ranks is mpi.COMM_WORLD else ranks.__reduce__())
    is_safe = level == mpi.THREAD_MULTIPLE
    if _state.is_own_import:
        for name in [name for name in sys.modules.copy() if name.partition(".")[0] == "mpi4py"]:  # a thread may import
            del sys.modules[name]
        sys.meta_path.insert(0, _Importer(mpi, is_safe=is_safe))
    elif not is_safe:
        logger.warning("make no MPI call while the job is open: %s", _LOW_LEVEL)


def _note_finalize() -> None:
    _state.has_finalized = True


class _Importer:
    """Gives the script the loaded ``mpi4py.MPI``. The rest of the package is plain Python, and is imported anew."""

    def __init__(self, module: ModuleType, *, is_safe: bool) -> None:
        self._module = module
        self._is_safe = is_safe

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, cast("Any", self), origin=self._module.__file__) if name == _NAME else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        if not self._is_safe:
            raise ImportError(f"cannot import {_NAME}: {_LOW_LEVEL}", name=_NAME)
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        """The module has run already."""
