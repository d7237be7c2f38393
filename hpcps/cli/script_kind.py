"""Guesses from its source whether a script was written for hpcps or for torchrun, and points the latter to --ddp."""

from __future__ import annotations

import ast
import contextlib
import enum
import os
import re
import sys
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.core.paths import user_path

if TYPE_CHECKING:
    from hpcps.runtime.process import ProcessState

__all__ = ["Kind", "explain_if_never_joined", "kind_of", "warn_of_torchrun_script"]

_REMEDY = "to run a script for torchrun, accelerate, Trainer or Lightning unchanged, add --ddp"
_MICRO_BATCHES = "hpcps.integrations.ddp.micro_batches"
"""A script that imports nothing else of hpcps still needs the patches of ``--ddp``."""
_FOR_TORCHRUN = (
    r"init_process_group|DistributedDataParallel|Accelerator\(|Trainer\(|Fabric\(|\b(mp|multiprocessing)\.spawn\("
)


class Kind(enum.Enum):
    """What a script was written for."""

    ADAPTED = enum.auto()
    NATIVE = enum.auto()
    TORCHRUN = enum.auto()
    UNKNOWN = enum.auto()


def kind_of(program: Sequence[str]) -> Kind:
    """Return the kind of a script or ``-m module``. Only that one file is read, so it may be wrong."""
    from hpcps.launch.programs import python_program

    program = python_program(program) or program
    if not program:
        return Kind.UNKNOWN
    path = Path(*program[1].split(".")) if program[0] == "-m" and len(program) > 1 else user_path(program[0])
    for each in (path, Path(f"{path}.py"), path / "__main__.py"):
        with contextlib.suppress(OSError):
            if each.is_file():
                return _kind_of_source(each.read_bytes())
    return Kind.UNKNOWN


def _kind_of_source(source: bytes) -> Kind:
    names = [name.split(".") for name in _imported_names(source) if name != _MICRO_BATCHES]
    if any(name[:2] == ["hpcps", "integrations"] for name in names):
        return Kind.ADAPTED
    if any(name[0] == "hpcps" for name in names):
        return Kind.NATIVE
    return Kind.TORCHRUN if re.search(_FOR_TORCHRUN.encode(), source) else Kind.UNKNOWN


def _imported_names(source: bytes) -> Iterator[str]:
    """The dotted names of all absolute imports; none if it is not Python, which the interpreter will report."""
    try:
        with warnings.catch_warnings():  # the interpreter warns again when it runs the script
            warnings.simplefilter("ignore")
            tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def warn_of_torchrun_script(program: Sequence[str], command: str = "hpcps run") -> None:
    """Warn before a script starts whose ranks would all train, servers included."""
    if kind_of(program) is Kind.TORCHRUN:
        print(f"{command}: the script does not seem to call hpcps.init(); {_REMEDY}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def explain_if_never_joined(process: ProcessState) -> Iterator[None]:
    """Point to ``--ddp`` if a script that runs on several ranks ends or fails without having joined a job."""
    from hpcps.launch.environment import launched_rank

    rank = launched_rank(os.environ)
    is_reporter = rank == 0
    try:
        yield
    except Exception as error:  # the first rank to fail ends the others, so each reports for itself
        is_reporter = rank is not None and bool(re.search(r"\bRANK\b|MASTER_|WORLD_SIZE", str(error)))
        raise
    finally:
        if is_reporter and not process.has_joined and "torch" in sys.modules:
            print(
                f"hpcps run: the script never joined the job with hpcps.init(); {_REMEDY}", file=sys.stderr, flush=True
            )
