"""Refuses new data that a resumed job would skip: all of it after the end of training, or the start of an epoch.

The loaders' samples decide. Where they are compared only in part or not at all, the script's files and arguments do,
and the log says what is not known.
"""

from __future__ import annotations

import logging
import shlex
import sys
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

from hpcps.checkpoint.inputs import Inputs
from hpcps.core.opened_files import OPENED
from hpcps.errors import DataError
from hpcps.worker.data_probe import DataProbe, Notes, Verdict

__all__ = ["NewDataCheck"]

logger = logging.getLogger(__name__)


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
