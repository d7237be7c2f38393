"""Random numbers of workers that were seeded alike, as they should be for one model and one dataset.

While a worker trains it draws numbers of its own, so that no two of them drop the same units or crop alike; between
epochs all draw the same again, whatever each has used.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.torch.devices import accelerator

__all__ = ["RngState", "WorkerRng", "SharedRng", "read_random", "write_random"]

States: TypeAlias = tuple[torch.Tensor, Any, Any, torch.Tensor | None]
"""Of the generators of torch, numpy, Python and the GPU at hand."""


class WorkerRng:
    """The generators during one epoch.

    Args:
        worker: number of the worker; the first one's numbers stay as they are.

    Attributes:
        seeds: by generator, what all workers go on from together.
    """

    def __init__(self, worker: int) -> None:
        self._states = read_random()
        torch_state, *others, _ = self._states
        states = (torch_state.numpy().tobytes(), *(repr(state).encode() for state in others))
        self.seeds = [int.from_bytes(hashlib.sha256(state).digest()[:4], "little") for state in states]
        if worker > 0:
            self._seed(worker)

    def join(self) -> None:
        """The epoch is over: all workers go on alike."""
        self._seed(0)

    def forget(self) -> None:
        """Nothing was trained: go on as if nothing had been drawn."""
        write_random(self._states)

    def _seed(self, number: int) -> None:
        for seed, base in zip(_GENERATORS, self.seeds, strict=True):
            seed((base + number * 0x9E3779B1) % 2**32)


class RngState:
    """The generators as they were before the script got the batch at hand, so that a later life of it draws the same.

    Args:
        worker: number of this worker.
    """

    def __init__(self, worker: int) -> None:
        self._worker = worker
        self._noise: WorkerRng | None = None
        self._states = read_random()
        self._next: dict[str, Any] | None = None
        self._used: dict[str, Any] | None = None

    def begin(self, noise: WorkerRng | None) -> None:
        """An epoch begins, with this noise; the first one may go on from an earlier life."""
        self._noise = noise
        saved, self._next = self._next, None
        self._used = saved
        if saved is None:
            return
        if noise is not None and saved["seeds"]:
            noise.seeds = saved["seeds"]
        if saved["worker"] == self._worker:
            write_random(saved["states"])

    def forget(self) -> None:
        """Nothing was trained in this epoch: it begins once more."""
        self._next = self._used

    def note(self) -> None:
        """The script is about to get a batch."""
        self._states = read_random()

    def save(self, *, between_epochs: bool) -> dict[str, Any]:
        """What a later life goes on from."""
        if between_epochs:
            return {"worker": -1, "states": read_random(), "seeds": []}
        seeds = self._noise.seeds if self._noise is not None else []
        return {"worker": self._worker, "states": self._states, "seeds": seeds}

    def resume_from(self, saved: dict[str, Any]) -> None:
        """Go on from there, if it was in an epoch, when that begins again."""
        if saved["worker"] < 0:
            write_random(saved["states"])
        else:
            self._next = saved


class SharedRng:
    """For what all workers must draw alike in the middle of an epoch: inside of ``with`` the generators go on from one
    time to the next.

    Args:
        seed: they begin with, the same on all workers; None: as they are, for a single worker.
    """

    def __init__(self, seed: int | None) -> None:
        self._states = self._outside = read_random()
        if seed is not None:
            for each in _GENERATORS:
                each(seed)
            self._states = read_random()
            write_random(self._outside)

    def __enter__(self) -> None:
        self._outside = read_random()
        write_random(self._states)

    def __exit__(self, *error: object) -> None:
        self._states = read_random()
        write_random(self._outside)


def read_random() -> States:
    """The states of the generators."""
    module = _gpu_in_use()
    gpu_state = module.get_rng_state() if module is not None else None
    return torch.get_rng_state(), np.random.get_state(), random.getstate(), gpu_state


def write_random(states: States) -> None:
    """Let the generators go on from these."""
    torch.set_rng_state(states[0])
    np.random.set_state(states[1])
    random.setstate(states[2])
    module = _gpu_in_use()
    if module is not None and states[3] is not None:
        module.set_rng_state(states[3])


def _seed_torch(seed: int) -> None:
    """As ``torch.manual_seed``, which first notes its caller's stack where no GPU is in use: slow, and under a lock."""
    torch.default_generator.manual_seed(seed)
    module = _gpu_in_use()
    if module is not None:
        module.manual_seed_all(seed)


def _gpu_in_use() -> Any:
    module = accelerator()
    return module if module is not None and module.is_initialized() else None


_GENERATORS: tuple[Callable[[int], object], ...] = (_seed_torch, np.random.seed, random.seed)
