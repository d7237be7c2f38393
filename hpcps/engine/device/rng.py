"""Per-worker random numbers for scripts that seed all workers identically, as one model and one dataset require.

During a training epoch each worker has its own streams, so dropout masks and augmentations differ. Between epochs all
workers draw the same numbers again, however many each has consumed.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.engine.device.devices import accelerator

__all__ = ["SharedRng", "WorkerRng", "read_random", "seed_all", "write_random"]

States: TypeAlias = tuple[torch.Tensor, Any, Any, torch.Tensor | None]
"""RNG states of torch, numpy, Python and the current GPU."""


class WorkerRng:
    """Seeds the generators of one worker for one epoch.

    Args:
        worker: the worker's index; worker 0 keeps its streams.

    Attributes:
        seeds: per generator, the seed that all workers share after the epoch.
    """

    def __init__(self, worker: int) -> None:
        self._states = read_random()
        torch_state, *others, _ = self._states
        states = (torch_state.numpy().tobytes(), *(repr(state).encode() for state in others))
        self.seeds = [int.from_bytes(hashlib.sha256(state).digest()[:4], "little") for state in states]
        if worker > 0:
            self._seed(worker)

    def resync(self) -> None:
        """Give all workers the same streams again, at the end of the epoch."""
        self._seed(0)

    def rewind(self) -> None:
        """Restore the states from before the epoch, because nothing was trained in it."""
        write_random(self._states)

    def _seed(self, number: int) -> None:
        for seed, base in zip(_GENERATORS, self.seeds, strict=True):
            seed((base + number * 0x9E3779B1) % 2**32)


class SharedRng:
    """A reusable context with streams that are identical on all workers, and continue from one use to the next.

    Args:
        seed: the same on all workers; None starts from the current states, for a single worker.
    """

    def __init__(self, seed: int | None) -> None:
        self._states = self._outside = read_random()
        if seed is not None:
            seed_all(seed)
            self._states = read_random()
            write_random(self._outside)

    def __enter__(self) -> None:
        self._outside = read_random()
        write_random(self._states)

    def __exit__(self, *error: object) -> None:
        self._states = read_random()
        write_random(self._outside)


def seed_all(seed: int) -> None:
    """Seed the generators of torch, numpy and Python."""
    for each in _GENERATORS:
        each(seed)


def read_random() -> States:
    """Return the states of all generators."""
    module = _gpu_in_use()
    gpu_state = module.get_rng_state() if module is not None else None
    return torch.get_rng_state(), np.random.get_state(), random.getstate(), gpu_state


def write_random(states: States) -> None:
    """Set the states of all generators."""
    of_torch, of_numpy, of_python, of_gpu = states
    torch.set_rng_state(of_torch)
    np.random.set_state(of_numpy)
    random.setstate(of_python)
    module = _gpu_in_use()
    if module is not None and of_gpu is not None:
        module.set_rng_state(of_gpu)


def _seed_torch(seed: int) -> None:
    """Seed like ``torch.manual_seed``, but without recording the stack, which it does slowly and under a lock."""
    torch.default_generator.manual_seed(seed)
    module = _gpu_in_use()
    if module is not None:
        module.manual_seed_all(seed)


def _gpu_in_use() -> Any:
    module = torch.cuda if torch.version.cuda or torch.version.hip else accelerator()  # which would start CUDA
    return module if module is not None and module.is_initialized() else None


_GENERATORS: tuple[Callable[[int], object], ...] = (_seed_torch, np.random.seed, random.seed)
