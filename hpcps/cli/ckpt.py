"""``hpcps ckpt``: list and check the checkpoints of a job, and make files of them that plain PyTorch loads.

It needs no MPI and no running job, and changes no checkpoint.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpcps.core.units import format_bytes
from hpcps.errors import HpcpsError, StorageError

__all__ = ["main", "make_parser"]

_PARTIAL = "partial: it is being written, or its job was killed"
_ENDINGS = (".safetensors", ".pt", ".pth")


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's words."""
    parser = argparse.ArgumentParser(
        prog="hpcps ckpt", description="Look at the checkpoints of a job, running or not.", allow_abbrev=False
    )
    commands = parser.add_subparsers(metavar="command", required=True)
    listing = commands.add_parser("list", help="a line for each checkpoint, newest first")
    listing.set_defaults(run=_list)
    verify = commands.add_parser("verify", help="read every byte; exit code 0 if all are sound")
    verify.set_defaults(run=_verify)
    export = commands.add_parser("export", help="write model and optimizer for plain PyTorch")
    export.set_defaults(run=_export)
    listing.add_argument("path", metavar="FOLDER", type=Path, help="what --checkpoint-dir was")
    verify.add_argument("path", metavar="FOLDER", type=Path, help="of checkpoints, or one of them")
    export.add_argument("path", metavar="FOLDER", type=Path, help="a checkpoint, or the folder: its newest")
    export.add_argument(
        "out", metavar="OUT", type=Path, help="NAME.safetensors: the model; NAME.pt: a dict of model and optimizer"
    )
    export.add_argument(
        "--trained-rows",
        action="store_true",
        help="of embedding tables TABLE.ids and TABLE.rows of what was trained, in place of a whole TABLE.weight",
    )
    export.add_argument("--force", action="store_true", help="write over a file that is there")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command. Returns 0, or 1 where a checkpoint is damaged, or not there, or cannot be exported."""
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
                state = f"{_describe(read_checkpoint(path).about)}  sound at a quick look"
        except (OSError, StorageError):
            continue  # its job has removed it meanwhile
        print(f"{path.name:<23}  {when}  {format_bytes(num_bytes):>10}  {state}")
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
            print(f"{path}: {'damaged' if faults else 'sound'}", *faults, sep="\n    ")
            all_faults.append(faults)
    return 0 if all_faults and not any(all_faults) else 1


def _export(options: argparse.Namespace) -> int:
    out = options.out
    if out.suffix not in _ENDINGS:
        raise StorageError(f"cannot export to {out}: it ends in {out.suffix!r}, need one of {', '.join(_ENDINGS)}")
    if out.exists() and not options.force:
        raise StorageError(f"cannot export to {out}: it is there already; give another name, or --force")
    if not out.parent.is_dir():
        raise StorageError(f"cannot export to {out}: there is no folder {out.parent}; make it")
    from hpcps.checkpoint.directory import find_checkpoints
    from hpcps.checkpoint.export import join_states, put_tables, write_states
    from hpcps.checkpoint.restore import open_saved
    from hpcps.core.host_memory import free_memory
    from hpcps.embedding.modules import ANY_ID

    found = find_checkpoints(options.path)
    path = next((each for each in found if each.suffix not in (".partial", ".damaged")), found[0])
    saved = open_saved(path)
    tensors, states = zip(*saved.whole(), strict=True)
    models, optimizers = join_states(
        saved.arrays(0)["workers/0"].tobytes(),
        tensors=tensors,
        values=[state.values for state in states],
        memories={tensor.key: state.memory for tensor, state in zip(tensors, states, strict=True)},
    )
    sizes, whole = saved.about.get("tables", []), not options.trained_rows
    num_bytes, free_bytes = sum(4 * num_rows * dim for _, num_rows, dim in sizes if num_rows < ANY_ID), free_memory()
    if whole and 0 < free_bytes < num_bytes:
        raise StorageError(
            f"cannot export {path}: its embedding tables take {format_bytes(num_bytes)}, this host has"
            f" {format_bytes(free_bytes)}; use --trained-rows, or a larger host"
        )
    put_tables(models, sizes, saved.tables(), whole=whole)
    write_states(out, models, optimizers)
    print(f"{out}: {'the model' if out.suffix == '.safetensors' else 'model and optimizer'} of {path}")
    return 0


def _describe(about: dict[str, Any]) -> str:
    """How far a job was."""
    epoch, num_seen, num_samples, _ = max(
        about["loaders"], key=lambda loader: (loader[1] > 0, loader[0]), default=(0, 0, 0, 0)
    )
    place = f"in epoch {epoch + 1}, {num_seen} of {num_samples} samples" if num_seen else f"after epoch {epoch}"
    return f"{about['num_batches']} global batches, {place}"
