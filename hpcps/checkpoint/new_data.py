"""Refuses new data that a resumed job would skip: all of it after the end of training, or the start of an epoch.

The loaders' samples decide. Where they are compared only in part or not at all, the script's files and arguments do,
and the log says what is not known.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import os
import re
import shlex
import stat
import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn

from hpcps.core.opened_files import OPENED, digest_file
from hpcps.errors import DataError
from hpcps.worker.data_probe import DataProbe, Notes, Verdict

__all__ = ["NewDataCheck"]

logger = logging.getLogger(__name__)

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


class NewDataCheck:
    """Compares the training data that one worker skips with that of the checkpoint.

    Args:
        num_steps: returns the script's optimizer steps over all attempts.
        differs: compares a loader's length and digest with the checkpoint's; None if they do not tell.
        worker: this worker's index. The first one logs, compares the files, and reads a finished job's streams.
    """

    def __init__(self, num_steps: Callable[[], int], differs: Callable[[int], bool | None], *, worker: int) -> None:
        self._num_steps = num_steps
        self._differs = differs
        self._worker = worker
        self._saved: Mapping[str, Any] = {}
        self._inputs: Inputs | None = None
        self._directory = ""
        self._is_finished = False
        """The job has resumed from the end of training."""
        self._has_begun = False
        self._first_steps = 0
        self._loaders: list[int] = []
        """The training loaders that the script makes outside ``job.epochs``, and so in every attempt."""
        self._probes: weakref.WeakValueDictionary[int, DataProbe] = weakref.WeakValueDictionary()
        self._held: dict[int, DataProbe] = {}
        """The probes of loaders that may turn out to be skipped, after the script has dropped them."""
        self._notes: dict[int, Notes] = {}
        self._pass_steps: dict[int, int] = {}
        """The step count at each loader's first pass in this attempt."""
        self._skipped: set[int] | None = None
        """The loaders that existed when ``job.epochs`` skipped all its epochs; None: it never has."""
        self._streams: set[int] = set()
        self._verdicts: dict[int, Verdict] = {}

    def prepare(self, directory: str) -> None:
        """Begin to take notes, before a checkpoint restores any state of the datasets."""
        self._directory = directory
        self._notes = {index: probe.start() for index, probe in self._probes.items()}

    def start(self, saved: Mapping[str, Any], *, is_finished: bool, ignored: Sequence[str]) -> None:
        """Begin with what `describe` has returned. Files under the ``ignored`` paths are not data."""
        self._saved = saved
        self._is_finished = is_finished
        self._first_steps = self._num_steps()
        self._held = {index: probe for index, probe in self._probes.items() if index in self._expected()}
        if self._worker == 0:
            self._inputs = Inputs(saved.get("inputs", {}), ignored=[self._directory, *ignored], is_finished=is_finished)

    def describe(self) -> dict[str, Any]:
        """Return the record for a checkpoint. A loader keeps the notes of the last attempt that trained on it."""
        known = {*self._saved.get("loaders", ()), *self._loaders}
        notes = dict(self._saved.get("notes", {}))
        notes |= {index: self._notes.get(index, {}) for index in filter(self._has_trained, self._pass_steps)}
        inputs = self._saved.get("inputs", {})
        if self._inputs is not None and self._num_steps() > self._first_steps:
            inputs = self._inputs.describe()
        notes = {index: each for index, each in notes.items() if index in known or index in self._probes}
        return {"notes": notes, "loaders": sorted(known), "inputs": inputs, "worker": self._worker}

    def add(self, index: int, *, is_stream: bool) -> None:
        """Record a training loader that the script makes outside ``job.epochs``."""
        self._loaders.append(index)
        if is_stream:
            self._streams.add(index)

    def add_probe(self, index: int, probe: DataProbe) -> None:
        """Give a training loader a probe."""
        self._probes[index] = probe
        if self._directory:
            self._notes = {at: each for at, each in self._notes.items() if at in self._probes or at in self._loaders}
            self._notes[index] = probe.start()
        if index in self._expected():
            self._held[index] = probe

    def begin_training(self) -> None:
        """Record that the script's setup is over, and report a file that has changed since the checkpoint."""
        if self._inputs is not None and not self._has_begun:
            self._has_begun = True
            if change := self._inputs.changed_file():
                self._warn(f"the job was saved with other files: {change}")

    def begin_pass(self, index: int, *, resumes: bool) -> None:
        """Record that the script iterates over a loader, which ``resumes`` if it skips the start of the epoch.

        Raises:
            DataError: it would skip new data. A stream raises this while it skips.
        """
        self.begin_training()
        self._pass_steps.setdefault(index, self._num_steps())
        if self._has_trained(index) and not resumes:
            return
        report = partial(self._on_resume if resumes else self._on_next_epoch, index)
        if (probe := self._probes.get(index)) is not None and (notes := self._saved_notes(index)):
            probe.follow(notes, report, resumes=resumes)
        else:
            report(Verdict.UNKNOWN)

    def skip_epochs(self, *, are_last: bool) -> None:
        """Check a loop over ``job.epochs`` that yields nothing; ``are_last``: the finished job had no later one.

        Streams wait for `close`: a later loop may still train on them, and reading one may consume it.

        Raises:
            DataError: the data is new.
        """
        self._skipped = set(self._loaders)
        for index in self._expected():
            if index not in self._streams and self._verdict(index) is Verdict.NEW and are_last:
                self._refuse(f"loader {index} has other data")

    def cancel(self) -> None:
        """Check nothing more, because the job exits before its end."""
        self._is_finished = False

    def close(self) -> None:
        """Raise `DataError` if the job has ended without training on new data."""
        try:
            if self._is_finished and self._inputs is not None:
                self._check_finished(self._inputs)
        finally:
            if self._worker == 0:
                OPENED.clear()

    def _check_finished(self, inputs: Inputs) -> None:
        skipped = [index for index in self._expected() if self._skipped is not None or index not in self._pass_steps]
        added = (self._skipped or set()) - self._pass_steps.keys() - set(self._saved.get("loaders", self._loaders))
        for index in (*(each for each in skipped if self._verdict(each) is Verdict.NEW), *sorted(added)):
            self._refuse(f"loader {index} has other data")
        verdict = max(map(self._verdict, skipped), default=Verdict.UNKNOWN)
        if verdict is Verdict.SAME or self._num_steps() > self._first_steps or (self._skipped is None and not skipped):
            return
        if change := inputs.changed_file(only_large=verdict is Verdict.SAMPLED):
            self._refuse(f"there is other data ({change})")
        if verdict is Verdict.SAMPLED:
            self._say("nothing was trained: the job had finished, and its data looks the same (only in a spot check)")
        elif self._skipped is not None and inputs.has_other_arguments():
            self._refuse("the script's arguments have other values, with data that cannot be compared")
        else:
            self._warn("nothing was trained, and the data cannot be compared with that of the finished job")

    def _on_resume(self, index: int, verdict: Verdict) -> None:
        """A loader that is made in each epoch may depend on the weights, so only a changed file shows it to be new."""
        differs = self._differs(index)
        if verdict is Verdict.UNKNOWN and differs is False:
            verdict = Verdict.SAMPLED
        is_new = verdict is Verdict.NEW and index in self._loaders and self._saved["worker"] == self._worker
        if is_new or (verdict >= Verdict.RANDOM and self._inputs and self._inputs.changed_file(only_large=True)):
            raise DataError(
                f"cannot resume in the middle of an epoch of loader {index}: it has other samples than when the job"
                f" was saved, so its first samples would be skipped; {self._remedy()}. To resume anyway, pass"
                " check_samples=False to the loader"
            )
        if differs or verdict is Verdict.SAME:  # `DataRecord` reports the former
            return
        if verdict >= Verdict.RANDOM:
            self._warn(f"loader {index} has other samples than before, perhaps by chance; resuming in mid-epoch")
        elif verdict is Verdict.SAMPLED:
            self._say(f"the data of loader {index} agrees with the checkpoint's, but only in a spot check")
        else:
            self._say(f"the data of loader {index} is not compared with the checkpoint's; resuming in mid-epoch")

    def _on_next_epoch(self, index: int, verdict: Verdict) -> None:
        if verdict >= Verdict.RANDOM and not self._differs(index):
            chance = ", perhaps by chance" if verdict is Verdict.RANDOM else ""
            self._warn(f"loader {index} has other samples than before{chance}, and gets only the remaining epochs")

    def _has_trained(self, index: int) -> bool:
        return index in self._pass_steps and self._num_steps() > self._pass_steps[index]

    def _expected(self) -> list[int]:
        """The loaders that the finished job trained on and this attempt has not. An older record lists none."""
        trained = self._saved.get("notes", self._loaders) if self._is_finished else ()
        return [index for index in self._loaders if index in trained and not self._has_trained(index)]

    def _saved_notes(self, index: int) -> Notes:
        notes = self._saved.get("notes", {}).get(index)
        return notes if isinstance(notes, dict) else {}  # an older record has a list of other digests

    def _verdict(self, index: int) -> Verdict:
        if index not in self._verdicts:
            verdict = {True: Verdict.NEW, False: Verdict.SAMPLED, None: Verdict.UNKNOWN}[self._differs(index)]
            probe = self._held.pop(index, None)
            if verdict is not Verdict.NEW and probe is not None and (notes := self._saved_notes(index)):
                found = probe.compare(notes)
                verdict = verdict if found is Verdict.UNKNOWN else found
            self._verdicts[index] = verdict
        return self._verdicts[index]

    def _remedy(self) -> str:
        return (
            "to train on new data, name a new checkpoint directory and add"
            f" --start-from {shlex.quote(self._directory)} (start_from= of job.checkpoint)"
        )

    def _say(self, text: str) -> None:
        if self._worker == 0:
            sys.stderr.write(f"hpcps: {text}\n")

    def _warn(self, text: str) -> None:
        if self._worker == 0:
            logger.warning("%s; %s", text, self._remedy())

    def _refuse(self, reason: str) -> NoReturn:
        self.cancel()
        text = f"cannot resume from {self._directory}: its job has finished and {reason}, which would be skipped"
        raise DataError(f"{text}; {self._remedy()}")
