"""Requeues a Slurm job that has lost the node of ``hpcps launch``; under ``--no-kill`` Slurm would let it idle.

    python -m hpcps.runtime.requeue_guard NODE

It runs on another node, in a step of its own, because the ranks do not outlive such a loss. ``hpcps launch`` ends it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time

from hpcps.launch.environment import output_of
from hpcps.launch.slurm import requeue
from hpcps.runtime.supervisor_protocol import ADDRESS_VARIABLE, connect

__all__ = ["main"]

_POLL_S = 5.0


def main(node: str) -> None:
    """Wait until the supervisor is gone and Slurm has found its node to be down."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # Slurm sends the job's signals to all its steps
    with contextlib.suppress(OSError):
        connect(os.environ[ADDRESS_VARIABLE]).receive()
    command = ["sinfo", "--noheader", "--all", "--states=down", f"--nodes={node}", "--format=%N"]
    while node not in output_of(command).split():
        time.sleep(_POLL_S)
    requeue(os.environ)


if __name__ == "__main__":
    main(sys.argv[1])
