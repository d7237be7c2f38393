"""The RNG state in a checkpoint, with which a resumed run draws the same random numbers as an uninterrupted one."""

from __future__ import annotations

from typing import Any

from hpcps.torch.rng import WorkerRng, read_random, write_random

__all__ = ["RngState"]


class RngState:
    """The state of one worker's generators from before the loader read the current batch."""

    def __init__(self, worker_index: int) -> None:
        self._worker_index = worker_index
        self._rng: WorkerRng | None = None
        self._states = read_random()
        self._pending: dict[str, Any] | None = None
        """Restored state that takes effect when the next epoch begins."""
        self._applied: dict[str, Any] | None = None

    def begin_epoch(self, rng: WorkerRng | None) -> None:
        """Apply the restored state, if this is the first epoch after resuming."""
        self._rng = rng
        saved, self._pending = self._pending, None
        self._applied = saved
        if saved is None:
            return
        if rng is not None and saved["seeds"]:
            rng.seeds = saved["seeds"]
        if saved["worker"] == self._worker_index:
            write_random(saved["states"])

    def cancel_epoch(self) -> None:
        """Apply the restored state again at the next epoch, because nothing was trained in this one."""
        self._pending = self._applied

    def record(self) -> None:
        """Record the state before a batch is read."""
        self._states = read_random()

    def save(self, *, between_epochs: bool) -> dict[str, Any]:
        """Return the state for a checkpoint. Between epochs it is the same on all workers, marked by worker -1."""
        if between_epochs:
            return {"worker": -1, "states": read_random(), "seeds": []}
        seeds = self._rng.seeds if self._rng is not None else []
        return {"worker": self._worker_index, "states": self._states, "seeds": seeds}

    def restore(self, saved: dict[str, Any]) -> None:
        """Restore a state: at once if it was saved between epochs, else when the epoch begins again."""
        if saved["worker"] < 0:
            write_random(saved["states"])
        else:
            self._pending = saved
