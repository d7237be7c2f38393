"""``BalancedBatchSampler``: this worker's part of each global batch, for a ``DataLoader``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

from torch.utils.data import Sampler

__all__ = ["BalancedBatchSampler", "Splitter", "scaled_part"]


class Splitter(Protocol):
    """Decides which part of each global batch this worker gets."""

    def split(self, batches: Iterable[Sequence[int]]) -> Iterator[list[int]]:
        """Yield this worker's sample indices for one epoch of global batches."""


class BalancedBatchSampler(Sampler[list[int]]):
    """A batch sampler that cuts each global batch by the workers' throughput."""

    def __init__(self, batches: Iterable[Sequence[int]], job: Splitter) -> None:
        self.batches = batches
        self._splitter = job

    def __iter__(self) -> Iterator[list[int]]:
        return self._splitter.split(self.batches)

    def __len__(self) -> int:
        return len(self.batches)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        """Forward ``set_epoch``, ``sampler``, ``batch_size`` and the like, which frameworks look for."""
        if name == "batches" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.batches, name)


def scaled_part(start: int, stop: int, *, planned: int, actual: int) -> slice:
    """Scale a part of a batch of ``planned`` samples to a batch of ``actual``. Adjacent parts stay adjacent."""
    return slice(start * actual // planned, stop * actual // planned)
