"""Two levels of help for the commands that take the settings' flags: ``--help`` and ``--help-all``."""

from __future__ import annotations

import argparse
import copy
from collections.abc import Collection
from typing import Any

__all__ = ["EVERYDAY_FLAGS", "HELP_FLAGS", "TieredParser"]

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
