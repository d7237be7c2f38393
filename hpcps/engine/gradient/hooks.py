"""The hooks through which a feature takes part in the dense step. ``runtime/features.py`` registers the features.

A feature subclasses these and overrides what it needs; the defaults do nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch

from hpcps.engine.device.rng import WorkerRng
from hpcps.worker.client import RequestHandle
from hpcps.worker.columns import Fields

__all__ = ["GradientHooks", "LoaderBatch", "StepHooks", "Trainer"]


class LoaderBatch(NamedTuple):
    """A batch that the script is about to get.

    Attributes:
        loader: the index of its loader.
        samples: the batch.
        ids: what the loader's ``rows`` function returned for it; None without that function.
        next_ids: the same for the next batch, whose ``ids`` will be this object; None if there is none.
    """

    loader: int
    samples: object
    ids: Mapping[Any, torch.Tensor] | None = None
    next_ids: Mapping[Any, torch.Tensor] | None = None


class Trainer(Protocol):
    """The owner of the parameters, as `GroupGradients` needs it."""

    def find_parameters(self) -> None:
        """Call `GroupGradients.add_parameters` for the parameters that the script has begun to train."""

    def name_of(self, param: torch.Tensor) -> str:
        """Return a parameter's name, for errors."""

    def begin_reduce(self) -> Fields:
        """Return this member's extra numbers for the summary."""


class GradientHooks:
    """Calls from `GroupGradients` to a feature that holds gradients outside ``p.grad``."""

    def start_step(self, *, kept: bool, carries: bool) -> None:
        """Begin a new gradient.

        Args:
            kept: the script has not cleared the reduced gradient in ``p.grad``, and adds to it.
            carries: the feature's part of that gradient counts toward the new one too.
        """

    def has_unapplied(self) -> bool:
        """Return whether the feature holds gradients that are neither applied nor cleared."""
        return False

    def save_unapplied(self) -> Callable[[], None]:
        """Remove the feature's part of the reduced gradient, and return a function that restores it."""
        return lambda: None

    def add_to_applied(self) -> None:
        """Run when a backward pass adds to what the script has left in ``p.grad`` after a step."""

    def zero_grad(self, optimizer_index: int, params: Collection[int]) -> None:
        """Clear the gradients of one of several optimizers, whose parameters have these indices."""

    def expose_local(self) -> None:
        """Let the script clear the feature's part of an unreduced gradient, until `withdraw_local`."""

    def keeps_local(self) -> bool:
        """Drop what the script has cleared of that part, and return whether it has left any."""
        return False

    def withdraw_local(self) -> None:
        """Undo `expose_local`."""

    def is_finite(self) -> bool:
        """Return whether the gradients of a scaled loss are finite."""
        return True

    def discard(self) -> None:
        """Give this worker's gradient weight 0, because a scaled loss overflowed."""

    def before_reduce(self) -> None:
        """Run before the first collective that follows a backward pass."""

    def start_reduce(self) -> list[RequestHandle]:
        """Start the feature's collectives over the group. The reduction waits for the returned handles."""
        return []

    def after_reduce(self) -> None:
        """Run when ``p.grad`` holds the group's gradient, before the script gets control."""


class StepHooks:
    """Calls from `Steps`, `DistributedOptimizer` and `DistributedLoader` to a feature. ``check_*`` hooks may raise."""

    needs_none_grads = False
    """``zero_grad`` must set gradients to None, also with ``set_to_none=False``."""

    # --- loader ----------------------------------------------------------------------------------------

    def begin_epoch(self, rng: WorkerRng | None) -> None:
        """Run when a training epoch begins; ``rng`` is None with a single worker."""

    def before_fetch(self) -> None:
        """Run before the loader reads a training batch."""

    def skip_batch(self) -> None:
        """Run when the script has left a training batch without a gradient."""

    def begin_batch(self, batch: LoaderBatch | None) -> None:
        """Run before the script gets a batch for training or evaluation, and with None after the last one."""

    # --- optimizer -------------------------------------------------------------------------------------

    def check_grad_scaler(self) -> None:
        """Run before a ``GradScaler`` unscales."""

    def check_clip(self, optimizer_index: int) -> None:
        """Run before an optimizer's gradient is clipped."""

    def check_step(self, optimizer_index: int) -> None:
        """Run before an optimizer steps."""

    def check_load(self, module: torch.nn.Module, state: Mapping[torch.Tensor, Mapping[str, Any]]) -> None:
        """Run before the optimizer of a module loads this state."""

    def add_optimizer_state(self, optimizer_index: int, state_dict: dict[str, Any]) -> None:
        """Add the feature's part to the ``state_dict`` of an optimizer."""

    def take_optimizer_state(self, optimizer_index: int, state_dict: dict[str, Any]) -> Callable[[], None]:
        """Remove that part from a ``state_dict``, and return a collective function that loads it."""
        return lambda: None

    def check_new_group(self, params: Sequence[torch.Tensor]) -> None:
        """Run before the script adds a parameter group."""

    def updates_part_of(self, optimizer_index: int) -> bool:
        """Return True if the feature updates some parameters of an optimizer, which must not see their gradients."""
        return False

    def has_added_group(self, params: Sequence[torch.Tensor]) -> bool:
        """Return True if the feature has already added the parameter group that the script is adding."""
        return False

    # --- step ------------------------------------------------------------------------------------------

    def push(self, optimizer_index: int, *, share_frac: float, num_steps: int) -> None:
        """Run after the dense push to the servers, before its pull responses are awaited.

        Args:
            optimizer_index: the optimizer that steps.
            share_frac: the group's fraction of the global batch.
            num_steps: optimizer steps of the script so far.
        """

    def end_step(self, fields: dict[str, float]) -> float:
        """Add the feature's fields of the `StepEvent`, and return the seconds that it waited for other ranks."""
        return 0.0

    def before_evaluation(self) -> None:
        """Run when several groups merge for an evaluation. Collective over the workers."""

    def settle(self) -> None:
        """Wait until the servers have applied all that the feature pushed."""

    def invalidate(self) -> None:
        """Drop cached server state, which may have changed."""

    def after_refresh(self) -> None:
        """Run during a regrouping, once all pushes are applied. Collective over the workers."""

    def before_close(self) -> None:
        """Run before the worker leaves the job, while the servers still respond."""

    def close(self) -> None:
        """Run when the job closes, or when a further optimizer replaces the `Steps`."""
