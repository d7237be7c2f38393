"""Finds the hosts of ``hpcps launch`` that work, and places the next attempt on them.

A host works if the launcher can start a process there. That is tried after a failure, and when no rank of a host
responds to the supervisor: a rank that holds the GIL cannot be told from a frozen one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import IO

from hpcps.cli.child import end_process, say
from hpcps.cli.launch_command import expected_layout, host_command
from hpcps.cli.options import Request
from hpcps.core.units import counted
from hpcps.launch.layout import FIRST_LAYOUT_VARIABLE, Layout, replace_lost
from hpcps.runtime.supervisor import Supervisor, SupervisorThread
from hpcps.runtime.supervisor_protocol import ADDRESS_VARIABLE

__all__ = ["Hosts"]

_RETURN_TIMEOUTS = 10
"""A job that has too few hosts, and cannot be requeued, waits this many heartbeat timeouts for one to return."""
_START_S = 60.0
"""Time that the first process may take to start, through ssh or a busy Slurm controller."""
_WATCH_S = 0.5
_POLL_S = 0.02
_EXIT_S = 0.25
_SAY_NAME = ("sh", "-c", "echo hpcps-host=$(uname -n)")
"""Launchers and login scripts print other lines."""


class Hosts:
    """The hosts of a launch that may restart, if it has several."""

    def __init__(self, request: Request, environ: Mapping[str, str]) -> None:
        self._request = request
        self._environ = environ
        self._timeout_s = request.resolved.config.comm.heartbeat_timeout_s
        self._first = expected_layout(request, environ)
        self._moved: Layout | None = None
        """The layout of the current attempt, unless it is the first."""
        self._alive = list(request.hosts)
        self._hostnames: dict[str, str] = {}
        """What each host that has ever responded calls itself."""
        self._has_lost = False

    @contextlib.contextmanager
    def watching(self, thread: SupervisorThread) -> Iterator[None]:
        """During an attempt, tell its supervisor of frozen hosts, and guard against the loss of this one."""
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=[thread, ended], name="hpcps-hosts", daemon=True)
        with contextlib.ExitStack() as stack:
            if self._request.requeue and (node := self._environ.get("SLURMD_NODENAME")):
                others = [host for host in self._alive if host != node]
                argv = [sys.executable, "-m", "hpcps.runtime.requeue_guard", node]
                for host in {*others[:1], *others[-1:]}:
                    self._start(stack, host, argv, variables={ADDRESS_VARIABLE: thread.address})
            watcher.start()
            stack.callback(watcher.join)
            stack.callback(ended.set)
            yield

    def check(self, supervisor: Supervisor) -> bool:
        """After a failure, find out which hosts respond. Returns whether the attempt has lost one."""
        self._follow_job(supervisor)
        hosts = [host for host in self._request.hosts if self._hostnames.get(host, host) not in supervisor.silent_hosts]
        self._alive = self._probe(hosts)
        if not self._hostnames:
            say("cannot check the hosts: no extra process could be started on them; assuming that they work")
            self._alive = hosts
        self._follow_job(supervisor)
        lost = [host for host in (self._moved or self._first).ranks_by_host if host not in self._alive]
        if lost:
            say(f"lost {', '.join(lost)}")
        self._has_lost |= bool(lost)
        return bool(lost)

    def next_attempt(self, *, may_shrink: bool) -> Request | None:
        """The request for the hosts that respond; None if they are too few. ``--nnodes`` overrides ``may_shrink``."""
        request = self._request
        if not self._has_lost:
            return request
        gpus = {node.name: node.num_gpus for node in request.nodes}
        num_hosts = len(set(self._first.workers))
        min_hosts = 0 if request.min_hosts >= num_hosts else request.min_hosts or int(may_shrink)
        end_s = time.monotonic() + (0.0 if request.requeue else _RETURN_TIMEOUTS * self._timeout_s)
        while (layout := replace_lost(self._first, self._alive, gpus=gpus, min_hosts=min_hosts)) is None:
            if time.monotonic() >= end_s:
                say(
                    f"cannot restart the job on {', '.join(self._alive) or 'no host'}: it needs workers on"
                    f" {min_hosts or num_hosts} hosts; allow fewer with --nnodes MIN:MAX, or name a spare host"
                )
                return None
            time.sleep(self._timeout_s)
            self._alive = self._probe(request.hosts)
        self._moved = layout
        training = ", ".join(dict.fromkeys(filter(None, layout.workers)))
        say(f"continuing with {counted(layout.num_workers, 'worker')} on {training}")
        named = layout.renamed(self._hostnames)
        flags = (
            *request.flags,
            f"--worker-num={layout.num_workers}",
            f"--server-num={len(layout.servers)}",
            "--worker-endpoints=",
            f"--server-endpoints={','.join(named.servers)}",
        )
        variables = {**request.variables, FIRST_LAYOUT_VARIABLE: named.encode()}
        return dataclasses.replace(
            request, flags=flags, variables=variables, layout=layout, may_overcommit=True, follows_loss=True
        )

    def _follow_job(self, supervisor: Supervisor) -> None:
        """Replace the expected layout and timeout by those that the job has chosen."""
        self._timeout_s = supervisor.heartbeat_timeout_s
        if supervisor.jobs and self._moved is None:
            layout = Layout(workers=supervisor.jobs[0].workers, servers=supervisor.jobs[0].servers)
            layout = layout.renamed({own: host for host, own in self._hostnames.items()})
            if set(layout.ranks_by_host) <= set(self._request.hosts):
                self._first = layout

    def _watch(self, thread: SupervisorThread, ended: threading.Event) -> None:
        if not self._hostnames:
            self._probe(self._request.hosts, ended)
        pause_s = wait_s = self._timeout_s
        while not ended.wait(wait_s):
            self._follow_job(thread.supervisor)
            responsive = thread.supervisor.responsive_hosts()
            # A host where no process has ever started says nothing by that.
            used = [host for host in (self._moved or self._first).ranks_by_host if host in self._hostnames]
            quiet = [host for host in used if self._hostnames[host] not in responsive]
            others = [host for host in used if host not in quiet]
            found = self._probe([*quiet, *others[:1]], ended) if quiet else []
            lost = [self._hostnames[host] for host in quiet if host not in found]
            if found and lost and not ended.is_set():
                thread.calls.put(partial(thread.supervisor.lose_hosts, lost))
                return
            pause_s = min(2 * pause_s, _START_S) if quiet else self._timeout_s
            wait_s = pause_s if quiet else _WATCH_S

    def _probe(self, hosts: Sequence[str], ended: threading.Event | None = None) -> list[str]:
        """Return the hosts that start a process, at most a heartbeat timeout later than the others.

        A host that was lost before only gets as long again as the others have taken, because each restart waits for it.
        """
        ended = ended or threading.Event()
        began_s = time.monotonic()
        found: dict[str, float] = {}
        with contextlib.ExitStack() as stack:
            running = {host: self._start(stack, host, _SAY_NAME) for host in hosts}
            limit_s = _START_S
            while running and not ended.wait(_POLL_S) and time.monotonic() - began_s < limit_s:
                for host in [host for host, (process, _) in running.items() if process.poll() is not None]:
                    if name := re.search(rb"hpcps-host=(\S+)", os.pread(running.pop(host)[1].fileno(), 1 << 20, 0)):
                        self._hostnames[host] = name[1].decode(errors="replace")
                        found[host] = time.monotonic() - began_s
                if last_s := max(found.values(), default=0.0):
                    limit_s = last_s + (max(1.0, last_s) if running.keys().isdisjoint(self._alive) else self._timeout_s)
        return [host for host in hosts if host in found]

    def _start(
        self, stack: contextlib.ExitStack, host: str, argv: Sequence[str], *, variables: Mapping[str, str] | None = None
    ) -> tuple[subprocess.Popen[bytes], IO[bytes]]:
        """Run a process on a host until the stack closes. It has its own launcher, which one lost host would end."""
        command = host_command(self._request, self._environ, host, argv)
        output = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        process = subprocess.Popen(
            command.argv,
            env={**command.environment(self._environ), **(variables or {})},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for the job
        )
        stack.callback(end_process, process, _EXIT_S)
        return process, output
