"""hpcps trains an ordinary PyTorch script on an uneven cluster, as a heterogeneous parameter server over MPI.

Importing this package loads no MPI, torch, CuPy or HDF5; ``init`` does, as far as the job needs them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from hpcps.exchange.devices import ReplyEncoder
    from hpcps.server.loop import MakeRule
    from hpcps.torch.hdf5 import HDF5Dataset
    from hpcps.worker.job import Job

__all__ = ["HDF5Dataset", "__version__", "init", "run"]

_T = TypeVar("_T")
_servers_left = False
"""The servers of an earlier job in this process have ended, so that there can be no other."""

__version__ = "0.1.0"


def init(**settings: object) -> Job:
    """Join the job that the launcher started; a script started by hand is a job of one.

    Use it as a context manager. On a server rank it serves until the job ends, then leaves the process
    with exit code 0.

    Args:
        settings: defaults of this script, by the names of ``hpcps.core.config.RunConfig``; sections as mappings.
            The settings file and the command line override them.

    Returns: the job, on a worker.

    Raises:
        ConfigError: an unknown setting, or a value that does not fit.
        LaunchError: launcher, MPI library and settings do not fit together, or this is a second job on several ranks.
    """
    global _servers_left
    _refuse_without_servers()
    job = _start(settings)
    if job is None:
        raise SystemExit(0)
    _servers_left = not job.loop.roles.embedded
    return job


def run(train: Callable[[Job], _T], **settings: object) -> _T | None:
    """Call a function with the job on every worker. Any number of times in one process, one after the other.

    Args:
        train: what a script would write inside ``with hpcps.init() as job:``.
        settings: see ``init``.

    Returns: what the function returns; None on a server, once the job is over.
    """
    _refuse_without_servers()
    job = _start(settings)
    if job is None:
        return None
    with job:
        return train(job)


if not TYPE_CHECKING:  # a type checker would take any name for one of the package's

    def __getattr__(name: str) -> object:
        if name == "HDF5Dataset":  # it needs torch
            from hpcps.torch.hdf5 import HDF5Dataset

            return HDF5Dataset
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def _refuse_without_servers() -> None:
    if _servers_left:
        from hpcps.errors import LaunchError

        raise LaunchError(
            "cannot begin another job: the servers of the last one have left their processes; write each job as a"
            " function and call hpcps.run(function), after which servers go on too"
        )


def _start(settings: Mapping[str, object]) -> Job | None:
    import importlib.metadata
    import os
    import platform

    from hpcps.core.settings import SLURM, given, nested_layer, pending, resolve
    from hpcps.launch.slurm import settings_of
    from hpcps.runtime.bootstrap import start

    def rules_on(device: str) -> MakeRule:
        from hpcps.torch.server_device import rules_on as rules

        return rules(device, where=resolved.config.compression.where)

    def replies_on(device: str) -> ReplyEncoder | None:
        from hpcps.torch.server_device import replies_on as replies

        return replies(device, resolved.config)

    def device(local_rank: int) -> str:
        from hpcps.torch.devices import device_name

        return device_name(local_rank)

    def gpus() -> tuple[str, ...]:
        from hpcps.torch.devices import gpu_identities

        return gpu_identities()

    def use_threads(number: int, by_itself: Collection[int]) -> int:
        from hpcps.torch.devices import use_threads as use

        return use(number, by_itself)

    by_slurm = nested_layer(SLURM, settings_of(os.environ))
    resolved = resolve([by_slurm, nested_layer("script", settings), *pending()])
    python = ".".join(platform.python_version_tuple()[:2])
    torch = importlib.metadata.version("torch").partition("+")[0]  # CPU hosts and GPU hosts have builds of their own
    versions = f"hpcps {__version__}, Python {python}, torch {torch}"
    job = start(
        resolved.config,
        rules_on=rules_on,
        replies_on=replies_on,
        device=device,
        gpus=gpus,
        use_threads=use_threads,
        versions=versions,
        given=given(resolved),
    )
    from hpcps.torch.devices import memory_failures, memory_meter

    if job is not None:
        job.loop.metrics.watch_memory(memory_meter(job.device), memory_failures(job.device))
    return job
