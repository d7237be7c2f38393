"""The program that stands for a host during a job with ``--restarts``: it responds to each line with its name.

It is a process of its own, because a rank that computes or holds the GIL cannot be told from a frozen one.

    python -m hpcps.launch.sentinel [NODE]

NODE is Slurm's name for the host of ``hpcps launch``. Under ``--no-kill`` Slurm keeps a job running even if it has lost
the node of its batch script, so the sentinels requeue the job then.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time

from hpcps.launch.environment import output_of
from hpcps.launch.slurm import requeue

__all__ = ["RESPONSE", "BYE", "main"]

RESPONSE = "hpcps-host "
"""What precedes the name; launchers and login scripts print other lines."""
BYE = b"bye\n"

_SILENCE_S = 5.0
"""Time without a line after which Slurm is asked about the launcher's node."""


def main(launcher_node: str = "") -> None:
    """Respond until the launcher says goodbye."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # Slurm sends the job's signals to all its steps
    response = f"{RESPONSE}{socket.gethostname()}\n".encode()
    while True:
        is_readable = bool(select.select([0], [], [], _SILENCE_S)[0])
        lines = os.read(0, 1 << 16) if is_readable else b""
        if BYE in lines or (is_readable and not lines and not launcher_node):
            return
        if lines:
            os.write(1, response * lines.count(b"\n"))
        elif launcher_node and _is_down(launcher_node):
            requeue(os.environ)
            return
        elif is_readable:  # the launcher is gone, and Slurm has yet to notice
            time.sleep(_SILENCE_S)


def _is_down(node: str) -> bool:
    return (
        node in output_of(["sinfo", "--noheader", "--all", "--states=down", f"--nodes={node}", "--format=%N"]).split()
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
