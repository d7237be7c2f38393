"""torchrun's flags in ``hpcps launch``: each one is followed, ignored with a note, or refused with a remedy."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.cli.options import read_count, split_arguments
from hpcps.errors import ConfigError

__all__ = ["TorchrunFlags", "add_torchrun_flags", "take_torchrun_flags"]

_DOCUMENTED = (
    ("--nproc-per-node", "N|gpu|cpu|auto", "workers on each host; default: one per GPU"),
    (
        "--nnodes",
        "N|MIN:MAX",
        "hosts with workers, from the Slurm job or --worker-endpoints; other hosts are spares; default: 1",
    ),
    ("--standalone", "", "run on one host"),
    ("--max-restarts", "N", "restart all ranks after any failure, up to N times"),
    ("--no-python", "", "the program is a console script; optional, as hpcps detects this"),
    ("--module", "", "same as -m"),
)
_VARIABLES = {"--rdzv-id": "TORCHELASTIC_RUN_ID", "--role": "ROLE_NAME", "--master-addr": "MASTER_ADDR"}
"""Flags that only set a variable of the workers."""
_IGNORED = {
    "the ranks meet through MPI, and MASTER_PORT is chosen for them": (
        "--master-port", "--local-addr", "--rdzv-backend", "--rdzv-endpoint", "--rdzv-conf",
    ),
    "the output of all workers goes to the console": (
        "--redirects", "--tee", "--local-ranks-filter", "--duplicate-stdout-filters", "--duplicate-stderr-filters",
        "--logs-specs", "--event-log-handler",
    ),
    "MPI starts and watches the ranks": ("--monitor-interval", "--start-method", "--numa-binding"),
    "scripts get SIGTERM, SIGINT and SIGHUP, and 30 s to end": ("--signals-to-handle", "--shutdown-timeout"),
}  # fmt: skip
"""Flags that do not change what a script computes, by the reason why they are not needed."""
_WITH_VALUE = ("--node-rank", *_VARIABLES, *(flag for flags in _IGNORED.values() for flag in flags))
_SWITCHES = ("--run-path", "--virtual-local-rank")
_ALL = (*(row[0] for row in _DOCUMENTED), *_WITH_VALUE, *_SWITCHES)


@dataclass(frozen=True, slots=True, kw_only=True)
class TorchrunFlags:
    """What a command line asks for in torchrun's terms.

    Args:
        is_used: it has one of torchrun's flags, or names torchrun itself.
        per_host: the value of ``--nproc-per-node``; empty if not given.
        num_hosts: the smallest and the largest number of hosts; None if not given.
        max_restarts: None if not given.
        variables: what the workers get in their environment.
        notes: why flags are ignored.
    """

    is_used: bool = False
    per_host: str = ""
    num_hosts: tuple[int, int] | None = None
    max_restarts: int | None = None
    variables: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()


def add_torchrun_flags(parser: argparse.ArgumentParser) -> None:
    """Add all of torchrun's flags; the help lists those that have an effect on the job."""
    group = parser.add_argument_group(
        "flags of torchrun", "These flags imply --ddp, unless the script imports hpcps (other than micro_batches)."
    )
    for flag, metavar, text in _DOCUMENTED:
        if metavar:
            group.add_argument(flag, metavar=metavar, help=f"as for torchrun: {text}")
        else:
            group.add_argument(flag, action="store_true", help=f"as for torchrun: {text}")
    for flag in (*_WITH_VALUE, *_SWITCHES):
        group.add_argument(flag, action="store_true" if flag in _SWITCHES else "store", help=argparse.SUPPRESS)


def take_torchrun_flags(
    parser: argparse.ArgumentParser, arguments: Sequence[str]
) -> tuple[TorchrunFlags, list[str], list[str]]:
    """Split a command line into torchrun's flags, the other flags, and the program.

    Raises:
        ConfigError: a flag is unknown or invalid, or asks for something that hpcps does not do.
    """
    flags, program = split_arguments(parser, arguments)
    names_torchrun = is_module = False
    while program:
        if length := _length_of_torchrun(program):
            names_torchrun = True
        elif program[0] == "-m" and "".join(program[1:2]).startswith("-"):  # for torchrun, -m is a switch
            length = 1
            is_module = True
        else:
            break
        more, program = split_arguments(parser, program[length:])
        flags += more
    given = {name: value for name, _, value in (flag.partition("=") for flag in flags) if name in _ALL}
    if (is_module or "--module" in given) and program[:1] != ["-m"]:
        program = ["-m", *program]
    others = [flag for flag in flags if flag.partition("=")[0] not in _ALL]
    _check(given, others, program)
    return _read(given, is_used=names_torchrun or bool(given)), others, program


def _length_of_torchrun(program: Sequence[str]) -> int:
    """The number of leading words that name torchrun itself."""
    if os.path.basename(program[0]) == "torchrun":
        return 1
    start = int(os.path.basename(program[0]).startswith("python") and not program[0].endswith(".py"))
    return start + 2 if list(program[start : start + 2]) == ["-m", "torch.distributed.run"] else 0


def _check(given: Mapping[str, str], others: Sequence[str], program: Sequence[str]) -> None:
    if given.get("--node-rank", "0") != "0":
        raise ConfigError(
            f"cannot accept --node-rank={given['--node-rank']}: one hpcps launch starts the ranks of all hosts; run it"
            " once, without --node-rank, in a Slurm job or with --worker-endpoints HOST,HOST,..."
        )
    if "--virtual-local-rank" in given:
        raise ConfigError(
            "cannot accept --virtual-local-rank: hpcps does not hide GPUs from a worker; leave it out and use"
            " LOCAL_RANK as the GPU's index, or give each task one GPU with Slurm's --gpus-per-task=1"
        )
    if "--no-python" in given and program[:1] == ["-m"]:
        raise ConfigError("cannot accept --no-python with -m: a module needs Python; leave out one of them")
    if "--max-restarts" in given and any(flag.startswith("--restarts=") for flag in others):
        raise ConfigError(
            "cannot accept both --max-restarts and --restarts; keep --max-restarts to restart after any failure, or"
            " --restarts to give up when a script fails again without a new checkpoint"
        )


def _read(given: Mapping[str, str], *, is_used: bool) -> TorchrunFlags:
    per_host = given.get("--nproc-per-node")
    if per_host is not None and not re.fullmatch(r"0*[1-9][0-9]*|gpu|xpu|cpu|auto", per_host):
        raise ConfigError(
            f"cannot start {per_host!r} workers on a host: need an integer of at least 1, gpu, cpu or auto; write for"
            " example --nproc-per-node=4"
        )
    restarts = given.get("--max-restarts")
    ignored = {reason: [flag for flag in flags if flag in given] for reason, flags in _IGNORED.items()}
    return TorchrunFlags(
        is_used=is_used,
        per_host=per_host or "",
        num_hosts=_num_hosts(given.get("--nnodes"), is_standalone="--standalone" in given),
        max_restarts=None if restarts is None else read_count("restart a job {} times", restarts, least=0),
        variables={name: given[flag] for flag, name in _VARIABLES.items() if flag in given},
        notes=tuple(f"ignoring {', '.join(flags)}: {reason}" for reason, flags in ignored.items() if flags),
    )


def _num_hosts(text: str | None, *, is_standalone: bool) -> tuple[int, int] | None:
    if text is None:
        return (1, 1) if is_standalone else None
    found = re.fullmatch("([0-9]+)(?::([0-9]+))?", text)
    least, most = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
    if not 1 <= least <= most:
        raise ConfigError(
            f"cannot run on {text!r} hosts: need N or MIN:MAX with 1 <= MIN <= MAX; write for example --nnodes=2"
        )
    if is_standalone and least > 1:
        raise ConfigError(f"cannot run on {text} hosts with --standalone, which means one host; leave out --standalone")
    return (1, 1) if is_standalone else (least, most)
