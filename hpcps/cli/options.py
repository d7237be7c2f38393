"""The flags that several commands share, and the split of a command line into flags and program.

Everything from the program on belongs to the program, even words that look like hpcps flags. An unknown flag is an
error that suggests the nearest one; abbreviations are not accepted.
"""

from __future__ import annotations

import argparse
import copy
import difflib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcps.core import settings
from hpcps.core.config import DEFAULT_DIR
from hpcps.core.paths import user_path
from hpcps.core.setting_values import SWITCHES
from hpcps.errors import ConfigError

if TYPE_CHECKING:
    from hpcps.launch.layout import Layout
    from hpcps.launch.slurm import Node

__all__ = [
    "EVERYDAY_FLAGS",
    "HELP_FLAGS",
    "LAUNCHER_HELP",
    "Request",
    "TieredParser",
    "add_flags",
    "add_launcher_flags",
    "add_output_directory",
    "add_run_directory",
    "read_count",
    "read_request",
    "requeue_defaults",
    "split_arguments",
]

LAUNCHER_HELP = "launcher to use; default: srun in a Slurm allocation if it supports this MPI, else mpirun"

_SETTING_FLAGS = (
    ("--server-num", "server_num", "N"),
    ("--worker-num", "worker_num", "N"),
    ("--heterogeneous", "heterogeneous", "[on|off]"),
    ("--ddp", "ddp", "[on|off]"),
    ("--loss", "loss", "auto|mean|sum"),
    ("--sync-mode", "sync_mode", "MODE"),
    ("--sync-group-size", "sync_group_size", "N"),
    ("--local-steps", "local_steps", "N|auto|off"),
    ("--worker-endpoints", "worker_endpoints", "HOST[:PORT],..."),
    ("--server-endpoints", "server_endpoints", "HOST[:PORT],..."),
    ("--overlap", "overlap", "0|1"),
    ("--optimizer-on", "optimizer_on", "auto|workers|servers"),
    ("--seed", "seed", "N"),
    ("--precision", "precision", "bf16,fp16,..."),
    ("--emulate-speeds", "emulate.speeds", "3:2:1:1"),
    ("--emulate-sample-s", "emulate.sample_s", "SECONDS"),
    ("--emulate-server-bytes-per-s", "emulate.server_bytes_per_s", "1e8:25e6"),
    ("--emulate-script", "emulate.script", "300:0=1,400:s1=25e6"),
    ("--emulate-trace", "emulate.trace", "FILE"),
    ("--capacity-prior", "capacity.prior", "3:2:1:1"),
    ("--comm-mode", "comm.mode", "MODE"),
    ("--compression", "compression.rules", "[PATTERN=]CODEC,..."),
    ("--log-dir", "log.dir", "DIR"),
    ("--trace-at", "log.trace_at", "STEP,..."),
    ("--tensorboard", "log.tensorboard", "DIR"),
    ("--wandb", "log.wandb", "PROJECT"),
    ("--mlflow", "log.mlflow", "EXPERIMENT"),
    ("--prometheus", "log.prometheus", "[HOST:]PORT"),
    ("--fault-tolerant", "fault_tolerant", "[on|off]"),
    ("--checkpoint-dir", "checkpoint.dir", "DIR"),
    ("--checkpoint-every", "checkpoint.every", "10min|500"),
    ("--start-from", "checkpoint.start_from", "PATH"),
    ("--replicas", "checkpoint.replicas", "N"),
    ("--time-limit", "checkpoint.time_limit", "2h"),
)
_BARE_IS_ON = ("--ddp", "--heterogeneous", "--fault-tolerant")
_LAUNCH_ONLY = ("--num-ranks", "--dry-run", "--restarts", "--launcher", "--requeue")
_SHORT = {"-n": "--num-ranks", "-h": "--help", "-r": "--redirects", "-t": "--tee"}

HELP_FLAGS = ("--help", "--help-all")
EVERYDAY_FLAGS = (
    "--worker-num",
    "--server-num",
    "--ddp",
    "--heterogeneous",
    "--sync-mode",
    "--compression",
    "--loss",
    "--checkpoint-dir",
    "--restarts",
    "--log-dir",
)
"""The flags that most jobs get by with."""


# Two levels of help for the commands that take the settings' flags: ``--help`` and ``--help-all``.


class TieredParser(argparse.ArgumentParser):
    """A parser whose ``--help`` lists only the ``everyday`` flags. Other arguments are argparse's."""

    def __init__(self, *, everyday: Collection[str] = EVERYDAY_FLAGS, **options: Any) -> None:
        super().__init__(allow_abbrev=False, **options)
        self._everyday = {*everyday, *HELP_FLAGS}
        self.add_argument("--help-all", action=_HelpAll, nargs=0, help="show all flags and exit")

    def format_help(self) -> str:
        short = copy.copy(self)
        short._action_groups = []
        for group in map(copy.copy, self._action_groups):
            group._group_actions = [each for each in group._group_actions if self._everyday & {*each.option_strings}]
            if group._group_actions:
                short._action_groups.append(group)
        return argparse.ArgumentParser.format_help(short)


class _HelpAll(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object, **__: object) -> None:
        print(argparse.ArgumentParser.format_help(parser), end="")
        parser.exit()


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A parsed and validated command line.

    Args:
        layers: the settings file, if any, then the command line.
        resolved: these layers applied to the defaults; the script's own settings are not known yet.
        flags: the flags to forward to ``hpcps run``, normalized to ``--flag=value``.
        program: the script or ``-m module``, and its arguments.
        show_config: only print the settings.
        num_ranks: ranks to launch; 0 if not given.
        dry_run: only print the command.
        restarts: how often a failed job is restarted.
        launcher: ``srun`` or ``mpirun``; empty: detect it.
        requeue: requeue the Slurm job after it has saved a checkpoint and stopped.
        restarts_always: restart even if the script fails again without progress, as torchrun does.
        variables: what the ranks get in their environment.
        may_overcommit: the ranks may exceed the tasks of a Slurm job, which for torchrun has one per node.
        defaults: settings that the launch has given other defaults.
        nodes: the nodes of the enclosing Slurm job.
        hosts: all that the job may use, spare ones included; empty if only the launcher knows them.
        launch_names: the launcher's name for the host of each endpoint, once they are checked.
        min_hosts: the fewest hosts with workers, by ``--nnodes``; 0 if not given.
        layout: the hosts of the ranks; None: the endpoints or the launcher decide.
        follows_loss: the previous attempt has lost a host, and may still hold its resources in Slurm.
    """

    layers: tuple[settings.Layer, ...]
    resolved: settings.Resolved
    flags: tuple[str, ...]
    program: tuple[str, ...]
    show_config: bool
    num_ranks: int
    dry_run: bool
    restarts: int
    launcher: str
    requeue: bool
    restarts_always: bool = False
    variables: Mapping[str, str] = field(default_factory=dict)
    may_overcommit: bool = False
    defaults: settings.Layer = field(default_factory=partial(settings.Layer, source="", values={}))
    nodes: tuple[Node, ...] = ()
    hosts: tuple[str, ...] = ()
    launch_names: Mapping[str, str] = field(default_factory=dict)
    min_hosts: int = 0
    layout: Layout | None = None
    follows_loss: bool = False


def requeue_defaults(job: str = "JOBID") -> dict[str, str]:
    """The defaults that ``--requeue`` gives to the settings of a Slurm job; without its id, as help shows them."""
    return {"heterogeneous": "on", "log.dir": f"hpcps-run-{job}", "checkpoint.default_dir": f"hpcps-checkpoints-{job}"}


def add_launcher_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags of a command that starts its own ranks."""
    parser.add_argument(
        "-n", "--num-ranks", metavar="N", help="total ranks; default: servers plus workers, or the Slurm job's tasks"
    )
    parser.add_argument("--launcher", type=str.lower, choices=("srun", "mpirun"), help=LAUNCHER_HELP)


def add_output_directory(parser: argparse.ArgumentParser, name: str) -> None:
    """Add ``--out``, with ``name`` as its default."""
    parser.add_argument("--out", metavar="DIR", type=user_path, default=name, help=f"output directory; default: {name}")


def add_run_directory(parser: argparse.ArgumentParser) -> None:
    """Add the optional argument that names the log directory of a run."""
    parser.add_argument(
        "run",
        metavar="RUN",
        type=user_path,
        nargs="?",
        default=DEFAULT_DIR,
        help=f"the run's --log-dir; default: {DEFAULT_DIR}",
    )


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add the shared flags. Their help texts are the docs of the settings."""
    for flag, setting, metavar in _SETTING_FLAGS:
        text = settings.SETTINGS[setting].doc.replace("%", "%%")
        if flag in _BARE_IS_ON:
            text += "; without a value: on"
        # One list holds all assignments, so that the later of two flags wins.
        parser.add_argument(flag, action="append", dest="set", type=partial(_pair, setting), metavar=metavar, help=text)
    parser.add_argument("--no-heterogeneous", action="store_true", help="same as --heterogeneous=off")
    parser.add_argument("--config", metavar="FILE.toml", help="settings file of at most 1 MiB; default: $HPCPS_CONFIG")
    parser.add_argument(
        "--set",
        action="append",
        type=settings.parse_assignment,
        metavar="NAME=VALUE",
        help="set any setting, such as comm.mode=rma; may be repeated",
    )
    parser.add_argument("--show-config", action="store_true", help="print all settings with their sources and exit")


def _pair(name: str, value: str) -> tuple[str, str]:
    return name, value


def split_arguments(parser: argparse.ArgumentParser, arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split a command line into flags, each normalized to ``--flag=value``, and the program with its arguments.

    The program starts at the first word that is neither a flag nor a flag's value, at ``-m``, or after ``--``.

    Raises:
        ConfigError: a flag is unknown (names the nearest), lacks its value, or has an unexpected one.
    """
    takes_value = {
        flag: action.nargs != 0 for action in parser._actions for flag in action.option_strings if flag[:2] == "--"
    }
    flags: list[str] = []
    rest = list(arguments)
    while rest and rest[0].startswith("-") and rest[0] != "-m":
        word = rest.pop(0)
        if word == "--":
            break
        flag, equals, value = _canonical(word).partition("=")
        if flag not in takes_value:
            raise _unknown(word.partition("=")[0], list(takes_value), parser.prog)
        if flag in _BARE_IS_ON and not equals:
            value = rest.pop(0) if rest and rest[0].lower() in SWITCHES else "on"
        elif takes_value[flag] and not equals:
            if not rest:
                raise ConfigError(f"cannot accept flag {word!r}: no value, need one; write {word}=VALUE")
            value = rest.pop(0)
        elif not takes_value[flag] and equals:
            raise ConfigError(f"cannot accept flag {word!r}: got {value!r}, it takes no value; write {flag}")
        if flag == "--no-heterogeneous":
            flag = "--heterogeneous"
            value = "off"
        flags.append(f"{flag}={value}" if takes_value[flag] else flag)
    return flags, rest


def _canonical(word: str) -> str:
    """A flag in its documented long form with hyphens; its value is unchanged."""
    if not word.startswith("--"):
        short = word[:2]
        value = word[2:]
        return _SHORT.get(short, word[:1]) + (f"={value.removeprefix('=')}" if value else "")
    flag, equals, value = word.partition("=")
    return flag.replace("_", "-") + equals + value


def _unknown(flag: str, known: Sequence[str], prog: str) -> ConfigError:
    name = flag.replace("_", "-")
    longer = [each for each in known if each.startswith(name)]
    near = longer if len(longer) == 1 else difflib.get_close_matches(name, known, n=1, cutoff=0.6)
    if name == "--nproc-per-node" and "--worker-num" in known:
        near = ["--worker-num"]
    hint = f"nearest is {near[0]}; write that" if near else "no similar flag exists; remove it"
    return ConfigError(f"cannot accept flag {flag!r}: unknown, {hint}, or see {prog} --help-all")


def read_request(parser: argparse.ArgumentParser, arguments: Sequence[str], environ: Mapping[str, str]) -> Request:
    """Parse the words after the command name. Prints and exits only for ``--help`` and ``--help-all``.

    Raises:
        ConfigError: a flag, a setting or the settings file is invalid.
    """
    from hpcps.launch.slurm import settings_of

    flags, program = split_arguments(parser, arguments)
    flags = list(map(_with_profile, flags))
    parsed = parser.parse_args(flags)
    own = settings.Layer(source=settings.COMMAND_LINE, values=dict(parsed.set or []))
    from_file = settings.file_layers(parsed.config, environ)
    layers = (*from_file, own)
    passed = [flag for flag in flags if flag.partition("=")[0] not in _LAUNCH_ONLY]
    if from_file and parsed.config is None:
        passed.insert(0, f"--config={from_file[0].source.removeprefix('file ')}")
    return Request(
        layers=layers,
        resolved=settings.resolve((settings.nested_layer(settings.SLURM, settings_of(environ)), *layers)),
        flags=tuple(passed),
        program=tuple(program),
        show_config=parsed.show_config,
        num_ranks=read_count("launch {} ranks", getattr(parsed, "num_ranks", None), least=1),
        dry_run=getattr(parsed, "dry_run", False),
        restarts=read_count("restart a job {} times", getattr(parsed, "restarts", None), least=0),
        launcher=getattr(parsed, "launcher", None) or "",
        requeue=getattr(parsed, "requeue", False),
    )


def _with_profile(flag: str) -> str:
    """Replace a profile file by the speeds in it, so that other hosts do not need the file."""
    name, _, value = flag.partition("=")
    if name != "--capacity-prior" or not value.endswith(".json"):
        return flag
    from hpcps.telemetry.profile import read_profile

    return f"{name}={read_profile(Path(value)).prior}"


def read_count(what: str, text: str | None, *, least: int) -> int:
    """The value of a flag that is a whole number, or 0 if the flag is absent."""
    if text is None:
        return 0
    if not (text.isascii() and text.isdigit() and int(text) >= least):
        raise ConfigError(f"cannot {what.format(repr(text))}: need an integer of at least {least}; write for example 4")
    return int(text)
