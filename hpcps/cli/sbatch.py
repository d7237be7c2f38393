"""``hpcps sbatch``: write the batch script of a training job, and submit it.

It takes the flags of ``hpcps launch`` and of Slurm's sbatch. The script resembles those in ``jobs/``. It does not
repeat the allocation, which ``hpcps launch`` reads from the environment.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from hpcps.cli.options import (
    EVERYDAY_FLAGS,
    LAUNCHER_HELP,
    TieredParser,
    add_flags,
    read_request,
    requeue_defaults,
    split_arguments,
)
from hpcps.cli.run import check_program, program_words
from hpcps.cli.script_kind import warn_of_torchrun_script
from hpcps.cli.torchrun_flags import take_torchrun_flags
from hpcps.core.paths import absolute_path
from hpcps.errors import ConfigError, LaunchError

__all__ = ["main", "make_parser"]

_COMMON_FLAGS = (
    ("--partition", "NAMES", "partitions that may run the job"),
    ("--ntasks", "N", "number of tasks; without GPUs, each is a server or a worker"),
    ("--gpus", "[TYPE:]N", "total GPUs; each gets one worker"),
    ("--cpus-per-gpu", "N", "CPUs for each GPU; default: the site's, or {cpus_per_gpu}"),
    ("--time", "TIME", "time limit in Slurm's format, HOURS:MINUTES:SECONDS"),
)
"""The flags of sbatch that the help lists. Slurm's manual describes the others."""
_JOB_DEFAULTS = (
    ("--log-dir", "log.dir", "directory for per-rank logs and events"),
    ("--checkpoint-dir", "checkpoint.default_dir", "where a native script saves and resumes"),
    ("--heterogeneous", "heterogeneous", "give faster workers larger local batches"),
)
_PROFILE = ("--capacity-prior", ".json")
_OTHER = "--slurm"
_OWN = ("--dry-run", "--test-only", "--wait", "--job-name", "--requeue")
"""Flags that are passed neither to Slurm as directives nor to ``hpcps launch``."""
_OF_ENCLOSING_JOB = re.compile(
    r"SLURM(?!_(CONF|CONF_SERVER|CLUSTERS|JWT|HINT)$)|SRUN_|PMI2?_|PMIX_(?!MCA_|INSTALL_)"
    r"|(CUDA|HIP|ROCR)_VISIBLE_DEVICES$|GPU_DEVICE_ORDINAL$|ZE_AFFINITY_MASK$"
)
"""The variables that describe the job in which this command runs; the exceptions configure Slurm and PMIx.

sbatch exports them, and Slurm overwrites only those that the new job's flags imply. A remaining ``SLURM_NTASKS=1`` of
an interactive shell would start one process for all GPUs.
"""
_CPUS_PER_GPU = 4
"""CPUs for the script, the progress thread and two DataLoader workers. Slurm's default is one CPU per task."""
_CPU_FLAGS = ("--cpus-per-", "--exclusive", "--mincpus", "--tres-per-task", "--ntasks-per-gpu", "--overcommit")
_UNPRINTABLE = re.compile("[\x00-\x08\x0a-\x1f\x7f\x85\u2028\u2029\ud800-\udfff]")
"""Line breaks, other control characters except the tab, and bytes that are not text."""
_WITH_VALUE = tuple(
    f"--{name}"
    for name in """
    account acctg-freq array batch bb bbf begin chdir cluster-constraint clusters comment constraint container
    container-id core-spec cores-per-socket cpu-freq cpus-per-gpu cpus-per-task deadline delay-boot dependency
    distribution error exclude export export-file extra extra-node-info gid gpu-bind gpu-freq gpus gpus-per-node
    gpus-per-socket gpus-per-task gres gres-flags hint input job-name kill-on-invalid-dep licenses mail-type mail-user
    mcs-label mem mem-bind mem-per-cpu mem-per-gpu mincpus network nodefile nodelist nodes ntasks ntasks-per-core
    ntasks-per-gpu ntasks-per-node ntasks-per-socket open-mode output partition power prefer priority profile qos
    reservation resources segment signal sockets-per-node switches thread-spec threads-per-core time time-min tmp
    tres-bind tres-per-task uid wait-all-nodes wckey wrap
    """.split()  # noqa: SIM905
)
_SWITCHES = tuple(
    f"--{name}"
    for name in """
    consolidate-segments contiguous exclusive get-user-env hold ignore-pbs nice no-kill no-requeue oom-kill-step
    overcommit oversubscribe parsable propagate quiet reboot requeue resv-ports spread-job spread-segments stepmgr
    test-only use-min-nodes verbose wait
    """.split()  # noqa: SIM905
)
"""Flags without a value, or with an optional one after ``=``."""

_SHORT = {
    "A": "account", "a": "array", "B": "extra-node-info", "b": "begin", "C": "constraint", "c": "cpus-per-task",
    "D": "chdir", "d": "dependency", "e": "error", "F": "nodefile", "G": "gpus", "H": "hold", "i": "input",
    "J": "job-name", "k": "no-kill", "L": "licenses", "M": "clusters", "N": "nodes", "n": "ntasks", "O": "overcommit",
    "o": "output", "p": "partition", "Q": "quiet", "q": "qos", "S": "core-spec", "s": "oversubscribe", "t": "time",
    "v": "verbose", "W": "wait", "w": "nodelist", "x": "exclude",
}  # fmt: skip
"""``-m`` is missing: it names a Python module."""
_PATHS = ("--bbf", "--chdir", "--container", "--error", "--export-file", "--input", "--nodefile", "--output")
"""Slurm does not expand ``~`` in these."""


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = TieredParser(
        everyday=(*EVERYDAY_FLAGS, "--partition", "--ntasks", "--gpus", "--time", "--dry-run"),
        prog="hpcps sbatch",
        usage="hpcps sbatch [flags] [: flags of more nodes] script.py [arguments]",
        description="Write a Slurm batch script and submit it. A native script is checkpointed, requeued and resumed"
        " at the time limit and on preemption. A DDP script must save and load its own checkpoints.",
        epilog="For several kinds of nodes, separate their flags with a colon, as for sbatch. If the first kind has no"
        " GPUs, it runs the servers. Each GPU gets one worker. Example: hpcps sbatch -p gpu --gpus=a100:4 : -p gpu"
        " --gpus=v100:8 train.py",
    )
    slurm = parser.add_argument_group(
        "flags of Slurm's sbatch", "sbatch's other flags and its short forms are passed on too, except --wrap and -m."
    )
    for flag, metavar, text in _COMMON_FLAGS:
        slurm.add_argument(flag, metavar=metavar, help=text.format(cpus_per_gpu=_CPUS_PER_GPU))
    for flag in (*_WITH_VALUE, *_SWITCHES):
        if flag not in (*(row[0] for row in _COMMON_FLAGS), *_OWN):
            slurm.add_argument(flag, help=argparse.SUPPRESS)  # so that a typo gets a suggestion
    slurm.add_argument(_OTHER, metavar="FLAG", action="append", help="give sbatch a flag unknown to hpcps")
    parser.add_argument("--job-name", metavar="NAME", help="Slurm job name; default: the script's name")
    parser.add_argument("-n", "--num-ranks", metavar="N", help="total ranks; same as --ntasks")
    parser.add_argument(
        "--restarts", metavar="N", help="restart a failed job up to N times, without nodes that were lost"
    )
    parser.add_argument(
        "--nnodes", metavar="N|MIN:MAX", help="nodes with workers, as for torchrun; other nodes are spares"
    )
    parser.add_argument("--nproc-per-node", metavar="N|gpu|cpu|auto", help="workers on each node, as for torchrun")
    parser.add_argument("--launcher", choices=("srun", "mpirun"), help=LAUNCHER_HELP)
    parser.add_argument("--wait", action="store_true", help="wait for the job to end, and return its exit code")
    parser.add_argument("--dry-run", action="store_true", help="print the batch script without submitting it")
    parser.add_argument("--test-only", action="store_true", help="only ask Slurm when the job would start")
    add_flags(parser)
    for flag, setting, text in _JOB_DEFAULTS:
        parser._option_string_actions[flag].help = f"{text}; default: {requeue_defaults()[setting]}"
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command with the words after ``sbatch``.

    Returns: the exit code of Slurm's sbatch.
    """
    if "SLURM_JOB_ID" in environ:
        environ = {name: value for name, value in environ.items() if not _OF_ENCLOSING_JOB.match(name)}
    text, how = _script(arguments, environ)
    if "--dry-run" in how:
        print(text, end="")
        return 0
    if shutil.which("sbatch") is None:
        raise LaunchError("cannot submit: no sbatch in PATH; load the site's Slurm module, or see --dry-run")
    words = ["sbatch", *(flag for flag in how if flag in ("--test-only", "--wait"))]
    return subprocess.run(words, input=text, text=True, check=False, env=environ).returncode


def _script(arguments: Sequence[str], environ: Mapping[str, str]) -> tuple[str, list[str]]:
    """The batch script, and the flags that say what to do with it."""
    from hpcps.cli.implied_flags import is_ddp_implied
    from hpcps.launch.slurm import has_cpus_per_gpu

    components, flags, program = _split(arguments)
    how = [flag for flag in flags if flag.partition("=")[0] in _OWN]
    flags = [flag for flag in flags if flag not in how]
    if directory := _last("--chdir", components[0]):
        flags, program = _for_directory(directory, flags, program)
    request = read_request(make_parser(), [*flags, "--", *program], environ)
    if request.show_config:
        raise ConfigError("cannot show the settings of a job before it runs; use hpcps launch --show-config")
    check_program(request.program, "hpcps sbatch")
    config = request.resolved.config
    if config.worker_num and len(components) == 1 and not _has_task_count(components[0]):
        has_gpu_each = _last("--gpus-per-task", components[0]).rpartition(":")[2] == "1"
        components[0] += (f"--ntasks={config.worker_num + (0 if has_gpu_each else config.server_num)}",)
    _check_components(components)
    if not all(_has_task_count(each) or _last("--nodes", each) or _asks_for_gpus(each) for each in components):
        raise ConfigError(
            "cannot write the script: the number of ranks is not known; pass --worker-num, or --ntasks, or --gpus"
        )
    for index, each in enumerate(components):
        components[index] += _cpu_flags(each, has_site_default=has_cpus_per_gpu)
        if request.restarts and not any(flag.startswith("--no-kill") for flag in each):
            components[index] += ("--no-kill",)
    script = request.program[1] if request.program[0] == "-m" else Path(request.program[0]).stem
    _warn_of_shared_checkpoints(components, config.checkpoint.dir)
    if not (config.ddp or is_ddp_implied(request, take_torchrun_flags(make_parser(), flags)[0])):
        warn_of_torchrun_script(request.program, "hpcps sbatch")
    command = [sys.executable, "-m", "hpcps", "launch", "--requeue", *flags, *program_words(request.program)]
    return _script_of(_last("--job-name", how) or script, components, command), how


def _check_components(components: Sequence[Sequence[str]]) -> None:
    """Refuse a colon too many, and two kinds of GPUs without one between them: Slurm would keep only the last."""
    example = "--gpus=a100:4 : --gpus=v100:8, with spaces around the colon"
    for number, flags in enumerate(components, 1):
        if not flags and len(components) > 1:
            raise ConfigError(
                f"cannot write the script: kind {number} of the nodes has no flags of Slurm; remove a colon, or write"
                f" for example {example}"
            )
        for name in ("--gpus", "--gpus-per-node"):
            values = [flag.partition("=")[2] for flag in flags if flag.startswith(f"{name}=")]
            if len({value.partition(":")[0] for value in values if ":" in value}) > 1:
                raise ConfigError(
                    f"cannot ask for {' and '.join(values)} by {name} twice: Slurm keeps only the last; write {example}"
                )


def _split(arguments: Sequence[str]) -> tuple[list[tuple[str, ...]], list[str], list[str]]:
    """Split a command line into the directives of each component, the other flags, and the program."""
    parser = make_parser()
    rest = list(arguments)
    components: list[tuple[str, ...]] = [()]
    flags: list[str] = []
    while rest and rest[0] not in ("-m", "--") and (rest[0] == ":" or rest[0].startswith("-")):
        if rest[0] == ":":
            components = [*components, ()]
            rest = rest[1:]
            continue
        flag, rest = _read_flag(rest)
        is_slurm = bool(flag)
        if not flag:
            flag, rest = _read_other_flag(parser, rest)
        name, _, value = flag.partition("=")
        if name == "--wrap":
            raise ConfigError("cannot accept flag '--wrap': hpcps sbatch writes the command; name a Python script")
        if name == _OTHER:
            if not value.startswith("-"):
                raise ConfigError(f"cannot accept {name}={value!r}: need a flag of sbatch; write {name}=--exclusive")
            components[-1] += (value,)
        elif name == "--num-ranks":
            components[-1] += (f"--ntasks={value}",)
        elif is_slurm and name not in _OWN:
            components[-1] += (flag,)
        else:
            flags.append(flag)
    return components, flags, rest[1:] if rest[:1] == ["--"] else rest


def _read_other_flag(parser: argparse.ArgumentParser, words: list[str]) -> tuple[str, list[str]]:
    """The first flag, which is not one of sbatch's, and the words after it."""
    count = 1 if words[0] != _OTHER and "".join(words[1:2]).startswith("-") else 2
    try:
        (flag,), left = split_arguments(parser, words[:count])
    except ConfigError as error:
        is_known = words[0].partition("=")[0].replace("_", "-") in parser._option_string_actions
        hint = "" if is_known else f"; if your site's sbatch has this flag, write {_OTHER}={words[0]}"
        raise ConfigError(f"{error}{hint}") from None
    return flag, [*left, *words[count:]]


def _last(name: str, flags: Sequence[str]) -> str:
    """The value of a flag; the later of two wins."""
    return next((flag.partition("=")[2] for flag in reversed(flags) if flag.startswith(f"{name}=")), "")


def _for_directory(directory: str, flags: list[str], program: list[str]) -> tuple[list[str], list[str]]:
    """Name the files that are read at submission by absolute paths, for a job that starts in another directory."""
    from hpcps.launch.programs import is_console_script

    def locate(path: str) -> str:
        here = absolute_path(path)
        there = absolute_path(path, directory)
        return there if os.path.exists(there) and not os.path.exists(here) else here

    pairs = (flag.partition("=") for flag in flags)
    flags = [
        name + equals + (locate(value) if name == "--config" or (name, value[-5:]) == _PROFILE else value)
        for name, equals, value in pairs
    ]
    is_path = bool(program) and program[0] != "-m" and not is_console_script(program[0])
    return flags, [locate(program[0]), *program[1:]] if is_path else program


def _read_flag(words: Sequence[str]) -> tuple[str, list[str]]:
    """The first flag as ``--name`` or ``--name=value``, and the words after it; no flag if it is not one of sbatch's.

    Raises:
        ConfigError: the flag lacks its value.
    """
    word, *rest = words
    if word.startswith("--"):
        name, equals, value = word.partition("=")
        name = name.replace("_", "-")
    else:
        name = f"--{_SHORT.get(word[1:2], '')}" if word.startswith("-") else ""
        equals = "=" if word[2:] else ""
        value = word[2:].removeprefix("=")
        if name in _SWITCHES and word[2:3] not in ("", "="):  # several in one word, as in -HQ
            equals = ""
            value = ""
            rest = [f"-{word[2:]}", *rest]
    if name not in (*_WITH_VALUE, *_SWITCHES):
        return "", list(words)
    if name in _WITH_VALUE and not equals:
        if not rest:
            raise ConfigError(f"cannot accept flag {word!r}: no value, need one; write {name}=VALUE")
        equals = "="
        value = rest.pop(0)
    return name + equals + (os.path.expanduser(value) if name in _PATHS else value), rest


def _script_of(name: str, components: Sequence[Sequence[str]], command: Sequence[str]) -> str:
    """The text of the batch script: one line per directive, and one command.

    Raises:
        ConfigError: a directive has a line break or another control character.
    """
    lines = ["#!/usr/bin/env bash", _directive(f"--job-name={name}")]
    for index, component in enumerate(components):
        lines += ["#SBATCH hetjob" if index else "#SBATCH --requeue --open-mode=append"]  # later directives win
        lines += map(_directive, component)
    words = " ".join(map(_shell_word, command))
    return "\n".join([*lines, f"exec {words}", ""])


def _warn_of_shared_checkpoints(components: Sequence[Sequence[str]], directory: str) -> None:
    for component in components:
        array = _last("--array", component) or "0"
        if directory and not (array.isdigit() or array.endswith("%1")):
            print(
                f"hpcps sbatch: warning: all tasks of the array use {directory}, so they refuse or continue each"
                " other's training; leave out --checkpoint-dir, or let the script name a directory for each task",
                file=sys.stderr,
            )


def _directive(flag: str) -> str:
    """Slurm reads quotes as a shell does, except that a backslash escapes within single quotes too."""
    if _UNPRINTABLE.search(flag):
        raise ConfigError(
            f"cannot pass {flag!r} to Slurm: it has a line break or another control character, need one line of text;"
            " remove that character"
        )
    return "#SBATCH " + shlex.quote(flag.replace("\\", "\\\\"))


def _shell_word(word: str) -> str:
    """Quote a word for bash, on one line."""
    if not _UNPRINTABLE.search(word):
        return shlex.quote(word)
    plain = (chr(byte) if 32 <= byte < 127 and byte not in b"'\\" else f"\\x{byte:02x}" for byte in os.fsencode(word))
    return f"$'{''.join(plain)}'"


def _has_task_count(component: Sequence[str]) -> bool:
    """True if the flags give the number of tasks."""
    return any(flag.startswith("--ntasks") for flag in component)


def _asks_for_gpus(component: Sequence[str]) -> bool:
    """True if the flags give a number of GPUs that does not depend on the number of tasks."""
    return any(re.match(r"--gpus(-per-node)?=|--gres=(.*,)?gpu\b", flag) for flag in component)


def _cpu_flags(component: Sequence[str], *, has_site_default: Callable[[], bool]) -> tuple[str, ...]:
    """The flag that gives each GPU enough CPUs, unless the user or the site has chosen a number."""
    is_per_task = any(flag.startswith("--gpus-per-task=") for flag in component)
    is_chosen = any(flag.startswith(_CPU_FLAGS) for flag in component)
    if not (is_per_task or _asks_for_gpus(component)) or is_chosen or has_site_default():
        return ()
    return (f"--cpus-per-{'task' if is_per_task else 'gpu'}={_CPUS_PER_GPU}",)
