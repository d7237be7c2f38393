"""Finds a gradient that the members have reduced at different points of the script, with a change between them.

torch's clipping starts the reduction of an assigned gradient. A member that clips alone, to log the norm, therefore
reduces before the others. If the script then scales ``p.grad``, that member scales the group's gradient, and the others
their own.

After such a reduction, each member measures the gradient that it steps with, plus what clipping has removed from it.
That is the reduced gradient with the script's own changes, so clipping for a log line does not affect it. Random noise
also makes these norms differ, but then every member has changed the reduced gradient equally often.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from itertools import compress

import torch

from hpcps.torch.device.host_bridge import read_together
from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.norms import partial_norms
from hpcps.torch.step.gradient_record import Version
from hpcps.worker.columns import Fields, Rows
from hpcps.worker.step_agreement import UNMEASURED, norms_differ
from hpcps.worker.step_state import Phase

__all__ = ["ReductionPointCheck"]

logger = logging.getLogger(__name__)

_UNEQUAL_CLIPS = (
    "only some workers run a call of torch's clipping. If it is a step's first, it averages their assigned p.grad, so a"
    " later change such as clamp_ hits the average on those and the local gradient on the others; clip on all workers,"
    " also for a log line"
)
_UNEQUAL_CHANGES = (
    "the workers have changed p.grad in different ways after clipping had averaged it; make the same change on all"
    " workers, and draw any noise from the same seed"
)


class ReductionPointCheck(GradientHooks):
    """What one worker has done with a gradient whose reduction some member has started by clipping.

    Gradients are named by their parameter's index.

    Attributes:
        starts_by_clip: this member starts the next reduction by clipping.
        is_pending: the members have yet to compare such a gradient. It is the same on all of them.
        has_reduced_apart: a comparison has found a change between their reductions.
    """

    def __init__(self, gradients: GroupGradients, *, num_optimizers: int) -> None:
        self._gradients = gradients
        self._num_optimizers = num_optimizers
        self.starts_by_clip = False
        self.is_pending = False
        self.has_reduced_apart = False
        self._warned: set[str] = set()
        self._reset()
        gradients.hooks.append(self)

    def _reset(self) -> None:
        self._clipping: list[int] = []
        self._num_clips = 0
        self._has_stepped = False
        self._norms: dict[int, torch.Tensor] = {}
        """The terms of each gradient's last measurement."""
        self._terms: list[torch.Tensor] = []
        """They sum to the norm that the members compare."""
        self._versions: dict[int, Version] = {}
        self._num_writes = 0
        """The script's writes since the reduction, as torch has counted them."""
        self._written: set[int] = set()
        """The gradients that have had such a write since their last measurement."""
        self._data_changes: list[tuple[torch.Tensor, int]] = []
        """For each measurement of another gradient, whether it had changed, as through ``.data``, and its size."""

    def before_clip(self, tensors: Iterable[torch.Tensor]) -> None:
        """Measure the gradients that torch is about to clip."""
        self._clipping = self._find_changes(tensors)
        self._num_clips += bool(self._clipping)

    def after_clip(self) -> None:
        """Measure them again, unless torch has only computed their norms."""
        if not self._clipping:
            return
        held = self._held()
        for index in self._clipping:
            if held[index].is_inference() or self._versions[index].count_writes(held[index]):
                self._norms[index] = torch.stack(partial_norms([held[index]]))
            self._terms.append(-self._norms[index].sum())
        # Views of one tensor share their version, so the clipping may have changed that of any gradient.
        self._versions = {index: Version(each) for index, each in held.items()}
        self._clipping = []

    def before_step(self, params: Iterable[torch.Tensor]) -> None:
        """Measure the gradient that an optimizer is about to use."""
        self._clipping = []
        self._has_stepped |= bool(self._find_changes(each.grad for each in params))

    def take_facts(self) -> Fields:
        """Return this member's numbers for `compare`."""
        values = read_together([*self._terms, *(has_changed for has_changed, _ in self._data_changes)])
        sizes = compress((size for _, size in self._data_changes), values[len(self._terms) :])
        facts = {
            "changed_norm": float(sum(values[: len(self._terms)])) if self._has_stepped else UNMEASURED,
            "changed_numel": sum(sizes),
            "num_writes": self._num_writes,
            "num_clips": self._num_clips,
        }
        self._reset()
        self.is_pending = False
        return facts

    def compare(self, rows: Rows) -> None:
        """Set `has_reduced_apart` from the members' `take_facts`, or warn if they neither show nor exclude it."""
        rows = rows[rows["changed_norm"] != UNMEASURED]
        values_differ = norms_differ(rows["changed_norm"].tolist())
        clips_differ = _differ(rows["num_clips"].tolist())
        # One member may round away the noise in a tiny tensor. That is tolerated if nothing else is suspect.
        sizes_differ = _differ if clips_differ else norms_differ
        changes_differ = _differ(rows["num_writes"].tolist()) or sizes_differ(rows["changed_numel"].tolist())
        if values_differ and changes_differ:
            self.has_reduced_apart = True
            return
        if values_differ:
            self._warn(_UNEQUAL_CHANGES)
        if clips_differ or changes_differ:
            # A change that leaves the average as it is has acted only on local gradients, as it would without clipping.
            self._warn(_UNEQUAL_CLIPS)

    def after_reduce(self) -> None:
        facts = self._gradients.state.last.facts
        self.is_pending = len(facts) > 1 and bool(facts["starts_by_clip"].any())
        self.starts_by_clip = False
        self.compare(facts)

    def _find_changes(self, tensors: Iterable[torch.Tensor | None]) -> list[int]:
        """Count the script's changes, add the norms of these gradients to the terms, and return their indices."""
        if not self._measures():
            return []
        held = self._held()
        for index, version in self._versions.items():
            if index in held and (num_writes := version.count_writes(held[index])):
                self._num_writes += num_writes
                self._written.add(index)
        self._versions = {index: Version(each) for index, each in held.items()}
        given = set(map(id, tensors))
        indices = [index for index in held if id(self._gradients.reducer.params[index].grad) in given]
        for index in indices if self._norms else held:  # the first call follows the reduction at once
            before = self._norms.get(index)
            now = self._norms[index] = torch.stack(partial_norms([held[index]]))
            if before is not None and before.shape == now.shape and index not in self._written:
                self._data_changes.append(((now != before).any(), held[index].numel()))
            self._written.discard(index)
        self._terms += [self._norms[index].sum() for index in indices]
        return indices

    def _measures(self) -> bool:
        state = self._gradients.state
        if not (self.is_pending and state.gradient.computed):
            return False
        return state.phase is Phase.REDUCED or any(map(state.can_apply, range(self._num_optimizers)))

    def _held(self) -> dict[int, torch.Tensor]:
        gradients = {index: param.grad for index, param in enumerate(self._gradients.reducer.params) if param.numel()}
        return {index: readable(each) for index, each in gradients.items() if not (each is None or is_discarded(each))}

    def _warn(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message)


def _differ(numbers: Iterable[float]) -> bool:
    return len(set(numbers)) > 1
