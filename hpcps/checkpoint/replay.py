"""Makes code that a resumed script runs again take effect once.

A script that was saved in mid-epoch runs the top of that epoch again, and one with several loops over ``job.epochs``
runs the code between them again:

    job.checkpoint    top of the epoch                              the loop over batches begins
    restore ────────▶ hold the state, rewind ──▶ the script's code ──▶ put the held state back ──▶ batch k

The code before each training pass of an epoch is a *section*. Every attempt records the RNG state at the start of a
section, and the previous values of the hyperparameters and small registered objects that it changes. Rewinding sets
these, so the section draws and computes what it did before. All else, such as weights, has the checkpoint's values.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeAlias

from hpcps.worker.training_loop import TrainingLoop

__all__ = ["RANDOM", "Replay", "Script", "Values"]

logger = logging.getLogger(__name__)

Values: TypeAlias = dict[tuple[Any, ...], bytes | None]
"""Serialized values by their place in the script; None: there is no value."""

RANDOM = ("random",)
"""The place of the RNG state, which every section rewinds."""

_MAX_SECTIONS = 64
"""A checkpoint has the first section of its epoch and this many of the latest, each of about 15 KiB."""


class Script(Protocol):
    """What `Replay` calls of `ScriptState`, which documents the methods and needs torch."""

    @property
    def num_steps(self) -> int: ...
    def read_values(self) -> Values: ...
    def write_values(self, values: Values) -> None: ...
    def hold(self) -> Callable[[], None]: ...
    def apply_random(self) -> None: ...


class Replay:
    """Records the sections of one worker's script, and replays them until it reaches the place of the checkpoint.

    Args:
        loop: this worker's training loop.
        script: returns its state.

    Attributes:
        is_waiting: the checkpoint was saved in or after ``job.epochs``, and the script has not got there yet.
    """

    def __init__(self, loop: TrainingLoop, script: Callable[[], Script]) -> None:
        self.is_waiting = False
        self._loop = loop
        self._script = script
        self._script_epoch = -1
        self._sections: dict[int, dict[str, Any]] = {}
        self._index = 0
        """The index of the current section, which is the number of passes that have ended in this epoch."""
        self._start: Values = {}
        """The values at its start."""
        self._target: Mapping[str, Any] | None = None
        """What `describe` returned for the checkpoint, until the script trains on from there."""
        self._saved_steps = 0
        self._saved_counts = 0, 0
        """The steps and samples in the metrics, which also count batches without a gradient."""
        self._put_back: Callable[[], None] | None = None

    @property
    def in_epoch(self) -> bool:
        """Whether the script is in the body of its loop over ``job.epochs``."""
        return self._script_epoch == self._loop.metrics.epoch < self._loop.num_epochs

    @property
    def is_replaying(self) -> bool:
        """True until the script has passed the place of the checkpoint; there is nothing new to save before."""
        return self._target is not None

    @property
    def expects_peek(self) -> bool:
        """Whether the earlier attempt only peeked at the first batch of the next pass."""
        return self._target is not None and self._target["sections"].get(self._index, {}).get("peeked", False)

    def describe(self, place: str) -> dict[str, Any]:
        """Return the record for a checkpoint before a ``"batch"``, before an ``"epoch"``, or at the ``"end"``."""
        sections = self._sections if place == "batch" else {}
        return {"place": place, "in_epoch": self.in_epoch, "uses_epochs": self._loop.uses_epochs, "sections": sections}

    def resume(self, saved: Mapping[str, Any] | None, *, is_mid_epoch: bool) -> None:
        """Begin the replay. ``saved`` is None for a checkpoint without a record."""
        place = "batch" if is_mid_epoch else "epoch"
        target = self._target = saved or {"place": place, "in_epoch": False, "uses_epochs": False, "sections": {}}
        self._saved_steps = self._script().num_steps
        self.is_waiting = target["uses_epochs"]
        self._saved_counts = self._loop.metrics.num_steps, self._loop.metrics.num_samples
        if target["place"] == "end" and target["in_epoch"]:
            self._warn(
                "the checkpoint was saved by job.finish() inside the loop over job.epochs: that epoch runs again"
            )
        if not self.is_waiting and target["place"] != "batch":
            self._arrive()
            self._end()

    # --- events ----------------------------------------------------------------------------------------

    def begin_script_epoch(self, number: int) -> None:
        """The script is about to get an epoch from ``job.epochs``."""
        self._check_steps()
        if self._target is not None and self._script_epoch >= 0:  # the saved epoch had no training pass this time
            self._end()
        self._script_epoch = number
        self.is_waiting = False
        if self._target is not None and self._target["place"] != "batch":
            self._arrive()
            self._end()
        self._restart()

    def before_finish(self) -> None:
        """A loop over ``job.epochs`` ends, which an earlier attempt may have completed, or the script calls finish."""
        self._check_steps()
        target = self._target
        loop = self._loop
        if target is None or not self.is_waiting:
            return
        is_last = loop.num_epochs >= loop.metrics.epoch and not target["in_epoch"]
        self.is_waiting = not is_last
        if is_last and target["place"] == "end":
            self._arrive()
            self._end()
        else:
            self._hold()

    def before_order(self) -> None:
        """The order of a training pass is about to be drawn. Outside ``job.epochs`` a section has only that draw."""
        if not (self.is_waiting or self.in_epoch or self._sections.get(self._index - 1, {}).get("peeked")):
            self._restart()

    def begin_pass(self) -> None:
        """The order of a training pass is drawn, and its first batch is about to be read."""
        self._check_steps()
        if not self.is_waiting:
            self._close_section()
            if self._target is not None:
                self._arrive()

    def before_batch(self, index: int) -> None:
        """The script is about to get a batch of a pass; with the second one it is known not to peek."""
        if index and self._target is not None:
            self._check_steps() if self.is_waiting else self._end()

    def end_pass(self, *, peeked: bool) -> None:
        """The script has left a training pass."""
        if self.is_waiting:
            self._check_steps()
        if self.is_waiting:
            self._loop.metrics.num_steps, self._loop.metrics.num_samples = self._saved_counts
            return
        if not peeked:
            self._end()
        self._sections.get(self._index, {})["peeked"] = peeked
        self._open_section(self._index + 1)

    def skip_pass(self) -> None:
        """The script gets no batches from a pass that the earlier attempt completed."""
        self._close_section()
        self._open_section(self._index + 1)

    # --- internals -------------------------------------------------------------------------------------

    def _restart(self) -> None:
        if self._target is not None:
            self._hold()
        self._sections = {}
        self._open_section(0)

    def _open_section(self, index: int) -> None:
        if self._target is not None and index in self._target["sections"]:
            self._script().write_values(self._target["sections"][index]["values"])
        self._index, self._start = index, self._script().read_values()

    def _close_section(self) -> None:
        start = self._start
        now = self._script().read_values()
        changed = {key: start.get(key) for key in start | now if key == RANDOM or start.get(key) != now.get(key)}
        self._sections[self._index] = {"values": changed if start else {}}
        if self._index > _MAX_SECTIONS:
            self._sections.pop(self._index - _MAX_SECTIONS, None)

    def _hold(self) -> None:
        self._put_back = self._put_back or self._script().hold()

    def _arrive(self) -> None:
        if self._put_back is not None:
            self._put_back()
        self._script().apply_random()

    def _end(self) -> None:
        self._target = None
        self._put_back = None
        self.is_waiting = False

    def _check_steps(self) -> None:
        """Give up if the script has trained before the place of the checkpoint: steps cannot be undone."""
        if self._target is not None and self._script().num_steps != self._saved_steps:
            self._warn(
                "the script made optimizer steps before it reached the place of the checkpoint, so its result differs"
                " from that of an uninterrupted run; skip them if job.checkpoint returns True"
            )
            self._end()
            self._script().apply_random()

    def _warn(self, text: str) -> None:
        if self._loop.worker.worker_index == 0:
            logger.warning("%s", text)
