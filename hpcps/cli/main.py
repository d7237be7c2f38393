"""The ``hpcps`` command: dispatches to a subcommand. Help loads no heavy dependency."""

from __future__ import annotations

import argparse
import difflib
import importlib
import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

import hpcps
from hpcps.errors import ConfigError, HpcpsError

__all__ = ["COMMANDS", "main"]


COMMANDS: Mapping[str, str] = MappingProxyType(
    {
        "demo": "compare hpcps with torch DDP on a small example",
        "compare": "time the first batches of your script with plain DDP and with hpcps",
        "run": "run a script as one rank, directly or under mpirun or srun",
        "launch": "start a script on several ranks",
        "sbatch": "write and submit a Slurm batch job for a script",
        "doctor": "check that all hosts are set up to train together",
        "probe": "measure throughput, bandwidth and memory on the first steps of a script",
        "plan": "forecast the throughput of DDP and of each mode before a job is submitted",
        "ckpt": "list and verify checkpoints, and export them for plain PyTorch",
        "report": "diagnose the bottleneck of a run, and write an HTML report",
        "top": "monitor a run in the terminal",
        "trace": "write a timeline of a dozen steps for Perfetto",
    }
)
"""One help line per command. The module of the same name has a ``main`` that takes the remaining words."""


def _parser() -> argparse.ArgumentParser:
    width = max(map(len, COMMANDS))
    listing = "\n".join(f"  {name:<{width}}  {text}" for name, text in COMMANDS.items())
    parser = argparse.ArgumentParser(
        prog="hpcps",
        usage="hpcps [--help] [--version] command ...",
        description="Train a PyTorch script on heterogeneous workers, with parameter servers over MPI.",
        epilog=f"commands:\n{listing}\n\nhpcps COMMAND --help shows its flags; where it omits some, use --help-all.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--help-all", action="help", help=argparse.SUPPRESS)
    parser.add_argument("--version", action="store_true", help="print the version")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line.

    Args:
        argv: the words after ``hpcps``; None: those of ``sys.argv``.

    Returns: the exit code; 2 for an invalid command line.
    """
    words = list(sys.argv[1:] if argv is None else argv)
    if words and words[0] in COMMANDS:
        from hpcps.launch.arguments import decode

        run: Callable[[Sequence[str]], int] = importlib.import_module(f"hpcps.cli.{words[0]}").main
        try:
            words[1:] = decode(words[1:])
        except ConfigError as error:
            print(f"hpcps {words[0]}: {error}", file=sys.stderr)
            return 2
        if words[0] == "run":  # the script's own exceptions, a broken pipe included, must propagate
            return run(words[1:])
        try:
            code = run(words[1:])
            sys.stdout.flush()
            return code
        except HpcpsError as error:
            print(f"hpcps {words[0]}: {error}", file=sys.stderr)
            return 2 if isinstance(error, ConfigError) else 1
        except KeyboardInterrupt:
            return 128 + signal.SIGINT
        except BrokenPipeError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes stdout again at exit
            return 1
    parser = _parser()
    if words and not words[0].startswith("-"):
        near = difflib.get_close_matches(words[0], COMMANDS, n=1, cutoff=0.5)
        hint = f"write hpcps {near[0]}" if near else f"write hpcps run {shlex.quote(words[0])} to run a script"
        commands = " or ".join(COMMANDS)
        print(f"hpcps: cannot run command {words[0]!r}: unknown, need {commands}; {hint}", file=sys.stderr)
        return 2
    if parser.parse_args(words).version:
        print(f"hpcps {hpcps.__version__}")
        return 0
    parser.print_help()
    return 0
