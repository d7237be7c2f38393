"""The interfaces of the training loop: what it needs from the step, and the hooks that it offers to features."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

from hpcps.protocol.batch_messages import BatchAssignment, LoaderOpen
from hpcps.worker.epoch import Epoch

__all__ = ["Contribution", "Fingerprints", "LoopHooks", "Stepper", "WorkerInit"]

WorkerInit: TypeAlias = Callable[[int], None]
"""The ``worker_init_fn`` of a DataLoader."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """The metadata that a group pushes with its gradient.

    Args:
        weight: samples (or tokens) that the gradient is the mean of.
        share_frac: the group's fraction of the global batch.
        options: hyperparameters of all parameter groups, flattened.
        present: per tensor, whether any member of the group had a gradient.
        sample_cost: mean cost of a sample of the step, in units of a mean sample of the dataset; 1 if unknown.
    """

    weight: float
    share_frac: float
    options: tuple[float, ...]
    present: Sequence[bool]
    sample_cost: float = 1.0


class Stepper(Protocol):
    """What `TrainingLoop` and `Job` call of ``hpcps.engine.step.steps.Steps``, which documents the methods."""

    @property
    def num_gradients(self) -> int: ...
    def autocast(self) -> AbstractContextManager[object]: ...
    def backward(self, loss: Any, **options: Any) -> None: ...
    def backward_weight(self) -> float: ...
    def end_batch(self, gradients_before: int) -> None: ...
    def leave_loop(self) -> None: ...
    def before_barrier(self) -> None: ...
    def meet(self, what: str) -> None: ...
    def regroup(self, assignment: BatchAssignment) -> None: ...
    def flush(self) -> None: ...
    def groups_differ(self) -> bool: ...
    def merge_groups(self) -> None: ...
    def finish(self, *, merges_buffers: bool) -> None: ...
    def before_close(self, *, is_interrupted: bool) -> None: ...
    def close(self) -> None: ...


class Fingerprints(Protocol):
    """Hashes what a loader reads, on demand. A digest is empty if it is unknown."""

    order_settings: str
    """The settings that alone determine the order, for an error message; empty if a sampler draws it."""

    def digest_data(self) -> str:
        """Hash the selection of samples."""

    def digest_order(self) -> str:
        """Hash the order of the latest epoch."""


class LoopHooks:
    """Calls from the training loop to a feature in ``TrainingLoop.hooks``. The defaults do nothing."""

    def open_loader(self, loader: LoaderOpen, fingerprints: Fingerprints | None) -> None:
        """Run when the script has created a loader."""

    def restores(self, source: object) -> bool:
        """Return True if the feature restores the state of this object of the script when the job resumes."""
        return False

    def admits_edit(self) -> bool:
        """Run before the script overwrites state on the servers. False drops an edit that has already been made."""
        return True

    def skips_epoch(self, loader: int) -> bool:
        """Return True if the iteration over a loader that is about to start must yield nothing."""
        return False

    def begin_epoch(self, loader: int, *, trains: bool, is_first: bool) -> int:
        """Return the lowest number that the next epoch of a loader may have; ``is_first``: it has had none yet."""
        return 0

    def first_position(self, loader: int, epoch: int) -> int:
        """Return the position in its order at which an epoch of a loader starts."""
        return 0

    def begin_pass(self, epoch: Epoch) -> None:
        """Run when the order of a training epoch is drawn, before its first batch is read."""

    def end_pass(self, *, peeked: bool) -> None:
        """Run when the script has left a training epoch; if it only ``peeked``, the next iteration repeats it."""

    def wrap_worker_init(self, init: WorkerInit | None) -> WorkerInit | None:
        """Return the function that DataLoader workers run at start in place of ``init``."""
        return init

    def before_assignment(self) -> None:
        """Run before the worker takes the assignment of a batch."""

    def before_batch(self, assignment: BatchAssignment) -> None:
        """Run before the script gets a training batch."""

    def before_finish(self) -> None:
        """Run before the workers end training."""

    def before_close(self) -> None:
        """Run before the worker leaves the job."""
