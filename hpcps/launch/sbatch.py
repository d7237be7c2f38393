"""Reads sbatch's flags, and generates the batch script of a job that checkpoints, requeues and resumes. Writes no file.

``hpcps launch`` reads the allocation from the environment, so the script does not repeat it.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hpcps.errors import ConfigError

__all__ = [
    "CPUS_PER_GPU",
    "SWITCHES",
    "WITH_VALUE",
    "JobSpec",
    "asks_for_gpus",
    "cpu_flags",
    "doubts_about",
    "has_task_count",
    "read_flag",
    "script_of",
]

CPUS_PER_GPU = 4
"""CPUs for the script, the progress thread and two DataLoader workers. Slurm's default is one CPU per task."""
_CPU_FLAGS = ("--cpus-per-", "--exclusive", "--mincpus", "--tres-per-task", "--ntasks-per-gpu", "--overcommit")
_UNPRINTABLE = re.compile("[\x00-\x08\x0a-\x1f\x7f\x85\u2028\u2029\ud800-\udfff]")
"""Line breaks, other control characters except the tab, and bytes that are not text."""
WITH_VALUE = tuple(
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
SWITCHES = tuple(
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


def read_flag(words: Sequence[str]) -> tuple[str, list[str]]:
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
        if name in SWITCHES and word[2:3] not in ("", "="):  # several in one word, as in -HQ
            equals = ""
            value = ""
            rest = [f"-{word[2:]}", *rest]
    if name not in (*WITH_VALUE, *SWITCHES):
        return "", list(words)
    if name in WITH_VALUE and not equals:
        if not rest:
            raise ConfigError(f"cannot accept flag {word!r}: no value, need one; write {name}=VALUE")
        equals = "="
        value = rest.pop(0)
    return name + equals + (os.path.expanduser(value) if name in _PATHS else value), rest


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
    """What a batch job runs, and where.

    Args:
        name: the Slurm job name.
        components: the sbatch flags of each kind of node; with several, the first one runs the servers.
        command: the command that starts hpcps.
        flags: flags for ``hpcps launch``, one word each.
        program: the script or ``-m module``, and its arguments.
    """

    name: str
    components: tuple[tuple[str, ...], ...]
    command: tuple[str, ...]
    flags: tuple[str, ...]
    program: tuple[str, ...]


def script_of(job: JobSpec) -> str:
    """The text of the batch script: one line per directive, and one command.

    Raises:
        ConfigError: a directive has a line break or another control character.
    """
    lines = ["#!/usr/bin/env bash", _directive(f"--job-name={job.name}")]
    for index, component in enumerate(job.components):
        lines += ["#SBATCH hetjob" if index else "#SBATCH --requeue --open-mode=append"]  # later directives win
        lines += map(_directive, component)
    words = " ".join(map(_shell_word, [*job.command, "launch", "--requeue", *job.flags, *job.program]))
    return "\n".join([*lines, f"exec {words}", ""])


def doubts_about(job: JobSpec, *, checkpoint_dir: str) -> list[str]:
    """A warning for each choice that Slurm accepts, but that rarely does what the user wants."""
    doubts = []
    for component in job.components:
        values = dict(flag.partition("=")[::2] for flag in component)
        array = values.get("--array", "0")
        if checkpoint_dir and not (array.isdigit() or array.endswith("%1")):
            doubts.append(
                f"all tasks of the array use {checkpoint_dir}, so they refuse or continue each other's training; leave"
                " out --checkpoint-dir, or let the script name a directory for each task"
            )
    return doubts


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


def has_task_count(component: Sequence[str]) -> bool:
    """True if the flags give the number of tasks."""
    return any(flag.startswith("--ntasks") for flag in component)


def asks_for_gpus(component: Sequence[str]) -> bool:
    """True if the flags give a number of GPUs that does not depend on the number of tasks."""
    return any(re.match(r"--gpus(-per-node)?=|--gres=(.*,)?gpu\b", flag) for flag in component)


def cpu_flags(component: Sequence[str], *, has_site_default: Callable[[], bool]) -> tuple[str, ...]:
    """The flag that gives each GPU enough CPUs, unless the user or the site has chosen a number."""
    is_per_task = any(flag.startswith("--gpus-per-task=") for flag in component)
    is_chosen = any(flag.startswith(_CPU_FLAGS) for flag in component)
    if not (is_per_task or asks_for_gpus(component)) or is_chosen or has_site_default():
        return ()
    return (f"--cpus-per-{'task' if is_per_task else 'gpu'}={CPUS_PER_GPU}",)
