"""Makes code that a resumed script runs again take effect once.

A script that was saved in mid-epoch runs the top of that epoch again, and one with several loops over ``job.epochs``
runs the code between them again:

    job.checkpoint    top of the epoch                              the loop over batches begins
    restore ────────▶ hold the state, rewind ──▶ the script's code ──▶ put the held state back ──▶ batch k

The code before each training pass of an epoch is a *section*. Every attempt records the RNG state at the start of a
section, and the previous values of the hyperparameters and small registered objects that it changes. Rewinding sets
these, so the section draws and computes what it did before. All else, such as weights, has the checkpoint's values.
The servers hold an embedding table once a section loads its rows or their optimizer state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

from hpcps.errors import DataError
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["RANDOM", "Replay", "Script", "Values"]

Values: TypeAlias = dict[tuple[Any, ...], bytes | None]
"""Serialized values by their place in the script; None: there is no value."""

RANDOM = ("random",)
"""The place of the RNG state, which every section rewinds."""

_START = [0, 0, 0]
_MAX_SECTIONS = 64
"""A checkpoint has the first section of its epoch and this many of the latest, each of about 15 KiB."""


class Script(Protocol):
    """What `Replay` calls of `ScriptState`, which documents the methods and needs torch."""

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
        is_held: what the script changes now is undone when it reaches the place of the checkpoint.
    """

    def __init__(self, loop: TrainingLoop, script: Callable[[], Script]) -> None:
        self.is_waiting = False
        self.is_held = False
        self._loop = loop
        self._script = script
        self._script_epoch = -1
        self._sections: dict[int, dict[str, Any]] = {}
        self._index = 0
        """The index of the current section, which is the number of passes that have ended in this epoch."""
        self._start: Values = {}
        """The values at its start."""
        self._target: dict[str, Any] | None = None
        """What `describe` returned for the checkpoint, until the script trains on from there."""
        self._positions: dict[int, list[int]] = {}
        """By loader, the checkpoint's epoch, its used samples, and the completed passes that are left to skip."""
        self._num_loops = 0
        self._stops: dict[int, int] = {}
        """For each loop over ``job.epochs`` that the script has left early, counted from 1, its last epoch."""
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
        return {
            "place": place,
            "in_epoch": self.in_epoch,
            "uses_epochs": self._loop.uses_epochs,
            "sections": sections,
            "stops": self._stops,
        }

    def resume(self, saved: Mapping[str, Any] | None, loaders: Sequence[Sequence[int]]) -> None:
        """Begin the replay, with the loaders' positions. ``saved`` is None for a checkpoint without a record."""
        self._positions = {index: [epoch, cursor, skips] for index, (epoch, cursor, _, skips) in enumerate(loaders)}
        place = "batch" if any(cursor for _, cursor, _ in self._positions.values()) else "epoch"
        target = self._target = {
            "place": place,
            "in_epoch": False,
            "uses_epochs": False,
            "sections": {},
            **(saved or {}),
        }
        self._stops = target.get("stops", {})
        self.is_waiting = target["uses_epochs"]
        self._saved_counts = self._loop.metrics.num_steps, self._loop.metrics.num_samples
        if not self.is_waiting and target["place"] != "batch":
            self._arrive()
            self._end()
        elif not self.is_waiting and saved:  # nothing marks where the top of its epoch begins
            self._hold()

    # --- events ----------------------------------------------------------------------------------------

    def begin_loop(self, count: int) -> bool:
        """A loop over ``job.epochs`` begins. Returns True if it is shorter, as an earlier attempt has left it early."""
        loop = self._loop
        target = self._target
        self._num_loops += 1
        loop.uses_epochs = loop.uses_epochs or count > 0
        loop.num_epochs = self._stops.get(self._num_loops, loop.num_epochs + count)
        if target and target["place"] == "end" and target["in_epoch"] and loop.metrics.epoch < loop.num_epochs:
            target["in_epoch"] = False
            self.leave_loop()
        return self._num_loops in self._stops

    def leave_loop(self) -> None:
        """The script has left its loop over ``job.epochs`` early."""
        self._loop.num_epochs = self._stops[self._num_loops] = self._loop.metrics.epoch

    def before_step(self) -> None:
        """An optimizer is about to step.

        Raises:
            DataError: the script has not reached the place of the checkpoint, and a step cannot be undone.
        """
        if self.is_waiting or self.is_held:
            raise DataError(
                "cannot resume: the script makes an optimizer step before it reaches the place of the checkpoint, so"
                " that step would be applied twice; skip it if job.checkpoint returns True"
            )
        self._end()

    def begin_script_epoch(self, number: int) -> None:
        """The script is about to get an epoch from ``job.epochs``."""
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
        if not self.is_waiting:
            self._close_section()
            if self._target is not None:
                self._arrive()

    def before_batch(self, index: int) -> None:
        """The script is about to get a batch of a pass; with the second one it is known not to peek."""
        if index and not self.is_waiting:
            self._end()

    def end_pass(self, *, peeked: bool) -> None:
        """The script has left a training pass."""
        if self.is_waiting:
            self._loop.metrics.num_steps, self._loop.metrics.num_samples = self._saved_counts
            return
        if not peeked:
            self._end()
        self._sections.get(self._index, {})["peeked"] = peeked
        self._open_section(self._index + 1)

    def skips_pass(self, loader: int) -> bool:
        """A pass begins. Returns True if the earlier attempt has completed it, so that the script gets no batches."""
        position = self._positions.get(loader, _START)
        if self.is_waiting or self.expects_peek or not position[-1]:
            return False
        position[-1] -= 1
        self._close_section()
        self._open_section(self._index + 1)
        return True

    def first_epoch(self, loader: int) -> int:
        """The lowest number of a loader's next pass. One before ``job.epochs`` is the same in every attempt."""
        epoch, _, num_skips = self._positions.get(loader, _START)
        return 0 if self.is_waiting else epoch - num_skips  # passes are left to skip only for a peek

    def first_position(self, loader: int, epoch: int) -> int:
        """The samples of a loader's epoch that the earlier attempt has used."""
        saved_epoch, cursor, _ = self._positions.get(loader, _START)
        return cursor if epoch == saved_epoch else 0

    # --- internals -------------------------------------------------------------------------------------

    def _restart(self) -> None:
        self._sections = {}
        self._open_section(0)

    def _open_section(self, index: int) -> None:
        if self._target is not None:
            self._hold()
            self._script().write_values(self._target["sections"].get(index, {}).get("values", {}))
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
        self.is_held = True

    def _arrive(self) -> None:
        self.is_held = False
        if self._put_back is not None:
            self._put_back()
        self._script().apply_random()

    def _end(self) -> None:
        self._target = None
        self._put_back = None
        self.is_waiting = self.is_held = False
