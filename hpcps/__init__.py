"""hpcps trains an ordinary PyTorch script on a heterogeneous cluster, with parameter servers over MPI.

Importing this package loads no MPI, torch, CuPy or HDF5; ``init`` loads what the job needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from hpcps.datasets.hdf5.dataset import HDF5Dataset
    from hpcps.runtime.job import Job

__all__ = ["HDF5Dataset", "__version__", "init", "run"]

_T = TypeVar("_T")

__version__ = "0.4.0"


def init(**settings: object) -> Job:
    """Join the job that the launcher started. Without a launcher, this process is both server and worker.

    Use the result as a context manager. On a server rank the call does not return: it serves until the job ends, then
    exits the process with code 0.

    Args:
        settings: this script's defaults, named as in ``hpcps run --show-config``; pass a section as a dict. The
            settings file and the command line override them.

    Returns: the job, on a worker.

    Raises:
        ConfigError: a setting is unknown or has an invalid value.
        LaunchError: launcher, MPI library and settings do not fit together, or this is a second job on several ranks.

    Example:
        ::

            with hpcps.init(heterogeneous=True, checkpoint={"keep": 2}) as job:
                print(f"worker {job.worker_index} of {job.num_workers} on {job.device}")
    """
    from hpcps.runtime.process import PROCESS

    job = _start(settings)
    if job is None:
        raise SystemExit(0)
    PROCESS.servers_exited = not job.loop.roles.is_single_process
    return job


def run(train: Callable[[Job], _T], **settings: object) -> _T | None:
    """Call a function with the job on every worker. Unlike ``init``, it can run several jobs in turn in one process.

    Args:
        train: the code that a script would put inside ``with hpcps.init() as job:``.
        settings: see ``init``.

    Returns: the result of ``train`` on a worker; None on a server, after the job has ended.

    Example:
        ::

            def train(job):
                return job.sum(1.0)  # the number of workers

            for mode in ("sync", "async"):
                result = hpcps.run(train, sync_mode=mode)
    """
    from hpcps.runtime.bootstrap import return_to_script

    result = None
    job = _start(settings)
    if job is not None:
        with job:
            result = train(job)
    return_to_script()
    return result


if not TYPE_CHECKING:  # hidden, or type checkers would accept any attribute of the package

    def __getattr__(name: str) -> object:
        if name == "HDF5Dataset":  # imported lazily, because it needs torch
            from hpcps.datasets.hdf5.dataset import HDF5Dataset

            return HDF5Dataset
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def _start(settings: Mapping[str, object]) -> Job | None:
    from hpcps.runtime.bootstrap import start
    from hpcps.runtime.process import PROCESS

    return start(PROCESS, settings, version=__version__)
