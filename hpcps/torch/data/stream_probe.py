"""Recognizes a stream in a later run, by a running digest of all samples that a pass has read.

A stream that differs from the digest is read a second time with the same global random numbers. If it then repeats
itself, it is new data. If not, it is random, and nothing is known.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from hpcps.torch.data.randomness import digest_state, scratch_copy
from hpcps.torch.data.sketches import Digest
from hpcps.torch.data.watched_stream import Mark, WatchedStream
from hpcps.torch.device.rng import SharedRng, read_random, write_random
from hpcps.worker.data_probe import Notes, Verdict

__all__ = ["StreamProbe"]

logger = logging.getLogger(__name__)

_RECENT_MARKS = 4
"""The loader reads fewer batches beyond a checkpoint's position. Earlier marks are kept at doubling distances."""
_DEADLINE_S = 20.0
"""The limit of a read that only compares."""


class StreamProbe:
    """The `DataProbe` of a stream.

    Its notes have the marks of three passes: the ``latest``, this attempt's ``first``, and the job's ``original``,
    which a new dataset object repeats even if its order depends on the epoch.
    """

    def __init__(self, stream: Iterable[Any]) -> None:
        self.is_started = False
        self._stream = stream
        self._notes: Notes = {}
        self._watched: WatchedStream | None = None
        self._check: Callable[[Mark], Verdict | None] | None = None
        self._report: Callable[[Verdict], None] = lambda verdict: None

    def start(self) -> Notes:
        self.is_started = True
        return self._notes

    def watch(self, watched: WatchedStream, epoch: int) -> None:
        """Note a pass, if the job saves checkpoints."""
        if not self.is_started:
            return
        self._stream = watched.stream
        self._watched = watched
        self._check = None
        noted = self._notes["latest"] = {"epoch": epoch, "size": watched.size, "marks": []}
        if self._notes.get("first", noted)["epoch"] == epoch:  # after a peek, an epoch begins again
            self._notes["first"] = noted
        watched.on_mark = partial(self._on_mark, watched, noted)

    def follow(self, saved: Notes, report: Callable[[Verdict], None], *, resumes: bool) -> None:
        watched = self._watched
        if watched is None or "latest" not in saved:
            report(Verdict.NEW)
            return
        noted = self._notes["first"] = self._notes["latest"]
        original = saved.get("original") or saved["first"]
        self._notes["original"] = original if original["epoch"] < noted["epoch"] else noted
        self._report = report
        old = saved["latest"]
        skipped = {mark["count"]: mark for mark in reversed(old["marks"]) if mark["count"] <= watched.start}
        if resumes and skipped and old["epoch"] == noted["epoch"]:
            watched.stops = skipped
            self._check = partial(_check_skipped, watched, old, skipped)
        elif resumes:
            report(Verdict.UNKNOWN)
        elif old["marks"] and old["marks"][-1]["ends"]:
            self._check = partial(_check_end, old["marks"][-1])

    def compare(self, saved: Notes) -> Verdict:
        if "first" not in saved:
            return Verdict.NEW
        passes = {each["epoch"]: each for each in (saved.get("original"), saved["first"]) if each and each["marks"]}
        verdicts = []
        for noted in passes.values():
            verdicts.append(_compare_pass(self._stream, noted))
            if verdicts[-1] <= Verdict.UNKNOWN:
                break
        return min(verdicts, default=Verdict.UNKNOWN)

    def _on_mark(self, watched: WatchedStream, noted: Notes, mark: Mark) -> None:
        noted["states"] = watched.states
        marks = noted["marks"]
        marks.append(mark)
        at = len(marks) - _RECENT_MARKS - 1
        if at > 0 and marks[at]["count"] < 2 * marks[at - 1]["count"]:
            del marks[at]
        if self._check is not None and watched is self._watched and (verdict := self._check(mark)):
            self._check = None
            self._report(verdict)


def _check_skipped(watched: WatchedStream, old: Notes, skipped: dict[int, Mark], mark: Mark) -> Verdict | None:
    """Compare a mark of the samples that a resume skips; None: the verdict needs later ones."""
    if mark["count"] not in skipped and not mark["ends"]:
        return None
    expected = skipped[max(skipped) if mark["ends"] else mark["count"]]
    if _agrees(expected, mark):
        least = Verdict.SAME if expected["ends"] or mark["count"] == watched.start else Verdict.SAMPLED
        return max(least, _sameness(expected, mark)) if mark["count"] == max(skipped) else None
    if digest_state(watched.states) not in (digest_state(old["states"]), digest_state(read_random())):
        return Verdict.RANDOM  # it has drawn other global random numbers, as with one worker in place of several
    noted = {"size": watched.size, "states": watched.states}
    is_new = _has_same_draws(expected, mark) or _repeats(mark, _read(scratch_copy(watched.stream), noted, [mark]))
    return Verdict.NEW if is_new else Verdict.RANDOM


def _check_end(expected: Mark, mark: Mark) -> Verdict | None:
    """Compare a whole pass with the previous epoch."""
    return (Verdict.SAME if _agrees(expected, mark) else Verdict.RANDOM) if mark["ends"] else None


def _compare_pass(stream: Iterable[Any], noted: Notes) -> Verdict:
    marks = noted["marks"]
    found = _read(stream, noted, marks)
    if not found:
        return Verdict.UNKNOWN
    last = found[-1]
    by_count = {mark["count"]: mark for mark in marks}
    expected = marks[-1] if last["ends"] else by_count.get(last["count"], marks[-1])
    if _agrees(expected, last):
        return max(_sameness(expected, last), Verdict.SAME if last["ends"] else Verdict.SAMPLED)
    first = next((each for each in found if not _agrees(by_count.get(each["count"], expected), each)), last)
    if _has_same_draws(by_count.get(first["count"], expected), first):
        return Verdict.NEW
    is_resized = last["count"] != expected["count"]
    again = _read(stream, noted, [first, last] if is_resized else [first])
    keeps_size = is_resized and any((each["count"], each["ends"]) == (last["count"], last["ends"]) for each in again)
    return Verdict.NEW if keeps_size or _repeats(first, again) else Verdict.RANDOM


def _agrees(expected: Mark, mark: Mark) -> bool:
    return expected["count"] == mark["count"] and Digest.are_close(expected, mark)


def _sameness(expected: Mark, mark: Mark) -> Verdict:
    if mark["exact"] == Digest().describe()["exact"]:  # the samples show no numbers or texts
        return Verdict.UNKNOWN
    return Verdict.SAME if expected["exact"] == mark["exact"] else Verdict.SAMPLED


def _has_same_draws(expected: Mark, mark: Mark) -> bool:
    return bool(mark["generators"] and mark["generators"] == expected["generators"])


def _repeats(mark: Mark, again: Sequence[Mark]) -> bool:
    return any(all(each[key] == mark[key] for key in ("count", "exact", "generators")) for each in again)


def _read(stream: Iterable[Any], noted: Notes, marks: Sequence[Mark]) -> list[Mark]:
    """Return a new pass's marks at the same positions and at its end, as far as it gets before the deadline."""
    limit = 2 * marks[-1]["count"] + 1 if marks[-1]["ends"] else marks[-1]["count"]  # it may be endless now
    found: list[Mark] = []
    stops = {limit, *(mark["count"] for mark in marks)}
    watched = WatchedStream(stream, size=noted["size"])
    watched.stops = stops
    watched.on_mark = lambda mark: found.append(mark) if mark["ends"] or mark["count"] in stops else None
    is_late = threading.Event()

    def read() -> None:
        try:
            any(is_late.is_set() for _ in itertools.islice(watched, limit))
        except Exception as error:  # for example, its source is closed by now
            logger.info("cannot read the stream to compare it with the checkpoint's: %r", error)

    thread = threading.Thread(target=read, name="hpcps-compare", daemon=True)  # a blocked read cannot be interrupted
    with SharedRng(None):
        write_random(noted["states"])
        thread.start()
        thread.join(_DEADLINE_S)
        is_late.set()
        thread.join(_DEADLINE_S / 10)  # a stream that is only long stops at its next sample
        return list(found)
