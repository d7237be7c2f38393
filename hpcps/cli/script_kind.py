"""Guesses from its source whether a script was written for hpcps or for torchrun, and points the latter to --ddp."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.core.paths import user_path

if TYPE_CHECKING:
    from hpcps.runtime.process import ProcessState

__all__ = ["Kind", "explain_if_never_joined", "kind_of", "warn_of_torchrun_script"]

_REMEDY = "to run a script for torchrun, accelerate, Trainer or Lightning unchanged, add --ddp"
_MICRO_BATCHES = r"(?m)^\s*from hpcps\.integrations\.ddp import micro_batches\s*(#.*)?$"
"""A script that imports nothing else of hpcps still needs the patches of ``--ddp``."""


class Kind(enum.Enum):
    """What a script was written for; the value finds it in the source."""

    ADAPTED = r"^\s*(from|import) hpcps(\.| import )integrations\b"
    NATIVE = r"^\s*(from|import) hpcps\b"
    TORCHRUN = (
        r"init_process_group|DistributedDataParallel|Accelerator\(|Trainer\(|Fabric\(|\b(mp|multiprocessing)\.spawn\("
    )
    UNKNOWN = ""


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
                source = re.sub(_MICRO_BATCHES, "", each.read_text(encoding="utf-8", errors="replace"))
                return next(kind for kind in Kind if re.search(kind.value, source, re.MULTILINE))
    return Kind.UNKNOWN


def warn_of_torchrun_script(program: Sequence[str]) -> None:
    """Warn before a script starts whose ranks would all train, servers included."""
    if kind_of(program) is Kind.TORCHRUN:
        print(
            f"hpcps run: the script does not import hpcps, or only its micro_batches; {_REMEDY}",
            file=sys.stderr,
            flush=True,
        )


@contextlib.contextmanager
def explain_if_never_joined(process: ProcessState) -> Iterator[None]:
    """Point to ``--ddp`` if a script that runs on several ranks ends or fails without having joined a job."""
    from hpcps.launch.environment import launcher_hint

    hint = launcher_hint(os.environ)
    is_reporter = hint is not None and hint.size != 1 and not hint.rank
    try:
        yield
    except Exception as error:  # the first rank to fail ends the others, so each reports for itself
        is_reporter = (
            hint is not None and hint.size != 1 and bool(re.search(r"\bRANK\b|MASTER_|WORLD_SIZE", str(error)))
        )
        raise
    finally:
        if is_reporter and not process.has_joined and "torch" in sys.modules:
            print(
                f"hpcps run: the script never joined the job with hpcps.init(); {_REMEDY}", file=sys.stderr, flush=True
            )
