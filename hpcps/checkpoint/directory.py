"""The checkpoint directory: one subdirectory per checkpoint, which gets its final name only when it is complete.

    step-00001200/              a complete checkpoint
        server-0.h5 ...         one file per server
        index.json              sizes and checksums of the files, its own checksum, and all metadata
    step-00001300-1797.partial/ in progress, with a unique number; the next commit removes those of killed jobs
    step-00001400.hpcps/        a checkpoint whose usual name was taken by a user's file
    best                        a link to the newest checkpoint whose index has a ``best`` value

Files can be corrupted after the rename, so readers verify checksums and fall back to the previous checkpoint.

Users keep their own files here too, even inside a checkpoint. Therefore a checkpoint is recognized by its content,
files are deleted one by one by the names that hpcps gives them, and a directory is deleted only once it is empty.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import re
import stat
import time
import uuid
from collections.abc import Mapping, Sequence
from hashlib import blake2s
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from hpcps.checkpoint.lock import DirectoryLock
from hpcps.errors import ConfigError, HpcpsError, StorageError
from hpcps.files.hdf5_file import FileInfo, read_file
from hpcps.kernels import checksum
from hpcps.protocol.arrays import Array

__all__ = [
    "Checkpoint",
    "CheckpointDirectory",
    "StopFile",
    "are_finite",
    "find_checkpoints",
    "find_faults",
    "encode_index",
    "is_damaged",
    "mark_closed",
    "mark_damaged",
    "newest_checkpoint",
    "read_checkpoint",
    "resume_hint",
    "write_index",
]

logger = logging.getLogger(__name__)

_FORMAT = 4
_INDEX = "index.json"
_PARTIAL = ".partial"
_DAMAGED = ".damaged"
_NAME = re.compile(r"step-(\d+)(\.hpcps\d*)?(-\d+\.partial|\.damaged)?")
_DIGITS = 8
_OWN_FILE = re.compile(r"(index\.json|server-\d+\.h5)(\.\d+)?")
"""A numeric suffix marks a file that is still being written."""
_INDEX_HEAD = re.compile(rb'\{"format": \d+, "checksum": \d+, "text": ')
_CHECKED_ELEMS = 1 << 20
"""Values that are tested at a time, because a table may be larger than memory."""


class _Version(msgspec.Struct):
    """The only field that the index files of all formats share."""

    format: Any


class _Envelope(msgspec.Struct):
    """The index file; ``text`` is a `Checkpoint` as JSON."""

    checksum: int
    text: str


class Checkpoint(msgspec.Struct, frozen=True):
    """A complete checkpoint.

    Args:
        files: its files.
        metadata: its metadata as JSON values; see `JobDescription`.
    """

    files: tuple[FileInfo, ...]
    metadata: dict[str, Any] = msgspec.field(name="about")


class CheckpointDirectory:
    """The checkpoint directory of a job.

    Args:
        folder: its path; created on the first write.
        keep: number of checkpoints to keep, at least 1.
    """

    def __init__(self, folder: Path, *, keep: int = 3) -> None:
        self.path = folder
        self._keep = keep
        self._serial = int(time.time())
        self._lock: DirectoryLock | None = None

    def lock(self) -> None:
        """Create the directory, and keep other jobs out of it until `unlock`.

        Raises:
            OSError: it cannot be created.
            ConfigError: another running job uses it.
        """
        self.path.mkdir(parents=True, exist_ok=True)
        self._lock = DirectoryLock(self.path)
        self._lock.acquire()

    def unlock(self) -> None:
        """Let other jobs use the directory; this job must not write to it any more."""
        if self._lock is not None:
            self._lock.release()

    def _confirm_lock(self) -> None:
        if self._lock is not None:
            self._lock.confirm()

    def partial_name(self, number: int) -> str:
        """A unique name for a new checkpoint, so that late messages about an earlier one cannot be mistaken for it."""
        self._serial += 1
        return f"step-{number:0{_DIGITS}d}-{self._serial}{_PARTIAL}"

    def create_partial(self, number: int) -> Path:
        """Create the directory of a new checkpoint.

        Raises:
            OSError: it cannot be created, or another job has taken over the lock.
        """
        self.path.mkdir(parents=True, exist_ok=True)
        self._confirm_lock()
        path = self.path / self.partial_name(number)
        path.mkdir(exist_ok=True)
        return path

    def commit(
        self, place: Path, number: int, files: Sequence[FileInfo], about: dict[str, Any], *, verifies: bool = False
    ) -> Path:
        """Commit a checkpoint whose files are all written, and prune old ones. Returns its final path.

        Args:
            place: the directory that holds the files.
            number: its sequence number; later checkpoints have higher numbers.
            files: all its files.
            about: its metadata.
            verifies: read all files back, and compare their checksums.

        Raises:
            OSError: it cannot be written; the other checkpoints are unchanged.
            StorageError: one of the files is missing or damaged.
        """
        self._confirm_lock()
        for facts in files:
            if not (place / facts.name).exists():
                raise StorageError(
                    f"cannot commit checkpoint {place}: {facts.name} is missing; use a directory that all servers share"
                )
            if verifies:
                read_file(place, facts)
        write_index(place, encode_index(files, about))
        path = place.rename(_free_name(self.path, number))
        _sync(self.path)
        self._prune(path)
        self.remove_partial()
        if (usual := _free_name(self.path, number)).name < path.name:  # it has replaced one of the same step
            path = path.rename(usual)
        if best := self.find_best():
            _link(self.path / "best", best)
        return path

    def find_best(self) -> Path | None:
        """The best checkpoint. Only one that beats all before it gets the field ``best``, so it is the newest such."""
        for path in filter(_is_own, self.newest_first()):
            with contextlib.suppress(HpcpsError):
                if read_checkpoint(path).metadata.get("best"):
                    return path
        return None

    def _prune(self, new: Path) -> None:
        """Remove the checkpoints that a new one has replaced, except the best and the newest finite one."""
        others = [path for path in self.newest_first() if _is_own(path) and path != new]
        kept = [path for path in others if _number(path) != _number(new)][: self._keep - 1]
        best = self.find_best()
        finite = next(filter(_is_finite, [new, *others]), None)
        if finite != new:
            last = f"keeping {finite}, the last one without" if finite else "no earlier checkpoint is without them"
            logger.warning("the checkpoint after step %d has NaN or infinite weights; %s", _number(new), last)
        for path in others:
            if path not in (*kept, finite, best):
                _remove(path)

    def memory_dir(self) -> str:
        """The name of the job's directory in shared memory. It changes if the checkpoint directory is recreated."""
        mark = self.path / "copies"
        if not mark.exists():
            mark.write_text(uuid.uuid4().hex)
        keys = os.fsencode(self.path), mark.read_bytes()
        where, when = (blake2s(key, digest_size=8).hexdigest() for key in keys)
        return f"hpcps-{os.getuid()}-{where}-{when}"

    def remove_partial(self) -> None:
        """Delete incomplete checkpoints. None may be in progress."""
        for path in self._partial():
            _remove(path)

    def _partial(self) -> list[Path]:
        return [path for path in _listing(self.path) if path.suffix == _PARTIAL and _is_own(path)]

    def adopt_replicas(self) -> None:
        """Promote the newest complete gathered in-memory checkpoint, if it is newer than all checkpoints on disk."""
        newest = max((_number(path) for path in self.newest_first()), default=-1)
        for place in self._partial():
            if _number(place) > newest and (place / _INDEX).exists() and not find_faults(place, reads=False):
                place.rename(_free_name(self.path, _number(place)))
                break
        self.remove_partial()

    def discard(self, place: Path) -> None:
        """Delete an incomplete checkpoint."""
        _remove(place)

    def newest_first(self) -> list[Path]:
        """The paths of the complete checkpoints."""
        return [path for path in _listing(self.path) if path.suffix not in (_PARTIAL, _DAMAGED)]


class StopFile:
    """The file ``stop`` in a checkpoint directory, by which a user asks the job to save and exit.

    An empty stop file is deleted once it is seen. One with content is kept, and counts again when it is touched.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "stop"
        self._seen_ns: int | None = None
        self.poll()  # an existing one was meant for an earlier attempt

    def poll(self) -> bool:
        """True if the file was created or touched since the last call."""
        try:
            found = self.path.stat()
        except OSError:
            return False
        if not stat.S_ISREG(found.st_mode) or found.st_mtime_ns == self._seen_ns:
            return False
        self._seen_ns = found.st_mtime_ns
        if not found.st_size:
            with contextlib.suppress(OSError):
                self.path.unlink()
                self._seen_ns = None
        return True


def resume_hint(folder: str, *, copied: bool = False) -> str:
    """A sentence that tells the user what a failed job can resume from.

    Args:
        folder: the checkpoint directory; empty: there is none.
        copied: the hosts may have newer in-memory checkpoints.
    """
    if not folder:
        return "it has no checkpoint, so its training progress is lost; see --checkpoint-dir"
    resumes = "the same command resumes from"
    with contextlib.suppress(OSError):  # the directory may be lost as well
        for path in CheckpointDirectory(Path(folder)).newest_first():
            if not find_faults(path, reads=False):
                return f"{resumes} {path}" + (", or from a newer in-memory checkpoint on its hosts" if copied else "")
    if copied:
        return f"there is no checkpoint in {folder} yet; {resumes} the in-memory checkpoint on its hosts"
    return f"there is no checkpoint in {folder} yet, so its training progress is lost"


def are_finite(arrays: Mapping[str, Array]) -> bool:
    """Whether all parameters and embedding rows among the arrays of a server's file are finite."""
    flat = [array.reshape(-1) for name, array in arrays.items() if re.fullmatch(r"(shards|tables)/\d+/values", name)]
    parts = (each[at : at + _CHECKED_ELEMS] for each in flat for at in range(0, each.size, _CHECKED_ELEMS))
    return all(np.isfinite(part).all() for part in parts)


def is_damaged(path: Path) -> bool:
    """True if a file of a checkpoint is missing or altered; False if it is intact, or this host cannot read it."""
    try:
        for facts in read_checkpoint(path).files:
            read_file(path, facts)
    except StorageError as error:
        return not isinstance(error.__cause__, OSError) or isinstance(error.__cause__, FileNotFoundError)
    return False


def mark_closed(path: Path) -> None:
    """Note in the index of a final checkpoint that its script has run to its end."""
    checkpoint = read_checkpoint(path)
    if _is_own(path) and not checkpoint.metadata.get("is_closed", True):
        write_index(path, encode_index(checkpoint.files, checkpoint.metadata | {"is_closed": True}))


def mark_damaged(path: Path) -> None:
    """Move a checkpoint's files to a directory that no job resumes from. A user's link or renamed copy stays."""
    if not _is_own(path):
        return
    with contextlib.suppress(OSError):
        target = _free_name(path.parent, _number(path), _DAMAGED)
        target.mkdir()
        for file in _own_files(path):
            file.rename(target / file.name)
        path.rmdir()


def encode_index(files: Sequence[FileInfo], about: dict[str, Any]) -> str:
    """The content of a checkpoint's index file, including a checksum of its own."""
    text = json.dumps({"files": msgspec.to_builtins(list(files)), "about": about})
    return json.dumps({"format": _FORMAT, "checksum": _checksum(text), "text": text})


def write_index(place: Path, index: str) -> None:
    """Write or replace an index file atomically, and flush it to disk."""
    with open(part := place / f"{_INDEX}.{os.getpid()}", "w") as file:
        file.write(index)
        file.flush()
        os.fsync(file.fileno())
    part.replace(place / _INDEX)


def read_checkpoint(path: Path) -> Checkpoint:
    """Read the index of a checkpoint.

    Raises:
        StorageError: it is damaged.
        ConfigError: it has the format of another hpcps version.
    """
    try:
        data = (path / _INDEX).read_bytes()
        version = msgspec.json.decode(data, type=_Version).format
        if version != _FORMAT:
            raise ConfigError(
                f"cannot use {path}: it has format {version}, need {_FORMAT}; use the hpcps that wrote it"
            )
        envelope = msgspec.json.decode(data, type=_Envelope)
        if _checksum(envelope.text) != envelope.checksum:
            raise StorageError(f"cannot use {path}: the checksum of its index does not match")
        return msgspec.json.decode(envelope.text, type=Checkpoint)
    except OSError as error:
        raise StorageError(f"cannot read {path / _INDEX}: {error.strerror or error}") from error
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
        raise StorageError(f"cannot use {path}: its index is damaged ({type(error).__name__})") from error


def find_checkpoints(path: Path) -> list[Path]:
    """All checkpoints in a directory, newest first, including partial and damaged ones; or the path, if it is one.

    Raises:
        StorageError: there is none.
    """
    found = _listing(path)
    if found:
        return found
    if path.is_dir() and ((path / _INDEX).exists() or _NAME.fullmatch(path.absolute().name)):
        return [path]
    what = "it has none" if path.is_dir() else "there is no such directory"
    raise StorageError(
        f"cannot find checkpoints in {path}: {what}; pass the job's --checkpoint-dir, or one checkpoint in it"
    )


def newest_checkpoint(path: Path) -> Path:
    """The newest of `find_checkpoints`; a complete one if there is any."""
    found = find_checkpoints(path)
    return next((each for each in found if each.suffix not in (_PARTIAL, _DAMAGED)), found[0])


def find_faults(path: Path, *, reads: bool) -> list[str]:
    """The problems of a checkpoint, one per file.

    Args:
        path: its directory.
        reads: verify all checksums; otherwise, a file of the right size counts as intact.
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
    """Complete, partial and damaged checkpoints, newest first."""
    named = (path for path in folder.glob("step-*") if _NAME.fullmatch(path.name))
    return sorted(filter(_is_checkpoint, named), key=lambda path: (_number(path), path.name), reverse=True)


def _is_checkpoint(path: Path) -> bool:
    """Recognize a checkpoint by its index or, as that may be damaged, by its first file. A partial one may be empty."""
    try:
        names = os.listdir(path)
        if "server-0.h5" in names or (path.suffix == _PARTIAL and _is_own(path) and _INDEX not in names):
            return True
        if _INDEX not in names:
            return False
        with open(path / _INDEX, "rb") as file:
            return _INDEX_HEAD.match(file.read(80)) is not None
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return False
    except OSError:
        return _is_own(path)  # it may be a checkpoint, and a job must not silently start from scratch


def _is_finite(path: Path) -> bool:
    """Whether a checkpoint is readable and has finite weights. Only its files tell if its index does not."""
    try:
        checkpoint = read_checkpoint(path)
        if "is_finite" in checkpoint.metadata:
            return bool(checkpoint.metadata["is_finite"])
        return all(are_finite(read_file(path, facts)) for facts in checkpoint.files)
    except HpcpsError:
        return False


def _is_own(path: Path) -> bool:
    """False for a user's link or a name with another number of digits, even if a job can resume from it."""
    return not path.is_symlink() and path.name.startswith(f"step-{_number(path):0{_DIGITS}d}")


def _own_files(path: Path) -> list[Path]:
    """The files that hpcps wrote. The index comes last, so that a half-deleted checkpoint is still recognized."""
    return sorted((file for file in path.iterdir() if _OWN_FILE.fullmatch(file.name)), reverse=True)


def _link(link: Path, target: Path) -> None:
    """Point a link at a checkpoint beside it. Anything else of that name is the user's, and stays."""
    try:
        if not link.is_symlink():
            link.symlink_to(target.name)
        elif _NAME.fullmatch(os.readlink(link)):
            (new := link.with_name(f".best-{uuid.uuid4().hex}")).symlink_to(target.name)
            new.replace(link)
    except OSError as error:
        logger.warning("cannot link %s to the best checkpoint, %s: %s", link, target.name, error.strerror)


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
    """Global batches trained before the checkpoint."""
    return int(re.split(r"[-.]", path.name)[1])


def _checksum(text: str) -> int:
    return checksum(np.frombuffer(text.encode(), np.uint8))


def _sync(folder: Path) -> None:
    """Flush a directory's entries to disk."""
    file = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(file)
    finally:
        os.close(file)
