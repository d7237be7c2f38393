"""``hpcps run``: run a training script as one rank, with settings from the command line.

The launcher starts it once per rank; without a launcher it runs a single-process job. This module reports errors in the
command line, and the runtime reports errors in the script.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import dataclasses
import difflib
import gc
import io
import os
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence

from hpcps.cli.options import Request, TieredParser, add_flags, read_request
from hpcps.cli.script_kind import explain_if_never_joined, warn_of_torchrun_script
from hpcps.core.config import RunConfig
from hpcps.core.endpoints import host_of
from hpcps.core.host_memory import paused_collector
from hpcps.core.settings import SLURM, nested_layer, parse_assignment, resolve, show
from hpcps.errors import ConfigError, HpcpsError

__all__ = ["check_program", "main", "make_parser", "print_settings", "program_words", "report_once", "with_defaults"]

_NOTE = "# The script's arguments to hpcps.init(...) are not shown; they override only the defaults."


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = TieredParser(
        prog="hpcps run",
        usage="hpcps run [flags] script.py [arguments]\n       hpcps run [flags] -m module [arguments]",
        description="Run a training script as one rank, directly or under mpirun or srun.",
        epilog="Flags accept _ in place of -. Arguments after the script are passed to the script.",
    )
    add_flags(parser)
    parser.add_argument(
        "--default",
        metavar="NAME=VALUE",
        action="append",
        help="like --set, but the script's arguments to hpcps.init() override it",
    )
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command with the words after ``run``.

    Returns: 0, or 2 for an invalid command line. A ``SystemExit`` of the script propagates.
    """
    from hpcps.launch.environment import launched_rank

    rank = launched_rank(environ)
    try:
        with report_once(is_rank=rank is not None):
            request = read_request(make_parser(), arguments, environ)
            assignments = make_parser().parse_args(request.flags).default or []
            request = with_defaults(request, dict(map(parse_assignment, assignments)), environ)
            if not request.show_config:
                check_program(request.program, "hpcps run")
                for endpoint in (*request.resolved.config.worker_endpoints, *request.resolved.config.server_endpoints):
                    host_of(endpoint)
    except HpcpsError as error:
        print(f"hpcps run: {error}", file=sys.stderr)
        return 2
    if request.show_config:
        if not rank:
            print_settings(request)
        return 0
    from hpcps.runtime.process import PROCESS
    from hpcps.runtime.supervisor_protocol import ADDRESS_VARIABLE

    PROCESS.cli_layers = request.layers
    PROCESS.default_layers = (request.defaults,)
    PROCESS.start_dir = os.getcwd()
    PROCESS.is_run_command = True
    if address := os.environ.pop(ADDRESS_VARIABLE, ""):  # processes that the script starts are no ranks
        PROCESS.link.is_launched = True
        PROCESS.link.connect(address, rank=rank or 0, name="hpcps launch")
    if request.resolved.config.checkpoint.is_on:
        from hpcps.checkpoint.signals import interrupts

        interrupts.install()
    if not request.resolved.config.ddp and rank == 0:
        warn_of_torchrun_script(request.program)
    _execute(request.program, request.resolved.config)
    return 0


def with_defaults(request: Request, values: Mapping[str, str], environ: Mapping[str, str]) -> Request:
    """The request with other defaults for some settings, and with the flags that pass them to its ranks.

    Raises:
        ConfigError: a setting is invalid.
    """
    from hpcps.launch.slurm import settings_of

    flags = (*(f"--default={name}={value}" for name, value in values.items()), *request.flags)
    defaults = nested_layer("defaults of the launch", {**request.defaults.values, **values})
    resolved = resolve((nested_layer(SLURM, settings_of(environ)), defaults, *request.layers))
    return dataclasses.replace(request, resolved=resolved, defaults=defaults, flags=flags)


def program_words(program: Sequence[str]) -> tuple[str, ...]:
    """The program as it follows the flags of another hpcps command."""
    is_like_flag = bool(program) and program[0].startswith("-") and program[0] != "-m"
    return ("--", *program) if is_like_flag else tuple(program)


@contextlib.contextmanager
def report_once(*, is_rank: bool) -> Iterator[None]:
    """Let one rank report a command-line error, which all ranks have, and end the others."""
    try:
        yield
    except HpcpsError:
        if not is_rank:
            raise
        from hpcps.runtime.failures import abort_on_error
        from hpcps.runtime.process import PROCESS

        with abort_on_error(PROCESS):
            raise


def print_settings(request: Request) -> None:
    """Print every setting with its source."""
    print(_NOTE)
    print(show(request.resolved))


def check_program(program: Sequence[str], command: str) -> None:
    """Check that the script exists, as a file or as a console script.

    Raises:
        ConfigError: no script is given, it is not Python, or there is no such file; suggests a similar name.
    """
    from hpcps.launch.programs import find_executable, python_program

    if not program or (program[0] == "-m" and len(program) < 2):
        raise ConfigError(f"cannot run a script: none given, need one; write {command} [flags] script.py [arguments]")
    if python_program(program) is not None:
        return
    script = os.path.expanduser(program[0])
    if os.path.isfile(script) or find_executable(script):
        raise ConfigError(
            f"cannot run {shlex.join(program)}: hpcps runs inside the program's process, need a Python script that"
            f" exists, -m and a module, or a console script; in a shell script, write {command} in place of python or"
            " torchrun"
        )
    directory, name = os.path.split(script)
    siblings = os.listdir(directory or ".") if os.path.isdir(directory or ".") else []
    near = difflib.get_close_matches(name, siblings, n=1, cutoff=0.6)
    hint = f"did you mean {os.path.join(directory, near[0])!r}" if near else "give its path, or -m and a module"
    raise ConfigError(f"cannot run {script!r}: no such file in {os.getcwd()}, need a Python script; {hint}")


def _execute(program: Sequence[str], config: RunConfig) -> None:
    """Run the script or module as ``__main__``."""
    from hpcps.launch.programs import python_program
    from hpcps.runtime.failures import abort_on_error, leave_script
    from hpcps.runtime.interpreter import flush_files, run_as_main
    from hpcps.runtime.process import PROCESS

    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # under srun and MPICH it is a pipe
    # The job keeps the script's objects alive, and the last garbage collection may close a file before its buffer.
    atexit.register(flush_files, closes_archives=True)
    try:
        with abort_on_error(PROCESS), explain_if_never_joined(PROCESS):
            if config.capacity.purpose.records_gradients:
                _seed()
            if config.ddp:
                _patch_torch(program)
            run_as_main(python_program(program) or program)
    except BaseException as error:
        leave_script(PROCESS, error)
        raise
    leave_script(PROCESS)


def _patch_torch(program: Sequence[str]) -> None:
    """Join the job for an unchanged DDP script. Servers exit here, and never run the script."""
    with paused_collector():
        from hpcps.ddp.startup import unchanged
        from hpcps.ddp.startup.join import join
        from hpcps.ddp.startup.spawning import watch_spawning
        from hpcps.ddp.startup.takeover import Takeover
        from hpcps.runtime.interpreter import flush_files
        from hpcps.runtime.process import PROCESS

        gc.freeze()
    try:
        session = join(PROCESS)
    except SystemExit:  # a server has no files of a script, and need not take torch's objects apart when it exits
        atexit.unregister(flush_files)
        atexit.register(gc.freeze)
        raise
    unchanged.install(session)
    gc.freeze()  # the script has not begun, and its collections can skip the objects of torch's import
    watch_spawning(Takeover(PROCESS, session.job, program))


def _seed() -> None:
    """Make a script that sets no seed start alike in both runs of ``hpcps compare``, and differently on each rank."""
    from hpcps.engine.device.rng import seed_all
    from hpcps.launch.environment import launched_rank

    seed_all(launched_rank(os.environ) or 0)
