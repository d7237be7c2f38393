"""Closes the connections of a script's gloo process groups, as the exit of its process would.

That is how the other ranks learn that a collective will never complete. ``destroy_process_group`` leaves them open
while a model refers to the group, so they are found through the epoll descriptors on which gloo waits.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
from pathlib import Path

from hpcps.transport.wakeup import find_event_loops

__all__ = ["ScriptConnections"]


class ScriptConnections:
    """The TCP connections of all event loops that are made from now on; those of MPI exist already.

    Args:
        store_port: the port of torch's store, which stays open: under torchrun it outlives every rank.
    """

    def __init__(self, *, store_port: int) -> None:
        self._store_port = store_port
        self._earlier_loops = find_event_loops()

    def close(self) -> None:
        """Send the end of the stream on each connection, after the data that is under way."""
        for loop in find_event_loops() - self._earlier_loops:
            with contextlib.suppress(OSError):  # another thread has closed the loop
                for descriptor in re.findall(r"tfd:\s*(\d+)", Path(f"/proc/self/fdinfo/{loop}").read_text()):
                    self._shut_down(int(descriptor))

    def _shut_down(self, descriptor: int) -> None:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as connection:
            is_internet = connection.family in (socket.AF_INET, socket.AF_INET6)
            if is_internet and connection.getsockname()[1] != self._store_port:
                connection.shutdown(socket.SHUT_WR)
