"""``hpcps sbatch``: write the batch script of a training job, and submit it.

It takes the flags of ``hpcps launch`` and of Slurm's sbatch. The script resembles those in ``jobs/``.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpcps.cli.options import LAUNCHER_HELP, add_flags, read_request, split_arguments
from hpcps.cli.run import check_program
from hpcps.errors import ConfigError, HpcpsError, LaunchError

__all__ = ["main", "make_parser"]

_SLURM_FLAGS = (
    ("--partition", "NAMES"),
    ("--nodes", "N"),
    ("--ntasks", "N"),
    ("--ntasks-per-node", "N"),
    ("--cpus-per-task", "N"),
    ("--gpus-per-task", "N"),
    ("--gres", "LIST"),
    ("--constraint", "FEATURES"),
    ("--mem", "SIZE"),
    ("--time", "TIME"),
    ("--account", "NAME"),
    ("--qos", "NAME"),
    ("--reservation", "NAME"),
    ("--nodelist", "HOSTS"),
    ("--exclude", "HOSTS"),
    ("--output", "FILE"),
    ("--mail-type", "EVENTS"),
    ("--mail-user", "ADDRESS"),
)
_OTHER = "--slurm"
_OWN = ("--dry-run", "--test-only", "--wait", "--job-name")
"""Flags that are passed neither to Slurm as directives nor to ``hpcps launch``."""


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = argparse.ArgumentParser(
        prog="hpcps sbatch",
        usage="hpcps sbatch [flags] [: flags of more nodes] script.py [arguments]",
        description="Write a Slurm batch script and submit it. Before its time limit and on preemption the job saves a"
        " checkpoint, requeues itself, and resumes.",
        epilog="For several kinds of nodes, separate their flags with a colon, as for sbatch; the first kind runs the"
        " servers. Example:"
        " hpcps sbatch --partition=cpu --ntasks=1 : --partition=gpu --ntasks=4 --gpus-per-task=1 train.py",
        allow_abbrev=False,
    )
    slurm = parser.add_argument_group("flags of Slurm's sbatch")
    for flag, metavar in _SLURM_FLAGS:
        slurm.add_argument(flag, metavar=metavar)
    slurm.add_argument(_OTHER, metavar="FLAG", action="append", help="any other flag, such as --slurm=--exclusive")
    parser.add_argument("--job-name", metavar="NAME", help="Slurm job name; default: the script's name")
    parser.add_argument("-n", "--num-ranks", metavar="N", help="total ranks; same as --ntasks")
    parser.add_argument("--restarts", metavar="N", help="restart a failed job up to N times")
    parser.add_argument("--launcher", choices=("srun", "mpirun"), help=LAUNCHER_HELP)
    parser.add_argument("--wait", action="store_true", help="wait for the job to end, and return its exit code")
    parser.add_argument("--dry-run", action="store_true", help="print the batch script without submitting it")
    parser.add_argument("--test-only", action="store_true", help="only ask Slurm when the job would start")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command with the words after ``sbatch``.

    Returns: the exit code of Slurm's sbatch; 2 for an invalid command line; 1 if sbatch is not installed.
    """
    try:
        text, how = _script(arguments, environ)
        if "--dry-run" in how:
            print(text, end="")
            return 0
        if shutil.which("sbatch") is None:
            raise LaunchError("cannot submit: no sbatch in PATH; load the site's Slurm module, or see --dry-run")
    except HpcpsError as error:
        print(f"hpcps sbatch: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    words = ["sbatch", *(flag for flag in how if flag in ("--test-only", "--wait"))]
    # In a shell that srun started, the job must not inherit the variables of that step.
    env = {name: value for name, value in environ.items() if not name.startswith("SLURM_STEP")}
    return subprocess.run(words, input=text, text=True, check=False, env=env).returncode


def _script(arguments: Sequence[str], environ: Mapping[str, str]) -> tuple[str, list[str]]:
    """The batch script, and the flags that say what to do with it."""
    from hpcps.launch.sbatch import JobSpec, has_task_count, script_of

    parser = make_parser()
    flags: list[str] = []
    components: list[tuple[str, ...]] = []
    rest = list(arguments)
    while True:
        found, rest = split_arguments(parser, rest)
        components.append(tuple(_for_slurm(flag) for flag in found if _is_slurm(flag)))
        flags += [flag for flag in found if not _is_slurm(flag)]
        if rest[:1] != [":"]:
            break
        del rest[0]
    how = [flag for flag in flags if flag.partition("=")[0] in _OWN]
    flags = [flag for flag in flags if flag not in how]
    request = read_request(make_parser(), [*flags, *rest], environ)
    if request.show_config:
        raise ConfigError("cannot show the settings of a job before it runs; use hpcps launch --show-config")
    check_program(request.program, "hpcps sbatch")
    config = request.resolved.config
    if config.worker_num and len(components) == 1 and not has_task_count(components[0]):
        components[0] += (f"--ntasks={config.worker_num + config.server_num}",)
    if not all(has_task_count(each) or any(flag.startswith("--nodes=") for flag in each) for each in components):
        raise ConfigError("cannot write the script: the number of ranks is not known; pass --worker-num, or --ntasks")
    named = next((flag.partition("=")[2] for flag in how if flag.startswith("--job-name=")), "")
    script = request.program[1] if request.program[0] == "-m" else Path(request.program[0]).stem
    job = JobSpec(
        name=named or script,
        components=tuple(components),
        command=(sys.executable, "-m", "hpcps"),
        flags=tuple(flags),
        program=request.program,
    )
    return script_of(job), how


def _is_slurm(flag: str) -> bool:
    name = flag.partition("=")[0]
    return name in (_OTHER, "--num-ranks") or name in dict(_SLURM_FLAGS)


def _for_slurm(flag: str) -> str:
    """The flag as sbatch spells it."""
    name, _, value = flag.partition("=")
    return value if name == _OTHER else f"--ntasks={value}" if name == "--num-ranks" else flag
