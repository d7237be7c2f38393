"""Checkpoints in a folder: each a folder of its own, which is whole or has another name.

    step-00001200/              a server's shards each, and what they belong to:
        server-0.h5 ...
        index.json              sizes and checksums of the files, its own checksum, and all that is no array
    step-00001300-1797.partial/ being written, under a number of its own; what a killed one leaves goes at the next one
    step-00001400.hpcps/        a checkpoint whose usual name was taken by something of the user's

The name is taken last, so a checkpoint that has it was written to its end. Bytes may change even so: they are checked
when it is read, and who finds a damaged one takes the one before.

Users keep their own files here too, even inside a checkpoint. So a checkpoint is recognized by its content, and files
are removed one by one, by the names that hpcps gives them; a folder goes only once it is empty.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import os
import re
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2s
from pathlib import Path
from typing import Any

import numpy as np

from hpcps.checkpoint.hdf5_file import FileFacts, read_file
from hpcps.checkpoint.lock import FolderLock
from hpcps.errors import ConfigError, HpcpsError, StorageError
from hpcps.kernels import checksum

__all__ = [
    "Checkpoint",
    "Checkpoints",
    "find_checkpoints",
    "find_faults",
    "index_of",
    "mark_damaged",
    "read_checkpoint",
    "write_index",
]

_FORMAT = 4
_INDEX = "index.json"
_PARTIAL = ".partial"
_DAMAGED = ".damaged"
_NAME = re.compile(r"step-(\d+)(\.hpcps\d*)?(-\d+\.partial|\.damaged)?")
_DIGITS = 8
_OWN_FILE = re.compile(r"(index\.json|server-\d+\.h5)(\.\d+)?")
"""The ending is that of a file which a server is copying from its host's memory."""
_INDEX_HEAD = re.compile(rb'\{"format": \d+, "checksum": \d+, "text": ')


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """One that was written to its end.

    Args:
        path: its folder.
        files: those in it.
        about: what its writer said of it, as JSON has it.
    """

    path: Path
    files: tuple[FileFacts, ...]
    about: dict[str, Any]


class Checkpoints:
    """The checkpoints of a job.

    Args:
        folder: theirs; it is made when something is written.
        keep: newest ones that are kept, at least 1.
    """

    def __init__(self, folder: Path, *, keep: int = 3) -> None:
        self.folder = folder
        self._keep = keep
        self._place = int(time.time())
        self._lock: FolderLock | None = None

    def lock(self) -> None:
        """Make the folder, and keep other jobs out of it until ``unlock``.

        Raises:
            OSError: it cannot be made.
            ConfigError: another live job uses it.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        self._lock = FolderLock(self.folder)
        self._lock.acquire()

    def unlock(self) -> None:
        """Let other jobs use the folder; this one writes no more."""
        if self._lock is not None:
            self._lock.release()

    def _confirm_lock(self) -> None:
        if self._lock is not None:
            self._lock.confirm()

    def name(self, number: int) -> str:
        """The folder to write one to; none before had its name, so that no news of another is taken for its."""
        self._place += 1
        return f"step-{number:0{_DIGITS}d}-{self._place}{_PARTIAL}"

    def place(self, number: int) -> Path:
        """Make that folder.

        Raises:
            OSError: it cannot be made, or another job has taken the folder over.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        self._confirm_lock()
        path = self.folder / self.name(number)
        path.mkdir(exist_ok=True)
        return path

    def finish(self, place: Path, number: int, files: Sequence[FileFacts], about: dict[str, Any]) -> Path:
        """All files are written: from now on this is the newest checkpoint. Returns its folder.

        Args:
            place: where they are.
            number: its place in the row; a later one has a higher number.
            files: all of them.
            about: whatever else belongs to it.

        Raises:
            OSError: it cannot be written; the others are as before.
            StorageError: a file is not in the folder.
        """
        self._confirm_lock()
        for facts in files:
            if not (place / facts.name).exists():
                raise StorageError(
                    f"cannot finish checkpoint {place}: {facts.name} is not there; use a folder that all servers share"
                )
        write_index(place, index_of(files, about))
        for same in filter(_is_own, self.newest_first()):
            if _number(same) == number:
                _remove(same)
        path = _free_name(self.folder, number)
        place.rename(path)
        _sync(self.folder)
        for old in list(filter(_is_own, self.newest_first()))[self._keep :]:
            _remove(old)
        self.clear()
        return path

    def home(self) -> str:
        """What the folder for copies is called in the memory of hosts; another name once this folder was made anew."""
        mark = self.folder / "copies"
        if not mark.exists():
            mark.write_text(uuid.uuid4().hex)
        words = os.fsencode(self.folder), mark.read_bytes()
        where, when = (blake2s(word, digest_size=8).hexdigest() for word in words)
        return f"hpcps-{os.getuid()}-{where}-{when}"

    def clear(self) -> None:
        """Remove what was not written to its end; nothing is being written."""
        for debris in self._partial():
            _remove(debris)

    def _partial(self) -> list[Path]:
        return [path for path in _listing(self.folder) if path.suffix == _PARTIAL and _is_own(path)]

    def take_in(self) -> None:
        """Servers brought copies here: the newest whole one that is newer than all checkpoints becomes one."""
        newest = max((_number(path) for path in self.newest_first()), default=-1)
        for place in self._partial():
            if _number(place) > newest and (place / _INDEX).exists() and not find_faults(place, reads=False):
                place.rename(_free_name(self.folder, _number(place)))
                break
        self.clear()

    def give_up(self, place: Path) -> None:
        """Remove what was written of a checkpoint."""
        _remove(place)

    def newest_first(self) -> list[Path]:
        """Folders of the checkpoints that were written to their end."""
        return [path for path in _listing(self.folder) if path.suffix not in (_PARTIAL, _DAMAGED)]


def mark_damaged(path: Path) -> None:
    """Move the files of a checkpoint to a folder that no job resumes from; a user's link or renamed copy stays."""
    if not _is_own(path):
        return
    with contextlib.suppress(OSError):
        goal = _free_name(path.parent, _number(path), _DAMAGED)
        goal.mkdir()
        for file in _own_files(path):
            file.rename(goal / file.name)
        path.rmdir()


def index_of(files: Sequence[FileFacts], about: dict[str, Any]) -> str:
    """The index of a checkpoint, which finds damage of its own too."""
    text = json.dumps({"files": [dataclasses.asdict(facts) for facts in files], "about": about})
    return json.dumps({"format": _FORMAT, "checksum": _sum(text), "text": text})


def write_index(place: Path, index: str) -> None:
    """Write it to the folder of its files, and through to the disk."""
    with open(place / _INDEX, "w") as file:
        file.write(index)
        file.flush()
        os.fsync(file.fileno())


def read_checkpoint(path: Path) -> Checkpoint:
    """Read the index of a checkpoint.

    Raises:
        StorageError: it is damaged.
        ConfigError: it is of another version of hpcps.
    """
    try:
        found = json.loads((path / _INDEX).read_bytes())
        if found["format"] != _FORMAT:
            raise ConfigError(
                f"cannot use {path}: it has format {found['format']}, need {_FORMAT}; use the hpcps that wrote it"
            )
        if _sum(found["text"]) != found["checksum"]:
            raise StorageError(f"cannot use {path}: the bytes of its index are not those that were written")
        text = json.loads(found["text"])
        files = tuple(FileFacts(**facts) for facts in text["files"])
        return Checkpoint(path=path, files=files, about=text["about"])
    except OSError as error:
        raise StorageError(f"cannot read {path / _INDEX}: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise StorageError(f"cannot use {path}: its index is damaged ({type(error).__name__})") from error


def find_checkpoints(path: Path) -> list[Path]:
    """All in a folder, newest first, with those that are partial or damaged; or the one that the path itself is.

    Raises:
        StorageError: there is none.
    """
    found = _listing(path)
    if not found and path.is_dir() and ((path / _INDEX).exists() or _NAME.fullmatch(path.absolute().name)):
        return [path]
    if not found:
        what = "it has none" if path.is_dir() else "there is no such folder"
        raise StorageError(f"cannot find checkpoints in {path}: {what}; give what --checkpoint-dir was, or one in it")
    return found


def find_faults(path: Path, *, reads: bool) -> list[str]:
    """What is wrong with a checkpoint, by file.

    Args:
        path: its folder.
        reads: read every byte; else files are as they should be if their sizes are.
    """
    try:
        checkpoint = read_checkpoint(path)
    except HpcpsError as error:
        return [str(error)]
    found = []
    for facts in checkpoint.files:
        file = path / facts.name
        if reads or not file.is_file() or file.stat().st_size != facts.num_bytes:
            try:
                read_file(path, facts)
            except StorageError as error:
                found.append(str(error))
    return found


def _listing(folder: Path) -> list[Path]:
    """Whole, partial and damaged checkpoints, newest first."""
    named = (path for path in folder.glob("step-*") if _NAME.fullmatch(path.name))
    return sorted(filter(_is_checkpoint, named), key=lambda path: (_number(path), path.name), reverse=True)


def _is_checkpoint(path: Path) -> bool:
    """By its index or, as that may be damaged, by the first server's file; a partial one may still be empty."""
    try:
        names = os.listdir(path)
        if "server-0.h5" in names or (path.suffix == _PARTIAL and _is_own(path) and _INDEX not in names):
            return True
        return _INDEX in names and _has_own_index(path)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return False
    except OSError:
        return _is_own(path)  # it may be one, and a job must not silently start over


def _has_own_index(path: Path) -> bool:
    with open(path / _INDEX, "rb") as file:
        return _INDEX_HEAD.match(file.read(80)) is not None


def _is_own(path: Path) -> bool:
    """False for what a user placed here, even if a job can resume from it: a link, or a name of another width."""
    return not path.is_symlink() and path.name.startswith(f"step-{_number(path):0{_DIGITS}d}")


def _own_files(path: Path) -> list[Path]:
    """What hpcps wrote into a checkpoint; the index is last, so that a half-removed one is still recognized."""
    return sorted((file for file in path.iterdir() if _OWN_FILE.fullmatch(file.name)), reverse=True)


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        for file in _own_files(path):
            file.unlink()
        path.rmdir()


def _free_name(folder: Path, number: int, ending: str = "") -> Path:
    marks = itertools.chain(("", ".hpcps"), (f".hpcps{count}" for count in itertools.count(2)))
    paths = (folder / f"step-{number:0{_DIGITS}d}{mark}{ending}" for mark in marks)
    return next(path for path in paths if not os.path.lexists(path))


def _number(path: Path) -> int:
    """Global batches that were trained when it began."""
    return int(re.split(r"[-.]", path.name)[1])


def _sum(text: str) -> int:
    return checksum(np.frombuffer(text.encode(), np.uint8))


def _sync(folder: Path) -> None:
    """Put the names in a folder on the disk too."""
    file = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(file)
    finally:
        os.close(file)
