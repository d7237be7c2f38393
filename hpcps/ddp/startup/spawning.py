"""``--ddp``: catches the calls by which a script starts its own ranks, and hands them to a `Takeover`.

Without this, every worker would start all ranks. Once a script has a process group it is a rank itself, and the
processes that it starts are left alone. For a launcher, the group must also have been used: ``trl`` parses its
arguments first, and transformers' ``TrainingArguments`` makes a group whenever it finds torchrun's variables.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import logging
import multiprocessing.process
import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from multiprocessing.connection import Connection
from typing import Any, cast

import torch.distributed.distributed_c10d as c10d
import torch.distributed.launcher.api as elastic
import torch.multiprocessing

from hpcps.core.patching import patch
from hpcps.ddp.startup.takeover import Takeover, Task, call_with_rank, run_program
from hpcps.engine.intercept.imports import when_imported
from hpcps.engine.intercept.wait_patches import num_collectives
from hpcps.errors import LaunchError
from hpcps.launch.programs import LauncherCall, is_subcommand, launcher_call, python_program
from hpcps.runtime.failures import end_job
from hpcps.runtime.process import PROCESS

__all__ = ["watch_spawning"]

logger = logging.getLogger(__name__)

_ACCELERATE = "accelerate.commands.launch"
"""With at most one GPU it starts the script as a plain child process, and waits for it."""
_SPAWN = "torch.multiprocessing.spawn"

_waiter = ContextVar("waiter", default="")
"""The module whose function is about to call ``Popen``, and will wait for the child."""


def watch_spawning(takeover: Takeover) -> None:
    """Patch torch's two ways to start ranks, and Python's ways to start a launcher or a process."""
    watcher = _Watcher(takeover)
    _patch(c10d, "_update_default_pg", watcher.set_group)
    _patch(elastic, "launch_agent", watcher.launch_agent)
    spawn: Any = sys.modules[_SPAWN]  # the package's attribute of that name is the function
    _patch(spawn, "start_processes", watcher.start_processes)
    patch(torch.multiprocessing, "start_processes", lambda _: spawn.start_processes)
    _patch(multiprocessing.process.BaseProcess, "start", watcher.start_process)
    _patch(subprocess.Popen, "__init__", watcher.popen)
    for name in ("run", "call"):  # the other functions that wait for a child call these
        _patch(subprocess, name, functools.partial(_call_as_waiter, "subprocess"))
    as_accelerate = functools.partial(_call_as_waiter, _ACCELERATE)
    when_imported(_ACCELERATE, lambda module: _patch(module, "simple_launcher", as_accelerate))
    _patch(os, "system", watcher.system)
    for name in ("execv", "execve"):  # the other exec functions call these
        _patch(os, name, watcher.execute)


def _patch(owner: object, name: str, replacement: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def patched(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    patch(owner, name, lambda _: patched)


def _call_as_waiter(name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    token = _waiter.set(name)
    try:
        return original(*args, **kwargs)
    finally:
        _waiter.reset(token)


class _Watcher:
    """The replacements. Each takes the original function and its arguments."""

    def __init__(self, takeover: Takeover) -> None:
        self._takeover = takeover
        self._pid = os.getpid()
        self._has_destroyed_group = False

    def set_group(self, original: Callable[..., None], /, group: object) -> None:
        self._has_destroyed_group |= group is None
        original(group)

    def launch_agent(
        self, original: Callable[..., Any], /, config: Any, entrypoint: Any, args: Any, **rest: Any
    ) -> Any:
        """Start the ranks of torchrun, and so of ``accelerate launch`` and ``fabric run``."""
        if not self._takes_over("torchrun"):
            return original(config, entrypoint, args, **rest)

        def make_task() -> Task:
            self._check_counts(config)
            if callable(entrypoint):
                return self._task(entrypoint, args, os.environ)
            return self._task(run_program, _program([entrypoint, *map(str, args)]), os.environ)

        return self._takeover.run("torchrun", make_task, returns=callable(entrypoint))

    def start_processes(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._takes_over(_SPAWN, is_launcher=False):
            return original(*args, **kwargs)
        call = inspect.signature(original).bind(*args, **kwargs)
        call.apply_defaults()
        given = call.arguments
        takeover = self._takeover

        def make_task() -> Task:
            if not given["nprocs"] == takeover.num_workers == takeover.num_local:
                raise LaunchError(
                    f"cannot run the {given['nprocs']} ranks of {_SPAWN} on {takeover.num_workers} workers: need one"
                    f" worker for each, all on one host; write {takeover.command(given['nprocs'])}"
                )
            if not given["join"]:
                raise LaunchError(
                    f"cannot run the ranks of {_SPAWN} with join=False: hpcps's workers are these ranks, so the call"
                    " must wait for them; pass join=True; for Lightning write strategy='ddp'"
                )
            task = self._task(call_with_rank, (given["fn"], *given["args"]), os.environ, keeps_ranks=False)
            return dataclasses.replace(task, shares_tensors=given["start_method"] != "fork")

        takeover.run(_SPAWN, make_task)
        return None

    def start_process(self, original: Callable[..., None], process: Any, /) -> None:
        """Forbid a process to become a rank, because no single call tells how many a loop will start."""
        if PROCESS.channel and not self._takeover.has_ended and self._takes_over("Process", is_launcher=False):
            process.run = functools.partial(_run_child, process, self._alarm)
        original(process)

    @functools.cached_property
    def _alarm(self) -> Connection:
        """The pipe by which a child ends the job. Scripts rarely look at its exit code."""
        receiver, sender = multiprocessing.Pipe(duplex=False)
        threading.Thread(target=_await_alarm, args=(receiver,), name="hpcps-children", daemon=True).start()
        return sender

    def popen(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        waiter = _waiter.get()
        _waiter.set("")  # a launcher's script runs inside this call
        call = inspect.signature(original).bind(*args, **kwargs)
        given = call.arguments
        words = _words(given["args"])
        if not isinstance(given["args"], str | bytes | os.PathLike | Sequence):
            given["args"] = words  # an iterator can be read only once
        launcher = launcher_call(words[0] if given.get("shell") and words else words)
        obstacle = ""
        if given.get("stdout") not in (None, sys.stdout) or given.get("stdin") is not None:
            obstacle = "its input or output is redirected"
        elif not waiter:
            obstacle = "Popen would run it in the background"
        if waiter == _ACCELERATE or (not obstacle and is_subcommand(words, of=sys.argv)):
            launcher = LauncherCall(before="", rest=shlex.join(words), words=tuple(words))
        if launcher is not None and self._takes_over(launcher.rest):
            self._run_command(launcher, given.get("env"), directory=given.get("cwd"), obstacle=obstacle)
            given.update(args="exit 0", shell=True, executable=None)  # the child that the caller waits for
        original(*call.args, **call.kwargs)

    def system(self, original: Callable[..., int], /, command: Any) -> int:
        launcher = launcher_call(os.fsdecode(command))
        if launcher is None or not self._takes_over(launcher.rest):
            return original(command)
        self._run_command(launcher, None)
        return 0

    def execute(self, original: Callable[..., None], /, path: Any, argv: Any, *rest: Any, **kwargs: Any) -> None:
        launcher = launcher_call(_words(argv))
        if launcher is not None and self._takes_over(launcher.rest):
            self._run_command(launcher, rest[0] if rest else kwargs.get("env"))
            raise SystemExit(0)
        original(path, argv, *rest, **kwargs)

    def _takes_over(self, name: str, *, is_launcher: bool = True) -> bool:
        if os.getpid() != self._pid:
            return False
        if self._takeover.has_ended:  # this is the only script left, so the ranks are started once
            logger.warning("hpcps's workers have been the ranks of an earlier call; not balancing %s", name)
            self._takeover.release()
            return False
        if self._has_destroyed_group:
            return False
        return not c10d.is_initialized() or (is_launcher and not num_collectives(c10d.GroupMember.WORLD))

    def _task(
        self,
        function: Callable[..., Any],
        args: Sequence[Any],
        environ: Mapping[str, str],
        *,
        keeps_ranks: bool = True,
        directory: str = ".",
    ) -> Task:
        variables = self._takeover.changes(environ, keeps_ranks=keeps_ranks)
        folder = os.path.abspath(directory)
        return Task(function=function, args=tuple(args), variables=variables, directory=folder, keeps_ranks=keeps_ranks)

    def _run_command(
        self, launcher: LauncherCall, env: Mapping[Any, Any] | None, *, directory: Any = None, obstacle: str = ""
    ) -> None:
        """Run a launcher inside the workers, where its own start of ranks is caught in turn."""
        environ = {os.fsdecode(name): os.fsdecode(value) for name, value in (env or os.environ).items()}
        folder = os.fsdecode(directory or ".")

        def make_task() -> Task:
            reason = obstacle or ("" if launcher.words else "it needs a shell")
            if launcher.words and os.path.basename(launcher.words[0]) == "deepspeed":
                raise LaunchError(
                    f"cannot run {launcher.rest}: each of hpcps's workers would start all ranks; give its script to"
                    f" hpcps launch --ddp --worker-num {self._takeover.num_workers}, without deepspeed and its flags"
                )
            if reason:
                raise LaunchError(
                    f"cannot run a launcher on hpcps's workers: {reason}, and each worker would start all ranks; write"
                    f" {self._direct_command(launcher, environ, folder)}"
                )
            variables = environ | dict(launcher.variables)
            return self._task(run_program, _program(launcher.words), variables, directory=folder)

        self._takeover.run(launcher.rest, make_task)

    def _direct_command(self, launcher: LauncherCall, environ: Mapping[str, str], folder: str) -> str:
        """The command line that starts a launcher's ranks without the script around it."""
        words = [] if folder == "." else ["cd", shlex.quote(folder), "&&"]
        words += launcher.before.split(" ") if launcher.before else []
        changes = self._takeover.changes(environ, keeps_ranks=True)
        words += [f"{name}={shlex.quote(value)}" for name, value in changes.items()]
        # hpcps launch reads only torchrun's own flags
        has_count = "-per-node" in launcher.rest.replace("_", "-") and "torch.distributed.launch" not in launcher.rest
        count = "" if has_count else f"--worker-num {self._takeover.num_workers}"
        return " ".join(filter(None, [*words, "hpcps launch --ddp", count, launcher.rest]))

    def _check_counts(self, config: Any) -> None:
        takeover = self._takeover
        per_host = config.nproc_per_node
        is_one_host = config.max_nodes == 1 and per_host == takeover.num_local  # hpcps may span more hosts
        if not (is_one_host or config.min_nodes * per_host <= takeover.num_workers <= config.max_nodes * per_host):
            count = config.min_nodes * per_host
            raise LaunchError(
                f"cannot run the {count} ranks of torchrun on {takeover.num_workers} workers: need one worker for each;"
                f" write {takeover.command(count)}"
            )
        if config.max_restarts > int(os.environ["TORCHELASTIC_MAX_RESTARTS"]):
            logger.warning("torchrun cannot restart hpcps's workers; give --max-restarts to hpcps launch")


def _program(words: Sequence[str]) -> tuple[str, ...]:
    program = python_program(words)
    if program is None:
        raise LaunchError(
            f"cannot run {shlex.join(words)} on hpcps's workers: need a Python script that exists, a module or a"
            " console script; give that to hpcps launch --ddp"
        )
    return program


def _words(command: Any) -> list[str]:
    is_one = isinstance(command, str | bytes | os.PathLike)
    return [os.fsdecode(word) for word in ([command] if is_one else command)]


def _run_child(process: Any, alarm: Connection) -> None:
    def refuse(*_: object, **__: object) -> None:
        alarm.send_bytes(b"rank")
        cast("Any", multiprocessing.parent_process()).join()
        raise SystemExit(1)

    for name in ("rendezvous", "_new_process_group_helper"):  # a script with a store of its own skips the first
        patch(c10d, name, lambda _: refuse)
    type(process).run(process)


def _await_alarm(alarm: Connection) -> None:
    alarm.recv_bytes()
    sys.stderr.write(
        "hpcps: cannot start a rank with multiprocessing.Process: each of hpcps's workers would start all ranks; use"
        f" {_SPAWN} in place of the loop, or call the function directly with int(os.environ['RANK'])\n"
    )
    PROCESS.link.announce_abort(1)
    end_job(PROCESS, 1)
