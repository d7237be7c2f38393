"""Records the data of each training loader in a checkpoint, and refuses other data when the job resumes.

A loader has a length, digests of its samples and of their order, and the notes of a `DataProbe`. If these cannot decide
whether a resumed job skips new samples, it is refused too, unless the launcher or Slurm has restarted the same command.
"""

from __future__ import annotations

import logging
import os
import shlex
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NoReturn

from hpcps.checkpoint.replay import Replay
from hpcps.core.config import LAUNCH_VARIABLE
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES, LoaderOpen
from hpcps.worker.data_probe import DataProbe, Notes, Verdict
from hpcps.worker.interfaces import Fingerprints
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["DataCheck"]

logger = logging.getLogger(__name__)

_OVERRIDE = "If only chance or training changes its samples, pass check_samples=False to the loader"


class DataCheck:
    """The training loaders of one worker. Nothing is hashed before `prepare`.

    Args:
        loop: this worker's training loop.
        replay: says where the script is.
        num_steps: returns the script's optimizer steps over all attempts.
    """

    def __init__(self, loop: TrainingLoop, replay: Replay, num_steps: Callable[[], int]) -> None:
        self._loop = loop
        self._replay = replay
        self._num_steps = num_steps
        self._worker = loop.worker.worker_index
        self._directory = ""
        self._records: dict[int, dict[str, Any]] = {}
        self._notes: dict[int, Notes] = {}
        self._sources: weakref.WeakValueDictionary[int, Fingerprints] = weakref.WeakValueDictionary()
        self._probes: weakref.WeakValueDictionary[int, DataProbe] = weakref.WeakValueDictionary()
        self._fixed: list[int] = []
        """The loaders that the script makes outside ``job.epochs``, and so in every attempt."""
        self._trusted: set[int] = set()
        self._pass_steps: dict[int, int] = {}
        """The step count at each loader's first pass in this attempt."""
        self._old_records: Mapping[int, Mapping[str, Any]] = {}
        self._old: Mapping[str, Any] = {}
        """The rest of what `describe` has returned for the checkpoint."""
        self._finished_steps: int | None = None
        """The step count of the checkpoint, if that is a final one."""
        self._held: list[DataProbe] = []
        """The probes of loaders that a finished job may skip, after the script has dropped them."""
        self._skipped: set[int] | None = None
        """The loaders that existed when ``job.epochs`` skipped all its epochs; None: it never has."""

    def add(self, loader: LoaderOpen, source: Fingerprints | None) -> None:
        """Record a new loader; ``source`` is None for a stream."""
        index = loader.loader
        self._records[index] = {"num_samples": loader.num_samples, "global_batch": loader.global_batch, "samples": ""}
        if not self._replay.in_epoch:
            self._fixed.append(index)
        if source is not None:
            self._sources[index] = source
            self._records[index]["samples"] = source.digest_data() if self._directory else ""

    def add_probe(self, index: int, probe: DataProbe) -> None:
        """Give a loader a probe."""
        self._probes[index] = probe
        if self._directory:
            self._notes = {at: each for at, each in self._notes.items() if at in self._probes or at in self._fixed}
            self._notes[index] = probe.start()
        if index in self._expected():
            self._held.append(probe)

    def trust(self, index: int) -> None:
        """Take a loader's data for that of the checkpoint, as the script has asked."""
        self._trusted.add(index)

    def prepare(self, directory: str) -> None:
        """Hash the open loaders, before a checkpoint restores any state of their datasets."""
        self._directory = directory
        self._notes = {index: probe.start() for index, probe in self._probes.items()}
        for index, source in self._sources.items():
            self._records[index]["samples"] = source.digest_data()

    def resume(self, saved: Mapping[str, Any], *, is_finished: bool) -> None:
        """Compare from now on with what `describe` has returned."""
        self._old_records = saved.get("data", {})
        self._old = saved.get("new_data", {})
        self._finished_steps = self._num_steps() if is_finished else None
        self._held = [self._probes[index] for index in self._expected() if index in self._probes]

    def describe(self) -> dict[str, Any]:
        """Return the fields for a checkpoint. A loader keeps those of the last attempt that used it."""
        used = {index: self._records[index] for index in self._pass_steps}
        fixed = {*self._old.get("loaders", ()), *self._fixed}
        notes = dict(self._old.get("notes", {}))
        notes |= {index: self._notes.get(index, {}) for index in filter(self._has_trained, self._pass_steps)}
        notes = {index: each for index, each in notes.items() if index in fixed or index in self._probes}
        return {
            "data": {**self._records, **self._old_records, **used},
            "new_data": {"notes": notes, "loaders": sorted(fixed), "worker": self._worker, "attempt": _attempt()},
        }

    # --- a job that trains on --------------------------------------------------------------------------

    def begin_pass(self, index: int, *, resumes: bool) -> None:
        """Record that the script iterates over a loader, which ``resumes`` if it skips the start of the epoch.

        Raises:
            DataError: its data or its order has changed. A stream raises this while it skips.
        """
        is_first = not self._has_trained(index)
        self._pass_steps.setdefault(index, self._num_steps())
        new = self._records[index]
        if (source := self._sources.get(index)) is not None:
            new["order"] = source.digest_order() + source.digest_data()
            new["order_settings"] = source.order_settings
        old = self._old_records.get(index)
        if old is None or index in self._trusted or not (is_first or resumes):
            return
        on_other = partial(self._on_other_samples, index, resumes=resumes)
        if self._compare_digests(index) is Verdict.NEW:
            on_other(Verdict.NEW)
        if (probe := self._probes.get(index)) is not None and (notes := self._old_notes(index)):
            probe.follow(notes, on_other if self._old["worker"] == self._worker else lambda _: None, resumes=resumes)
        is_resized = old["global_batch"] != new["global_batch"]
        has_other_order = resumes and "order" in old and old["order"] != new.get("order")
        if has_other_order and (old.get("order_settings") or not is_resized):
            remedy = f"seed its sampler, or register it with job.checkpoint. {_OVERRIDE}"
            if old.get("order_settings"):
                remedy = f"finish the epoch with {old['order_settings']}, in the release of hpcps that saved it"
            raise DataError(
                f"cannot resume in the middle of an epoch of loader {index}: it has another order than when the job was"
                f" saved, so samples would be repeated and omitted; {remedy}"
            )
        if is_resized and self._worker == 0:
            text = "loader %d has a global batch of %d, had %d when the job was saved"
            logger.warning(text, index, new["global_batch"], old["global_batch"])

    def _on_other_samples(self, index: int, verdict: Verdict, *, resumes: bool) -> None:
        """Between two epochs nothing is skipped, so a loader that differs from one pass to the next may go on."""
        if verdict is not Verdict.NEW and self._is_restart():
            logger.warning("loader %d has other samples than before the restart, apparently by chance", index)
        elif resumes or index in self._fixed:
            raise DataError(
                f"cannot resume {'in the middle of an epoch of' if resumes else 'with'} loader {index}: it has other"
                f" samples than when the job was saved; use the same data and seed its random split;"
                f" {self._remedy()}. {_OVERRIDE}"
            )

    # --- a job that had finished -----------------------------------------------------------------------

    def skip_epochs(self, *, are_last: bool) -> None:
        """Check a loop over ``job.epochs`` that yields nothing; ``are_last``: the finished job had no later one.

        Streams wait for `check_finished`: a later loop may still train on them, and reading one may consume it.

        Raises:
            DataError: the data is new.
        """
        self._skipped = set(self._fixed)
        if not are_last:
            return
        for index in self._expected():
            if self._records[index]["num_samples"] != STREAM_SAMPLES and self._compare(index) is Verdict.NEW:
                self._refuse(f"loader {index} has other data, which would be skipped")

    def check_finished(self) -> None:
        """After the script's end, raise `DataError` if it has skipped data that is new, or that may be."""
        only_evaluates = self._replay.is_waiting and self._skipped is None
        if self._finished_steps is None or self._worker or only_evaluates or self._loop.is_interrupted:
            return
        verdicts = {index: self._compare(index) for index in self._expected()}
        added = (self._skipped or set()) - self._pass_steps.keys() - set(self._old.get("loaders", self._fixed))
        for index in sorted(added | {index for index, verdict in verdicts.items() if verdict is Verdict.NEW}):
            self._refuse(
                f"loader {index} has other data, which would be skipped (check_samples=False accepts random data)"
            )
        is_unknown = max(verdicts.values(), default=Verdict.UNKNOWN) >= Verdict.UNKNOWN
        if is_unknown and self._old and self._num_steps() == self._finished_steps and not self._is_restart():
            self._refuse(
                "nothing was trained, on data that cannot be compared with that job's; to only evaluate, skip"
                " job.epochs, or create a DistributedLoader before it, with check_samples=False if it is random"
            )

    def _expected(self) -> list[int]:
        """The loaders that the finished job trained on and this attempt has not. An older record lists none."""
        trained = self._old.get("notes", self._fixed) if self._finished_steps is not None else ()
        return [index for index in self._fixed if index in trained and not self._has_trained(index)]

    def _compare(self, index: int) -> Verdict:
        """Compare a loader that the job does not train on."""
        if index in self._trusted:
            return Verdict.SAME
        verdict = self._compare_digests(index)
        probe = self._probes.get(index)
        if verdict is Verdict.NEW or probe is None or not (notes := self._old_notes(index)):
            return verdict
        return verdict if (found := probe.compare(notes)) is Verdict.UNKNOWN else found

    def _refuse(self, reason: str) -> NoReturn:
        self._finished_steps = None
        raise DataError(f"cannot resume from {self._directory}: its job has finished and {reason}; {self._remedy()}")

    # --- both ------------------------------------------------------------------------------------------

    def _compare_digests(self, index: int) -> Verdict:
        new = self._records[index]
        old = self._old_records.get(index, {})
        if old.get("global_batch") == new["global_batch"] and old["num_samples"] != new["num_samples"]:
            return Verdict.NEW
        if not (old.get("samples") and new["samples"]):
            return Verdict.UNKNOWN
        return Verdict.SAME if old["samples"] == new["samples"] else Verdict.NEW

    def _has_trained(self, index: int) -> bool:
        return index in self._pass_steps and self._num_steps() > self._pass_steps[index]

    def _old_notes(self, index: int) -> Notes:
        notes = self._old.get("notes", {}).get(index)
        return notes if isinstance(notes, dict) else {}  # an older record has a list of other digests

    def _is_restart(self) -> bool:
        """Whether the launcher or Slurm has started the command of the checkpoint again."""
        launch, slurm_job, num_requeues = _attempt()
        old_launch, old_job, old_requeues = self._old.get("attempt", ("", "", ""))
        return bool((launch and launch == old_launch) or (slurm_job == old_job != "" and num_requeues != old_requeues))

    def _remedy(self) -> str:
        start = f"--start-from {shlex.quote(self._directory)} (start_from= of job.checkpoint)"
        return f"to train on new data, name a new checkpoint directory and add {start}"


def _attempt() -> list[str]:
    return [os.environ.get(name, "") for name in (LAUNCH_VARIABLE, "SLURM_JOB_ID", "SLURM_RESTART_COUNT")]
