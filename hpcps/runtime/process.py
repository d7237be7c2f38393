"""The state that belongs to the process rather than to one job, in a single object.

A process can run several jobs in turn (``hpcps.run``).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from hpcps.core.settings import Layer, file_layers
from hpcps.runtime.supervisor_link import SupervisorLink

if TYPE_CHECKING:
    from hpcps.comm.channel import Channel
    from hpcps.runtime.job import Job
    from hpcps.runtime.process_groups import ScriptConnections

__all__ = ["PROCESS", "Aborter", "ProcessState"]


@dataclass(frozen=True, slots=True)
class Aborter:
    """This process's rank, and the function that ends all ranks with an exit code."""

    rank: int
    abort: Callable[[int], None]


@dataclass(slots=True, kw_only=True)
class ProcessState:
    """What ``hpcps run``, ``hpcps.init`` and the exit hooks of one process share.

    Args:
        cli_layers: the settings file and flags of ``hpcps run``; None if the script was started without it.
        default_layers: the ``--default`` flags of ``hpcps run``, which the script's settings override.
        named_settings: those that a flag, a file or the script has set for the most recent job.
        start_dir: the working directory in which ``hpcps run`` started; empty if the script was started without it.
        aborter: how an uncaught error ends the job; None if there are no other ranks to end.
        job: the most recent job of this worker.
        channel: the open channel to the other ranks, if any.
        link: the connection to the supervisor.
        script_connections: the connections of a DDP script that has other ranks.
        wait_for_ranks: waits until all ranks finalize MPI; None where ``MPI_Finalize`` does so itself.
        has_joined: this process has been part of a job.
        servers_exited: the server processes exit with the current job, so no other job can follow.
        hosts: the host of each rank of the most recent job.
        ddp_session: this worker's view of a DDP script, if it runs one.
        is_run_command: ``hpcps run`` has started the script.
    """

    cli_layers: tuple[Layer, ...] | None = None
    default_layers: tuple[Layer, ...] = ()
    named_settings: frozenset[str] = frozenset()
    start_dir: str = ""
    aborter: Aborter | None = None
    job: Job | None = None
    channel: Channel | None = None
    link: SupervisorLink = field(default_factory=SupervisorLink)
    script_connections: ScriptConnections | None = None
    wait_for_ranks: Callable[[], None] | None = None
    has_joined: bool = False
    servers_exited: bool = False
    hosts: tuple[str, ...] = ()
    ddp_session: object = None
    is_run_command: bool = False

    def overrides(self) -> tuple[Layer, ...]:
        """The layers that override the script's settings: those of ``hpcps run``, else the ``HPCPS_CONFIG`` file.

        Raises:
            ConfigError: that file cannot be read.
        """
        return file_layers(None, os.environ) if self.cli_layers is None else self.cli_layers


PROCESS = ProcessState()
"""The only instance. The entry points (``hpcps.init``, ``hpcps.run``, ``hpcps run``) pass it to the runtime."""
