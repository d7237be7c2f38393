"""Refuses new data in the directory of a finished job, which would resume at its end and skip that data."""

from __future__ import annotations

import hashlib
import logging
import shlex
import sys
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, Protocol

from hpcps.errors import DataError

__all__ = ["DataProbe", "NewDataCheck"]

logger = logging.getLogger(__name__)


class DataProbe(Protocol):
    """Notes what a loader yields, and recognizes it in a later run.

    Attributes:
        notes: the dict that it fills during its first pass; None: it notes nothing.
    """

    notes: dict[str, Any] | None

    def differs(self, notes: Mapping[str, Any]) -> bool | None:
        """Read the data, and return whether it differs from these notes; None if that cannot be told."""


class NewDataCheck:
    """Compares the training loaders that one worker does not train on with those of the finished job.

    Args:
        num_steps: returns the script's optimizer steps over all attempts.
        differs: compares a loader's length and digest with the checkpoint's, like `DataProbe.differs`.
        warns: this worker logs.
    """

    def __init__(self, num_steps: Callable[[], int], differs: Callable[[int], bool | None], *, warns: bool) -> None:
        self._num_steps = num_steps
        self._differs = differs
        self._warns = warns
        self._saved: Mapping[str, Any] = {}
        self._is_started = False
        self._directory = ""
        """The checkpoint directory if the job has resumed from the end of training; else empty."""
        self._first_steps = 0
        self._loaders: list[int] = []
        """The training loaders that the script makes outside ``job.epochs``, and so in every attempt."""
        self._probes: dict[int, Callable[[], DataProbe | None]] = {}
        self._held: dict[int, DataProbe] = {}
        """The probes of loaders that may turn out to be skipped, after the script has dropped them."""
        self._notes: dict[int, dict[str, Any]] = {}
        self._pass_steps: dict[int, int] = {}
        """The step count at each loader's first pass in this attempt."""
        self._skipped: set[int] | None = None
        """The loaders that existed when ``job.epochs`` skipped all its epochs; None: it never has."""
        self._streams: set[int] = set()
        self._resumed: set[int] = set()
        """The streams that this attempt reads again up to a saved position, until they are compared."""
        self._verdicts: dict[int, bool | None] = {}

    def start(self, saved: Mapping[str, Any], *, finished_in: str) -> None:
        """Begin with what `describe` has returned. ``finished_in`` is the directory, if its job has finished."""
        self._saved = saved
        self._is_started = True
        self._directory = finished_in
        self._first_steps = self._num_steps()
        for index in self._probes:
            self._activate(index)

    def describe(self) -> dict[str, Any]:
        """Return the record for a checkpoint. A loader keeps its first attempt's notes, taken in its first epoch."""
        self._compare_resumed()
        notes = dict(self._saved.get("notes", {}))
        for index in filter(self._has_trained, self._loaders):
            notes[index] = [each for each in (*notes.get(index, ())[:1], self._notes.get(index)) if each]
        known = {*self._saved.get("loaders", ()), *self._loaders}
        return {"notes": notes, "loaders": sorted(known), "arguments": _digest_arguments()}

    def add(self, index: int, *, is_stream: bool) -> None:
        """Record a training loader that the script makes outside ``job.epochs``."""
        self._loaders.append(index)
        if is_stream:
            self._streams.add(index)

    def add_probe(self, index: int, probe: DataProbe) -> None:
        """Give a loader a probe. It is ignored unless the loader was added."""
        if index in self._loaders:
            self._probes[index] = weakref.ref(probe)
            if self._is_started:
                self._activate(index)

    def begin_pass(self, index: int, *, resumes_first: bool) -> None:
        """Record that the script iterates over a loader, perhaps from the middle of its first epoch."""
        if resumes_first and index in self._streams:
            self._resumed.add(index)
        self._pass_steps.setdefault(index, self._num_steps())

    def skip_epochs(self, *, are_last: bool) -> None:
        """Check a loop over ``job.epochs`` that yields nothing; ``are_last``: the finished job had no later one.

        Streams wait for `close`: a later loop may still train on them, and reading one may consume it.

        Raises:
            DataError: the data is new.
        """
        self._skipped = set(self._loaders)
        for index in self._expected():
            if index not in self._streams and self._is_new(index) and are_last:
                self._refuse(f"loader {index} has other data")

    def cancel(self) -> None:
        """Check nothing more, because the job exits before its end."""
        self._directory = ""

    def close(self) -> None:
        """Raise `DataError` if the job has ended without training on new data."""
        if not self._directory:
            return
        skipped = [index for index in self._expected() if self._skipped is not None or index not in self._pass_steps]
        added = (self._skipped or set()) - self._pass_steps.keys() - set(self._saved.get("loaders", self._loaders))
        for index in (*filter(self._is_new, skipped), *sorted(added)):
            self._refuse(f"loader {index} has other data")
        is_known = bool(skipped) and all(self._is_new(index) is False for index in skipped)
        if is_known or self._skipped is None or self._num_steps() > self._first_steps:
            return
        if self._saved.get("arguments", _digest_arguments()) != _digest_arguments():
            self._refuse("the script has other arguments, with data that cannot be compared")
        if self._warns:
            logger.warning(
                "nothing was trained, and the data cannot be compared with that of the finished job; %s", self._remedy()
            )

    def _compare_resumed(self) -> None:
        """Warn of a stream that begins otherwise than before the resume. It may only be augmented at random."""
        while self._resumed:
            index = self._resumed.pop()
            saved = self._saved.get("notes", {}).get(index)
            before = saved[0].get("head", ()) if saved else ()
            now = self._notes.get(index, {}).get("head", ())
            if self._warns and any(old != new for old, new in zip(before, now, strict=False)):
                logger.warning(
                    "the stream of loader %d has other samples than when the job was saved, and the resume has skipped"
                    " its start; if it is new data, name a new checkpoint directory and add --start-from",
                    index,
                )

    def _activate(self, index: int) -> None:
        if (probe := self._probes[index]()) is not None:
            probe.notes = self._notes[index] = {}
            if index in self._expected():
                self._held[index] = probe

    def _has_trained(self, index: int) -> bool:
        return index in self._pass_steps and self._num_steps() > self._pass_steps[index]

    def _expected(self) -> list[int]:
        """The loaders that the finished job trained on and this attempt has not. An older record lists none."""
        trained = self._saved.get("notes", self._loaders) if self._directory else ()
        return [index for index in self._loaders if index in trained and not self._has_trained(index)]

    def _is_new(self, index: int) -> bool | None:
        if index not in self._verdicts:
            verdict = self._differs(index)
            probe = self._held.pop(index, None)
            notes = self._saved.get("notes", {}).get(index)
            if not verdict and probe is not None and notes:
                found = {probe.differs(each) for each in notes}
                verdict = False if False in found else verdict if None in found else True
            self._verdicts[index] = verdict
        return self._verdicts[index]

    def _remedy(self) -> str:
        return (
            "to train on new data, name a new checkpoint directory and add"
            f" --start-from {shlex.quote(self._directory)} (start_from= of job.checkpoint)"
        )

    def _refuse(self, reason: str) -> NoReturn:
        text = f"cannot resume from {self._directory}: its job has finished and {reason}, which would be skipped"
        error = DataError(f"{text}; {self._remedy()}")
        self.cancel()
        raise error


def _digest_arguments() -> str:
    """Only a hash is saved, because arguments may hold secrets."""
    return hashlib.sha256(ascii(sys.argv[1:]).encode()).hexdigest()[:8]
