"""Joins the job on behalf of a DDP script, before the script makes its process group."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, cast

import hpcps
from hpcps.ddp.environment import torchrun_environment
from hpcps.runtime.failures import intercept_os_exit
from hpcps.runtime.interpreter import unbuffer_output
from hpcps.runtime.process import ProcessState
from hpcps.runtime.process_groups import ScriptConnections

if TYPE_CHECKING:
    from hpcps.ddp.session import Session

__all__ = ["join"]


def join(process: ProcessState) -> Session:
    """Return this worker's session. The first call starts the job and sets torchrun's variables; servers exit in it."""
    if process.ddp_session is None:
        from hpcps.ddp.session import Session
        from hpcps.torch.devices import gpu_identities

        job = hpcps.init(ddp=True)
        client, index = job.loop.client, job.worker_index
        port = int(client.gather([_free_port() if index == 0 else 0], "the first worker's port").sum())
        hosts = [process.hosts[rank] for rank in client.roles.workers]
        gpus = None if job.device == "cpu" else (int(job.device.rpartition(":")[2]), len(gpu_identities()))
        os.environ.update(torchrun_environment(os.environ, hosts=hosts, worker=index, port=port, gpus=gpus))
        process.ddp_session = Session(job)
        unbuffer_output()
        if process.channel is not None:
            process.script_connections = ScriptConnections(store_port=port)
            intercept_os_exit(process)
    return cast("Session", process.ddp_session)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])
