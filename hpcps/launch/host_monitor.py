"""Tells ``hpcps launch`` which hosts respond, by pinging a sentinel (``sentinel.py``) on each.

Each sentinel has a launcher of its own, since a launcher ends all its processes when it loses one host. The pings go
through that launcher's standard input, so they need no open port. Silence is counted in pings and not in seconds: a
launch that was suspended has lost no host.
"""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Mapping

from hpcps.launch.mpirun import Command
from hpcps.launch.sentinel import BYE, RESPONSE

__all__ = ["HostMonitor"]

_PING_S = 0.25
_START_PINGS = 240
"""Pings that a sentinel may take to start, through ssh or a busy Slurm controller."""
_FIRST_RETRY_PINGS = 4
_LAST_RETRY_PINGS = 240
"""The sentinel of a lost host is started again after so many pings, doubling from the first to the last."""
_EXIT_S = 1.0


class _Sentinel:
    """The launcher's end of one host. Only the monitor's thread changes it."""

    def __init__(self, command: Command, environ: Mapping[str, str]) -> None:
        self.hostname = ""
        """As the host calls itself; empty until its first response."""
        self.num_missed = 0
        """Pings since the last response."""
        self.has_failed = False
        """The last start has ended without a response."""
        self._command = command
        self._environ = command.environment(environ)
        self._process: subprocess.Popen[bytes] | None = None
        self._unread = b""
        self._has_responded = False
        self._num_pings = 0
        """Since the process started or ended."""
        self._retry_pings = 0

    def ping(self) -> None:
        """Read the responses so far, and send the next ping."""
        self._num_pings += 1
        self.num_missed += 1
        if self._process is not None:
            self._read(self._process)
            is_stuck = min(self.num_missed, self._num_pings) > _START_PINGS
            if is_stuck or self._process.poll() is not None:
                self._note_end()
        if self._process is None and self._num_pings >= self._retry_pings:
            self._start()
        self.write(b"\n")

    def write(self, line: bytes) -> None:
        if self._process is not None and self._process.stdin is not None:
            with contextlib.suppress(OSError):
                os.write(self._process.stdin.fileno(), line)

    def stop(self, end_s: float) -> None:
        """End the launcher, if it has not ended by this monotonic time."""
        process = self._process
        self._process = None
        if process is None:
            return
        with process:
            for end in (process.terminate, process.kill):
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(max(0.0, end_s - time.monotonic()))
                end()
                end_s = time.monotonic() + _PING_S

    def _start(self) -> None:
        self._num_pings = 0
        self._has_responded = False
        try:
            self._process = process = subprocess.Popen(
                self._command.argv,
                env=self._environ,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C is for the job
            )
        except OSError:
            self._note_end()
            return
        for pipe in (process.stdin, process.stdout):
            assert pipe is not None
            os.set_blocking(pipe.fileno(), False)

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        with contextlib.suppress(BlockingIOError):
            self._unread += os.read(process.stdout.fileno(), 1 << 16)
        *lines, self._unread = self._unread.split(b"\n")
        for line in lines:
            if name := line.decode(errors="replace").partition(RESPONSE)[2].strip():
                self.hostname = name
                self.num_missed = 0
                self.has_failed = False
                self._has_responded = True

    def _note_end(self) -> None:
        self.stop(0.0)
        self.has_failed = not self._has_responded
        backoff = min(_LAST_RETRY_PINGS, max(_FIRST_RETRY_PINGS, 2 * self._retry_pings))
        self._retry_pings = backoff if self.has_failed else 0
        self._num_pings = 0


class HostMonitor:
    """Pings hosts from a background thread until it is closed.

    Args:
        commands: by host, the command that runs a sentinel there.
        environ: the environment of these commands.
        timeout_s: silence after which a host counts as lost.
        on_return: called with a lost host that responds again.
    """

    def __init__(
        self,
        commands: Mapping[str, Command],
        environ: Mapping[str, str],
        *,
        timeout_s: float,
        on_return: Callable[[str], None],
    ) -> None:
        self._on_return = on_return
        self._sentinels = {host: _Sentinel(command, environ) for host, command in commands.items()}
        self.timeout_s = timeout_s
        self._num_rounds = 0
        self._pinged = threading.Condition()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="hpcps-hosts", daemon=True)
        self._thread.start()

    @property
    def hostnames(self) -> dict[str, str]:
        """What each host that has ever responded calls itself."""
        return {host: each.hostname for host, each in self._sentinels.items() if each.hostname}

    def silent(self, hosts: Collection[str]) -> list[str]:
        """The hosts that have stopped responding. A sentinel that has never started says nothing about its host."""
        watched = ((host, self._sentinels.get(host)) for host in hosts)
        return [host for host, each in watched if each is not None and each.hostname and each.num_missed > self._limit]

    def alive(self) -> list[str]:
        """Wait until every host has responded again or counts as lost, and return the former."""
        with self._pinged:
            # The first rounds may read responses from before this call.
            began = self._num_rounds + 2

            def has_responded(each: _Sentinel) -> bool:
                return each.num_missed < self._num_rounds - began

            sentinels = self._sentinels
            self._pinged.wait_for(
                lambda: all(has_responded(each) or self._is_lost(each) for each in sentinels.values())
            )
            return [host for host, each in sentinels.items() if not self._is_lost(each)]

    def close(self) -> None:
        """End the sentinels."""
        self._closed.set()
        self._thread.join()
        for each in self._sentinels.values():
            each.write(BYE)
        end_s = time.monotonic() + _EXIT_S
        for each in self._sentinels.values():
            each.stop(end_s)

    @property
    def _limit(self) -> int:
        return max(2, math.ceil(self.timeout_s / _PING_S))

    def _is_lost(self, sentinel: _Sentinel) -> bool:
        return sentinel.has_failed or sentinel.num_missed > (self._limit if sentinel.hostname else _START_PINGS)

    def _run(self) -> None:
        while not self._closed.is_set():
            with self._pinged:
                for host, each in self._sentinels.items():
                    was_lost = self._is_lost(each)
                    each.ping()
                    if was_lost and not self._is_lost(each):
                        self._on_return(host)
                self._num_rounds += 1
                self._pinged.notify_all()
            self._closed.wait(_PING_S)
