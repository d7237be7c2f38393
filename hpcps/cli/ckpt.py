"""``hpcps ckpt``: list and verify the checkpoints of a job, and export them to files that plain PyTorch loads.

It needs neither MPI nor a running job, and modifies no checkpoint.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpcps.core.paths import user_path
from hpcps.core.units import counted, format_bytes
from hpcps.errors import HpcpsError, StorageError

__all__ = ["main", "make_parser"]

_PARTIAL = "partial: still being written, or its job was killed"
_SUFFIXES = (".safetensors", ".pt", ".pth")


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's arguments."""
    parser = argparse.ArgumentParser(
        prog="hpcps ckpt",
        description="Inspect and export the checkpoints of a running or finished job.",
        allow_abbrev=False,
    )
    commands = parser.add_subparsers(metavar="command", required=True)
    listing = commands.add_parser("list", help="print one line per checkpoint, newest first")
    listing.set_defaults(run=_list)
    verify = commands.add_parser("verify", help="read every byte; exit code 0 if all checkpoints are intact")
    verify.set_defaults(run=_verify)
    export = commands.add_parser("export", help="write the model and optimizer state for plain PyTorch")
    export.set_defaults(run=_export)
    listing.add_argument("path", metavar="DIR", type=user_path, help="the job's --checkpoint-dir")
    for command, which in ((verify, "all of its checkpoints"), (export, "its newest checkpoint")):
        text = f"one checkpoint, or the job's --checkpoint-dir for {which}"
        command.add_argument("path", metavar="DIR", type=user_path, help=text)
    export.add_argument(
        "out", metavar="OUT", type=user_path, help="NAME.safetensors: the model; NAME.pt: a dict of model and optimizer"
    )
    export.add_argument(
        "--trained-rows",
        action="store_true",
        help="export only the trained rows of embedding tables, as TABLE.ids and TABLE.rows instead of TABLE.weight",
    )
    _add_increments(export, commands.add_parser("apply", help="merge increments into their base export"))
    return parser


def _add_increments(export: argparse.ArgumentParser, apply: argparse.ArgumentParser) -> None:
    chain = "a full export, and all of its increments in order"
    export.add_argument(
        "--since",
        metavar="FILE",
        nargs="+",
        action="extend",
        type=user_path,
        help=f"write an increment, with only the table rows changed or evicted since these files: {chain}",
    )
    apply.set_defaults(run=_apply)
    apply.add_argument("files", metavar="FILE", nargs="+", type=user_path, help=chain)
    apply.add_argument("--out", metavar="OUT", required=True, type=user_path, help="NAME.safetensors: the full export")
    for each in (export, apply):
        each.add_argument("--force", action="store_true", help="overwrite an existing file")


def main(arguments: Sequence[str]) -> int:
    """Run the command. Returns 0, or 1 if a checkpoint is damaged, missing or cannot be exported."""
    options = make_parser().parse_args(arguments)
    try:
        return int(options.run(options))
    except HpcpsError as error:
        print(f"hpcps ckpt: {error}", file=sys.stderr)
        return 1


def _list(options: argparse.Namespace) -> int:
    from hpcps.checkpoint.directory import find_checkpoints, find_faults, read_checkpoint

    for path in find_checkpoints(options.path):
        try:
            faults = find_faults(path, reads=False)
            num_bytes = sum(file.stat().st_size for file in path.iterdir())
            when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(path.stat().st_mtime))
            if path.suffix == ".partial":
                state = _PARTIAL
            elif faults or path.suffix == ".damaged":
                state = f"damaged: {faults[0] if faults else 'a job could not read it'}"
            else:
                state = f"{_describe(read_checkpoint(path).metadata)}  intact (quick check)"
        except (OSError, StorageError):
            continue  # the job has deleted it in the meantime
        mark = "  best" if path.resolve() == (path.parent / "best").resolve() else ""
        print(f"{path.name:<23}  {when}  {format_bytes(num_bytes):>10}  {state}{mark}")
    return 0


def _verify(options: argparse.Namespace) -> int:
    from hpcps.checkpoint.directory import find_checkpoints, find_faults

    all_faults = []
    for path in find_checkpoints(options.path):
        if path.suffix == ".partial":
            print(f"{path}: {_PARTIAL}")
            continue
        faults = find_faults(path, reads=True)
        if path.exists():
            print(f"{path}: {'damaged' if faults else 'intact'}", *faults, sep="\n    ")
            all_faults.append(faults)
    return 0 if all_faults and not any(all_faults) else 1


def _export(options: argparse.Namespace) -> int:
    out = options.out
    _check_out(out, _SUFFIXES[:1] if options.since else _SUFFIXES, overwrites=options.force)
    if any(out.resolve() == each.resolve() for each in options.since or ()):
        raise StorageError(f"cannot export to {out}: the increment needs that file as its base; give another name")
    from hpcps.checkpoint.directory import newest_checkpoint
    from hpcps.checkpoint.export import insert_tables, read_states, write_states
    from hpcps.checkpoint.increments import write_increment
    from hpcps.checkpoint.reader import CheckpointReader

    path = newest_checkpoint(options.path)
    saved = CheckpointReader(path, with_optimizer=out.suffix != ".safetensors", with_residuals=False)
    whole = not options.trained_rows
    with _writing(out):
        if options.since:
            lines = write_increment(out, saved, since=options.since, whole=whole)
            print(f"{out}: the changes from {options.since[-1]} to {path}", *lines, sep="\n    ")
            return 0
        models, optimizers = read_states(saved)
        insert_tables(models, saved, whole=whole, folder=out.parent)
        write_states(out, models, optimizers)
    print(f"{out}: {'the model' if out.suffix == '.safetensors' else 'model and optimizer'} of {path}")
    return 0


def _apply(options: argparse.Namespace) -> int:
    _check_out(options.out, _SUFFIXES[:1], overwrites=options.force)
    from hpcps.checkpoint.export_file import write_tensors
    from hpcps.checkpoint.increments import apply_increments

    with _writing(options.out):
        merged = apply_increments(options.files, options.out.parent)
    write_tensors(options.out, merged.state, model_id=merged.id)
    print(f"{options.out}: the model of {merged.path}")
    return 0


def _check_out(out: Path, suffixes: Sequence[str], *, overwrites: bool) -> None:
    if out.suffix not in suffixes:
        need = f"one of {', '.join(suffixes)}" if len(suffixes) > 1 else suffixes[0]
        raise StorageError(f"cannot export to {out}: it ends in {out.suffix!r}, need {need}")
    if out.exists() and not overwrites:
        raise StorageError(f"cannot export to {out}: it already exists; give another name, or --force")
    if not out.parent.is_dir():
        raise StorageError(f"cannot export to {out}: directory {out.parent} does not exist; create it")


@contextmanager
def _writing(out: Path) -> Iterator[None]:
    """Report the failure of a temporary file beside ``out``."""
    try:
        yield
    except HpcpsError:
        raise
    except OSError as error:
        raise StorageError(f"cannot write {out}: {error.strerror or error}; choose another directory") from error


def _describe(about: dict[str, Any]) -> str:
    """The training progress at a checkpoint."""
    epoch, num_seen, num_samples, _ = max(
        about["loaders"], key=lambda loader: (loader[1] > 0, loader[0]), default=(0, 0, 0, 0)
    )
    place = f"in epoch {epoch + 1}, {num_seen} of {num_samples} samples" if num_seen else f"after epoch {epoch}"
    values = "" if about.get("is_finite", True) else ", with NaN or infinite weights"
    return f"{counted(about['num_batches'], 'global batch')}, {place}{values}"
