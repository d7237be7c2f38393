"""Reads command lines: which Python program one runs, and whether it starts ranks. Nothing is executed."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["LauncherCall", "find_executable", "is_console_script", "is_subcommand", "launcher_call", "python_program"]

_PYTHON = r"python[\d.]*t?"
_SHEBANG = re.compile(rb"#![^\n]*python|#![^\n]*sh\n'''exec' ")
"""The second form is that of installers when the interpreter's path is long or has spaces."""
_HARMLESS_FLAGS = ("-u", "-B")
"""Flags of the interpreter that do not change what a program computes."""

_MODULES = r"torch\.distributed\.(?:run|launch)|accelerate\.commands\.(?:launch|accelerate_cli\s+launch)"
_LAUNCHER = re.compile(
    r"(?:^|[;&|(\n])\s*(?:env\s+)?(?P<variables>(?:\w+=\S*\s+)*)(?P<launcher>(?:[^\s;&|(]*/)?"
    rf"(?:torchrun|deepspeed|accelerate(?:\s+|-)launch|{_PYTHON}\s+(?:-\w+\s+)*-m\s+(?:{_MODULES})))\s+(?!--help|-h\b)"
)
_SHELL_SYNTAX = re.compile(r"[;&|<>()$`*?~#\n]")


@dataclass(frozen=True, slots=True, kw_only=True)
class LauncherCall:
    """A command line that starts ranks.

    Args:
        before: its text up to the launcher.
        rest: its text from the launcher on.
        words: the launcher and its arguments; empty if only a shell can run the text.
        variables: the assignments that precede the launcher.
    """

    before: str
    rest: str
    words: tuple[str, ...]
    variables: tuple[tuple[str, str], ...] = ()


def find_executable(name: str) -> str | None:
    """Find a command in PATH or beside the interpreter, and prefer a Python script.

    Ranks on other hosts may lack the virtual environment in PATH, and version managers put shell wrappers there.
    """
    found = [path for folder in (None, os.path.dirname(sys.executable)) if (path := shutil.which(name, path=folder))]
    return next(filter(_is_python_source, found), found[0] if found else None)


def is_console_script(name: str) -> bool:
    """True if the name is no script's path, but that of an installed Python command."""
    return not _is_script(name) and _is_python_source(find_executable(name) or "")


def python_program(words: Sequence[str]) -> tuple[str, ...] | None:
    """The script or ``-m module``, with its arguments, that a command line runs; None if it runs no such program."""
    if not words:
        return None
    name, *rest = words
    if name == "-m":
        return tuple(words) if rest else None
    if re.fullmatch(_PYTHON, os.path.basename(name)) and not os.path.isdir(name):
        while rest and rest[0] in _HARMLESS_FLAGS:
            del rest[0]
        return python_program(rest)
    if _is_script(name):
        return None if _is_other_executable(os.path.expanduser(name)) else tuple(words)
    path = find_executable(name)
    return (path, *rest) if path is not None and _is_python_source(path) else None


def launcher_call(command: str | Sequence[str]) -> LauncherCall | None:
    """Recognize torchrun, ``accelerate launch`` and deepspeed in the text for a shell, or in a program's words."""
    if isinstance(command, str):
        return _in_shell_text(command)
    if not command:
        return None
    name = os.path.basename(command[0])
    if name in ("sh", "bash") and len(command) == 3 and command[1] == "-c":
        return _in_shell_text(command[2])
    if name == "env":
        return _in_shell_text(shlex.join(command[1:]))
    if _LAUNCHER.match(shlex.join([name, *command[1:]])) is None:
        return None
    return LauncherCall(before="", rest=shlex.join(command), words=tuple(command))


def is_subcommand(words: Sequence[str], *, of: Sequence[str]) -> bool:
    """True if a console script, whose ``sys.argv`` is ``of``, hands its whole work to this Python program.

    ``trl sft`` does so on a host with at most one GPU. The sign is that the program gets all arguments after the
    subcommand; a helper, such as one that prepares data, has arguments of its own.
    """
    program = python_program(words) if len(of) > 2 and not of[0].endswith(".py") else None
    return program is not None and list(program[2 if program[0] == "-m" else 1 :]) == list(of[2:])


def _in_shell_text(text: str) -> LauncherCall | None:
    found = _LAUNCHER.search(text)
    if found is None:
        return None
    before = text[: found.start("launcher")]
    rest = text[found.start("launcher") :]
    if not _SHELL_SYNTAX.search(text.strip()):
        with contextlib.suppress(ValueError):  # a quote is not closed
            pairs = [word.partition("=")[::2] for word in shlex.split(found["variables"])]
            return LauncherCall(before=before, rest=rest, words=tuple(shlex.split(rest)), variables=tuple(pairs))
    return LauncherCall(before=before, rest=rest, words=())


def _is_script(name: str) -> bool:
    path = os.path.expanduser(name)
    return os.path.isfile(path) or os.path.isfile(os.path.join(path, "__main__.py"))


def _is_python_source(path: str) -> bool:
    return _SHEBANG.match(_head(path)) is not None


def _is_other_executable(path: str) -> bool:
    """True for a binary or a shell script. Python ignores the first line of a ``.py`` file, whatever it names."""
    head = _head(path)
    is_shell = re.match(rb"#![^\n]*\b(ba|da|z|k|c|tc)?sh\b", head) is not None and not _SHEBANG.match(head)
    return not path.endswith(".py") and (is_shell or path.endswith(".sh") or head.startswith(b"\x7fELF"))


def _head(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(1024)
    except OSError:
        return b""
