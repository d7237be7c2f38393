"""The RNG state in a checkpoint, with which a resumed run draws the same random numbers as an uninterrupted one.

It covers the global generators and those that the script has registered. A restored state takes effect only when the
script reaches the place of the checkpoint, so that its setup code draws the same numbers in every attempt.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcps.torch.device.rng import WorkerRng, read_random, write_random
from hpcps.torch.state.stateful import is_generator, read_state, write_state

__all__ = ["RngState"]


class RngState:
    """The state of one worker's generators from before the loader read the current batch.

    Attributes:
        streams: this worker's, in the latest training epoch; None with a single worker.
        named: the recorded states of the script's generators.
    """

    def __init__(self, worker_index: int) -> None:
        self.streams: WorkerRng | None = None
        self.named: dict[str, Any] = {}
        self._worker_index = worker_index
        self._generators: dict[str, Any] = {}
        self._states = read_random()
        self._saved: dict[str, Any] = {}

    def track(self, objects: Mapping[str, Any]) -> None:
        """Cover the generators among the script's objects too."""
        self._generators = {name: each for name, each in objects.items() if is_generator(each)}

    def read(self) -> tuple[Any, dict[str, Any]]:
        """Return the current states of the global and of the script's generators."""
        return read_random(), {name: read_state(each) for name, each in self._generators.items()}

    def write(self, states: Any, named: Mapping[str, Any]) -> None:
        """Set the states that `read` returned; with ``states=None`` only those of the script's generators."""
        if states is not None:
            write_random(states)
        for name, each in self._generators.items():
            write_state(each, named[name])

    def record(self) -> None:
        """Record the state before a batch is read."""
        self._states, self.named = self.read()

    def save(self, *, between_epochs: bool) -> dict[str, Any]:
        """Return the global state for a checkpoint. Between epochs all workers have the same, marked by worker -1."""
        if between_epochs:
            self.record()
            return {"worker": -1, "states": self._states, "seeds": []}
        seeds = self.streams.seeds if self.streams is not None else []
        return {"worker": self._worker_index, "states": self._states, "seeds": seeds}

    def restore(self, saved: Mapping[str, Any], kept: Mapping[str, Any]) -> None:
        """Keep what `save` returned, and the saved states of the script's objects, for `apply`."""
        self._saved = {**saved, "named": {name: kept[name] for name in self._generators}}

    def apply(self) -> None:
        """Set the restored state. A worker that the saved job did not have keeps its own global streams."""
        saved = self._saved
        if self.streams is not None and saved["seeds"]:
            self.streams.seeds = saved["seeds"]
        self.write(saved["states"] if saved["worker"] in (-1, self._worker_index) else None, saved["named"])
