"""Opens a checkpoint to resume from, and extracts what the workers need from it."""

from __future__ import annotations

from pathlib import Path

from hpcps.checkpoint.directory import read_checkpoint
from hpcps.checkpoint.index import JobDescription
from hpcps.checkpoint.messages import ResumeResponse
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.errors import ConfigError, StorageError
from hpcps.files.hdf5_file import read_file
from hpcps.protocol.layout_wire import route_from_json, tensors_from_json

__all__ = ["is_damaged", "open_for_job", "open_checkpoint", "resume_responses"]

_MAX_LISTED = 5
"""Mismatches that an error message lists."""


def open_checkpoint(path: Path) -> CheckpointReader:
    """Open a checkpoint for reading.

    Raises:
        StorageError: its index is damaged.
    """
    checkpoint = read_checkpoint(path)
    about = checkpoint.metadata
    return CheckpointReader(
        checkpoint, route=route_from_json(about["route"]), tensors=tensors_from_json(about["tensors"])
    )


def open_for_job(path: Path, job: JobDescription) -> CheckpointReader:
    """Open a checkpoint that a job is to resume from.

    Raises:
        ConfigError: it belongs to another job, or has another format.
        StorageError: its index or the first server's file is unreadable.
    """
    wrong = job.mismatches(read_checkpoint(path).metadata)
    if wrong:
        more = f" and {len(wrong) - _MAX_LISTED} more" if len(wrong) > _MAX_LISTED else ""
        raise ConfigError(
            f"cannot resume from {path}: it belongs to another job: {', '.join(wrong[:_MAX_LISTED])}{more}; build the"
            f" model and optimizer as when it was saved, or use another directory and add --start-from {path.parent}"
            " to load the tensors that match"
        )
    reader = open_checkpoint(path)
    reader.arrays(0)  # holds the workers' script state
    return reader


def resume_responses(path: Path, reader: CheckpointReader, *, num_workers: int) -> list[ResumeResponse]:
    """The response to each worker. If the number of workers has changed, all get the first worker's script state."""
    about = reader.metadata
    arrays = reader.arrays(0)
    return [
        ResumeResponse(
            path=str(path),
            refusal="",
            epochs=[epoch for epoch, *_ in about["loaders"]],
            cursors=[cursor for _, cursor, *_ in about["loaders"]],
            num_repeated=[num_repeated for *_, num_repeated in about["loaders"]],
            first_loader=about["first_loader"],
            script_state=arrays[f"workers/{index if about['num_workers'] == num_workers else 0}"].tobytes(),
        )
        for index in range(num_workers)
    ]


def is_damaged(path: Path) -> bool:
    """True if a file of a checkpoint is missing or altered; False if it is intact, or this host cannot read it."""
    try:
        for facts in read_checkpoint(path).files:
            read_file(path, facts)
    except StorageError as error:
        return not isinstance(error.__cause__, OSError) or isinstance(error.__cause__, FileNotFoundError)
    return False
