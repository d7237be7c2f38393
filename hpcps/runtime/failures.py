"""Failure handling: reports an uncaught error with its rank, and ends all ranks of the job.

Outside the command line, this is the only module that aborts the job or exits without Python's normal shutdown.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from typing import NoReturn

from hpcps.comm.channel import Channel
from hpcps.core.patching import patch
from hpcps.errors import ChannelError, ConfigError, HpcpsError, LaunchError, ProtocolError
from hpcps.launch.environment import kill_launcher, launched_rank, launcher_hint, notify_launcher
from hpcps.launch.sockets import call_after
from hpcps.runtime.interpreter import exit_code, finish_script, flush_files
from hpcps.runtime.process import Aborter, ProcessState
from hpcps.runtime.supervisor_link import LIBRARIES
from hpcps.runtime.supervisor_protocol import FAILED, GRACE_S, LOST
from hpcps.telemetry.logs import DETAIL
from hpcps.transport.script_world import finalize, finalize_if_manual, is_manual
from hpcps.transport.world import abort_world, load_library

__all__ = [
    "abort_on_error",
    "abort_with_error",
    "disconnect",
    "end_job",
    "end_stalled_start",
    "install_hooks",
    "intercept_os_exit",
    "leave_script",
]

logger = logging.getLogger(__name__)

_MISUSED = 2
"""Exit code for invalid settings."""
_RANK_0_GRACE_S = 3.0
"""Time that rank 0 gets to report a start-up error and abort, before another rank does."""
_OS_EXIT = os._exit


@contextlib.contextmanager
def abort_on_error(process: ProcessState) -> Iterator[None]:
    """Run a script so that an uncaught error, even before ``init``, prints its traceback and ends all ranks.

    If the script ends normally and left its job open, the job is closed.
    """
    if process.aborter is None and (rank := launched_rank(os.environ)) is not None:
        process.aborter = Aborter(rank, _abort_outside_job)
    clean_exit: SystemExit | None = None
    try:
        try:
            yield
        except SystemExit as error:
            if exit_code(error):
                raise
            clean_exit = error
        if process.script_connections is not None:  # its threads and exit handlers may still train or run collectives
            _finish_script(process)
            _announce_end(process, 0)
        if process.job is not None:
            process.job.close()
        if process.aborter is not None and process.aborter.abort is _abort_outside_job:
            process.aborter = None
    except BaseException as error:
        abort_with_error(process, error)
        if refusal := _refusal(error, process):
            raise SystemExit(f"hpcps: {refusal}") from None
        raise
    if clean_exit is not None:
        raise clean_exit


def install_hooks(process: ProcessState, *, rank: int, abort: Callable[[int], None] | None) -> None:
    """End all ranks on an uncaught error, and on an exit that leaves the job open.

    Args:
        process: the state of this process.
        rank: its MPI rank.
        abort: aborts the MPI world; None if MPI sees no other rank, so that only the launcher can end them.
    """
    process.aborter = Aborter(rank, abort or _exit_now)
    sys.excepthook = partial(_on_uncaught, process)
    atexit.register(_on_exit, process)


def intercept_os_exit(process: ProcessState) -> None:
    """Make a DDP script's ``os._exit`` wait for the other scripts, which the launcher would kill even for code 0."""
    pid = os.getpid()

    def exit_with_job(status: int) -> NoReturn:
        if os.getpid() == pid and process.job is not None and threading.current_thread() is threading.main_thread():
            try:
                _announce_end(process, status % 256)
                process.job.close()
                _stay_if_given_up(process)
                finalize()
            except BaseException as error:
                abort_with_error(process, error)
        _OS_EXIT(status)

    patch(os, "_exit", lambda _: exit_with_job)


def abort_with_error(process: ProcessState, error: BaseException) -> None:
    """Report an error with this rank's number, then end every rank of the job. Returns if there are none to end."""
    aborter = process.aborter
    if aborter is None:
        return
    if isinstance(error, SystemExit) and process.has_joined and process.channel is None:  # an exit after the job
        process.aborter = None
        return
    if _is_startup_error(error, process):
        _abort_startup(process, aborter, error)
    code = exit_code(error) or FAILED
    report = "".join(traceback.format_exception(error)).rstrip()
    logger.log(DETAIL, "this rank ends the job with code %d: %s", code, report)
    refusal = _refusal(error, process)
    is_stopping = process.link.stop is not None
    is_said = is_stopping and isinstance(error, SystemExit | KeyboardInterrupt)  # by the supervisor
    sys.stdout.flush()
    if not (is_said or (refusal and process.link.refuse(f"[rank {aborter.rank}] {refusal}"))):
        sys.stderr.write("".join(f"[rank {aborter.rank}] {line}\n" for line in (refusal or report).split("\n")))
        sys.stderr.flush()
    try:
        if process.job is not None or not process.has_joined:  # a server runs no script
            # A thread or an exit handler may wait for ranks that wait for this one.
            timer = call_after(GRACE_S, partial(_abort, process, code))
            _finish_script(process)
            timer.cancel()
            if process.script_connections is not None or is_stopping:
                _announce_end(process, code)
    finally:
        _abort(process, code)


def end_job(process: ProcessState, code: int) -> None:
    """Abort the job for the supervisor, or because the supervisor was lost."""
    os._exit = _OS_EXIT
    if code == LOST:
        kill_launcher()
    (_exit_now if process.channel is None else process.channel.abort)(code)


def end_stalled_start(rank: int, deadline_s: float) -> None:
    """End the job from another thread, while this rank waits in MPI for one that has frozen."""
    text = f"the ranks have not connected within {deadline_s:.0f} s; check the hosts, or raise comm.deadline_s"
    os.write(2, f"hpcps: rank {rank}: cannot start: {text}\n".encode())
    _exit_now(FAILED)


def disconnect(process: ProcessState, channel: Channel) -> None:
    """Close the channel at the normal end of a job."""
    process.link.close_job(channel)
    process.servers_exited = process.servers_exited or process.link.has_given_up
    process.channel = None
    # Under hpcps run an error must still end the other ranks: they may be waiting for this one in the next job.
    process.aborter = Aborter(channel.rank, _abort_outside_job) if process.is_run_command else None


def leave_script(process: ProcessState, error: BaseException | None = None) -> None:
    """After the script's main thread has ended, let the rest of the script end, and report that to ``hpcps launch``.

    Args:
        process: the state of this process.
        error: the exception that ended the script, if any.
    """
    if not (process.link.is_launched or is_manual()):
        return
    if not isinstance(error, SystemExit | None):  # Python prints the traceback before it runs the exit handlers
        return
    if not process.link.is_exiting:
        _finish_script(process)
    process.link.end_script(exit_code(error))
    _stay_if_given_up(process)
    if process.wait_for_ranks is not None:
        process.wait_for_ranks()
    finalize_if_manual()


def _stay_if_given_up(process: ProcessState) -> None:
    """Wait to be killed if the job has not closed: a crash in ``MPI_Finalize`` would end the other scripts."""
    if process.link.has_given_up:
        threading.Event().wait()


def _finish_script(process: ProcessState) -> None:
    """Run the script's part of Python's shutdown, unless that has begun."""
    if process.link.is_exiting:
        flush_files(closes_archives=True)
    else:
        process.link.is_exiting = True
        finish_script()


def _announce_end(process: ProcessState, code: int) -> None:
    """Let the other ranks notice that this script has ended. Returns only if the job can close normally."""
    link = process.link
    is_killed = link.is_killed
    if link.is_stoppable and threading.current_thread() is threading.main_thread():
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
            if signal.getsignal(number) != signal.SIG_DFL:  # its handlers have ended with it
                signal.signal(number, signal.SIG_IGN)
    link.end_script(code)
    if process.script_connections is not None:
        process.script_connections.close()
    if link.is_stoppable and (code or is_killed):
        time.sleep(2 * GRACE_S)  # the supervisor aborts the job before that
        code = code or FAILED
    if code:
        _abort(process, code)


def _abort(process: ProcessState, code: int) -> None:
    os._exit = _OS_EXIT  # the last resort of an abort
    process.link.announce_abort(code)
    if process.aborter is not None:
        process.aborter.abort(code)


def _on_uncaught(process: ProcessState, kind: type[BaseException], error: BaseException, _trace: object) -> None:
    abort_with_error(process, error)
    sys.__excepthook__(kind, error, error.__traceback__)  # there are no ranks to end


def _on_exit(process: ProcessState) -> None:
    """Abort a job that the script left open, because it would keep all other ranks waiting."""
    if process.aborter is not None and not process.link.is_exiting:
        process.link.is_exiting = True
        error = LaunchError(
            f"cannot end rank {process.aborter.rank}: the script has finished, but the job is still open; write"
            " 'with hpcps.init() as job:' or call job.close()",
            rank=process.aborter.rank,
        )
        abort_with_error(process, error)
    if not process.is_run_command:  # hpcps run does so after the last exit handler
        finalize_if_manual()


def _is_startup_error(error: BaseException, process: ProcessState) -> bool:
    """True for an error in the settings or the launch, which no line of the script has caused."""
    return isinstance(error, ConfigError | LaunchError) and not process.has_joined


def _refusal(error: BaseException, process: ProcessState) -> str:
    """The message of an error that names its remedy, after the script's line; empty if it needs a traceback."""
    if not isinstance(error, HpcpsError) or isinstance(error, ChannelError | ProtocolError):
        return ""
    frames = traceback.extract_tb(error.__traceback__)
    places = [f"{at.filename}:{at.lineno}: " for at in frames if not at.filename.startswith((*LIBRARIES, "<"))]
    return str(error) if _is_startup_error(error, process) else f"{''.join(places[-1:])}{type(error).__name__}: {error}"


def _abort_startup(process: ProcessState, aborter: Aborter, error: BaseException) -> None:
    """End a job that cannot start. All ranks usually hit the same error, so rank 0 reports it while the others wait."""
    code = _MISUSED if isinstance(error, ConfigError) else FAILED
    if process.link.refuse(str(error)):
        _abort(process, code)
    hint = launcher_hint(os.environ)
    rank = aborter.rank or (0 if hint is None else hint.rank or 0)  # in MPI worlds of one, every process is rank 0
    if not rank:
        os.write(2, f"hpcps: {error}\n".encode())
    if hint is not None and hint.launcher == "srun":
        with contextlib.suppress(LaunchError):
            load_library()  # srun ends the other ranks only with --kill-on-bad-exit; an MPI abort always does
    if rank:
        time.sleep(_RANK_0_GRACE_S)
        os.write(2, f"hpcps: rank {rank}: {error}\n".encode())
    aborter.abort(code)


def _abort_outside_job(code: int) -> None:
    """End a rank that is not in a job, so that the launcher ends the others.

    srun may leave the others in ``MPI_Init`` forever unless the abort goes through MPI.
    """
    if (hint := launcher_hint(os.environ)) is not None and hint.launcher == "srun":
        abort_world(code)
    _exit_now(code)


def _exit_now(code: int) -> None:
    notify_launcher(os.environ, code)
    os._exit(code)
