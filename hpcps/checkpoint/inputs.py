"""Compares a script's files and arguments with those of a checkpoint, for data that no loader shows in full."""

from __future__ import annotations

import hashlib
import itertools
import os
import re
import stat
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from hpcps.core.opened_files import OPENED, digest_file

__all__ = ["Inputs"]

_DATA_BYTES = 1 << 14
"""A smaller file may hold only settings."""
_MAX_FILES = 64
"""The largest files of an attempt are hashed."""
_MAX_ENTRIES = 4096
_NATIVE = (".parquet", ".arrow", ".feather", ".h5", ".hdf5")
"""Native code opens these unobserved, so they count as read if an argument names them."""


class _Stamp(NamedTuple):
    """A file's size and modification time. A checkpoint stores it as a list."""

    size_bytes: int = 0
    modified_ns: int = 0


class Inputs:
    """The inputs of one attempt.

    Args:
        saved: what `describe` has returned; empty if there is no such record.
        ignored: paths that hold no data, such as the checkpoint directory.
        is_finished: the saved job had finished. Otherwise this attempt may read what an earlier one has written.
    """

    def __init__(self, saved: Mapping[str, Any], *, ignored: Sequence[str], is_finished: bool) -> None:
        self._saved = saved
        self._ignored = tuple(os.path.join(os.path.abspath(each), "") for each in ignored if each)
        self._job_setup_ns = None if is_finished else saved.get("setup_ns")
        self._seen: set[str] = set()
        self._files: dict[str, dict[str, Any]] = {}
        self._early: dict[str, dict[str, Any]] = {}
        """The files that were read before training."""
        self._setup_ns: list[int] = []
        """When the script began, and when its training did."""

    def begin_training(self) -> None:
        """Note the files so far, once. A file that is modified from now on counts as an output."""
        if not self._setup_ns:
            self._setup_ns = [OPENED.since_ns, time.time_ns()]
            self._collect()
            self._early = dict(self._files)

    def describe(self) -> dict[str, Any]:
        """Return the record for a checkpoint. Arguments are hashed, because they may hold secrets."""
        self.begin_training()
        self._collect()
        setup_ns = self._job_setup_ns or self._setup_ns
        earlier = self._saved.get("files", {})
        digests = {each["digest"] for each in earlier.values()}
        files = {
            path: each
            for path, each in list({**earlier, **self._files}.items())[-2 * _MAX_FILES :]
            if _stamp(path) == _noted(each) and (_noted(each).modified_ns <= setup_ns[1] or each["digest"] in digests)
        }
        folders = {each: _entries(each) for each in {os.path.dirname(path) for path in files} & OPENED.listed}
        whole = {path: len(entries) for path, entries in folders.items() if entries <= self._seen}
        return {
            "files": files,
            "early": [path for path in self._early if path in files],
            "folders": whole,
            "setup_ns": setup_ns,
            "values": list(map(_hash, _values())),
        }

    def changed_file(self, *, only_large: bool = False) -> str:
        """Describe a file that has changed, or has been added or exchanged; else empty.

        ``only_large`` ignores the smaller files, which may hold settings or a test set.
        """
        self.begin_training()
        files = self._saved.get("files", {})
        min_bytes = max([_DATA_BYTES, *(_noted(each).size_bytes // 2 for each in files.values())]) if only_large else 0
        files = {path: each for path, each in files.items() if _noted(each).size_bytes >= min_bytes}
        for path, each in files.items():
            if _stamp(path) != _noted(each) and digest_file(path) not in ("", each["digest"]):
                return f"{path} has changed"
        return self._further_file(files, min_bytes) if files else ""

    def has_other_arguments(self) -> bool:
        """Whether the arguments have other values, unless the script reads or names just the same data files."""
        saved = self._saved
        values = list(map(_hash, _values()))
        if saved.get("values", values) == values:
            return False
        named = set(map(os.path.abspath, _values()))
        folders = named & saved["folders"].keys()
        reread = {each["digest"] for each in self._early.values()}
        files = saved["files"]
        is_accounted = all(
            each["digest"] in reread or path in named or os.path.dirname(path) in folders
            for path, each in files.items()
        )
        has_data = sum(_noted(each).size_bytes for each in files.values()) >= _DATA_BYTES
        suffixes = {os.path.splitext(path)[1] for path in files}
        added = [word for word in _values() if _hash(word) not in saved["values"]]
        others = [path for word in added for path in (word, *_entries(word)) if os.path.splitext(path)[1] in suffixes]
        offered = {*reread, *map(digest_file, others[:_MAX_FILES])}
        return bool(offered - {"", *(each["digest"] for each in files.values())}) or not (is_accounted and has_data)

    def _further_file(self, files: Mapping[str, Any], min_bytes: int) -> str:
        saved = self._saved
        for path, count in saved["folders"].items():
            if len(_entries(path)) > count and not min_bytes:
                return f"{path} has further files"
        known = {each["digest"] for each in saved["files"].values()}
        reread = {each["digest"] for each in self._early.values()}
        missing = [path for path in saved["early"] if path in files and files[path]["digest"] not in reread]
        for path, each in self._early.items():
            is_cache = _noted(each).modified_ns in range(*saved["setup_ns"])
            if missing and each["digest"] not in known and _noted(each).size_bytes >= min_bytes and not is_cache:
                return f"the script reads {path} in place of {missing[0]}"
        return ""

    def _collect(self) -> None:
        """Hash the new files."""
        paths = (OPENED.read | {os.path.abspath(word) for word in _values() if word.endswith(_NATIVE)}) - self._seen
        self._seen |= paths
        paths -= OPENED.rewritten
        stamps = {path: _stamp(path) for path in paths if not f"{path}/".startswith(self._ignored)}
        inputs = [path for path, stamp in stamps.items() if stamp.size_bytes and stamp.modified_ns <= self._setup_ns[1]]
        inputs.sort(key=lambda path: (-stamps[path].size_bytes, path))
        for path in inputs[: _MAX_FILES + len(self._early) - len(self._files)]:
            self._files[path] = {"stamp": list(stamps[path]), "digest": digest_file(path)}


def _noted(record: Mapping[str, Any]) -> _Stamp:
    return _Stamp(*record["stamp"])


def _stamp(path: str) -> _Stamp:
    """Return the size and modification time of a regular file; else zeros."""
    with suppress(OSError, ValueError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return _Stamp(status.st_size, status.st_mtime_ns)
    return _Stamp()


def _entries(folder: str) -> set[str]:
    with suppress(OSError), os.scandir(folder) as entries:
        return {each.path for each in itertools.islice(entries, _MAX_ENTRIES) if not each.name.startswith(("_", "."))}
    return set()


def _values() -> list[str]:
    """Return the script's arguments without the names of options."""
    words = (word.split("=", 1)[-1] if not os.path.exists(word) else word for word in sys.argv[1:])
    return [word for word in words if word and not (word.startswith("-") and not re.search(r"\d", word))]


def _hash(word: str) -> str:
    return hashlib.sha256(ascii(word).encode()).hexdigest()[:6]
