"""Reads the flags of Slurm's sbatch from a command line. Their values are left for Slurm to check."""

from __future__ import annotations

import os
from collections.abc import Sequence

from hpcps.errors import ConfigError

__all__ = ["SWITCHES", "WITH_VALUE", "read_flag"]

WITH_VALUE = tuple(
    f"--{name}"
    for name in """
    account acctg-freq array batch bb bbf begin chdir cluster-constraint clusters comment constraint container
    container-id core-spec cores-per-socket cpu-freq cpus-per-gpu cpus-per-task deadline delay-boot dependency
    distribution error exclude export export-file extra extra-node-info gid gpu-bind gpu-freq gpus gpus-per-node
    gpus-per-socket gpus-per-task gres gres-flags hint input job-name kill-on-invalid-dep licenses mail-type mail-user
    mcs-label mem mem-bind mem-per-cpu mem-per-gpu mincpus network nodefile nodelist nodes ntasks ntasks-per-core
    ntasks-per-gpu ntasks-per-node ntasks-per-socket open-mode output partition power prefer priority profile qos
    reservation segment signal sockets-per-node switches thread-spec threads-per-core time time-min tmp tres-bind
    tres-per-task uid wait-all-nodes wckey wrap
    """.split()  # noqa: SIM905
)
SWITCHES = tuple(
    f"--{name}"
    for name in """
    contiguous exclusive get-user-env hold ignore-pbs nice no-kill no-requeue overcommit oversubscribe parsable
    propagate quiet reboot requeue spread-job test-only use-min-nodes verbose wait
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
