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
from dataclasses import dataclass, field
from itertools import compress

import torch

from hpcps.torch.device.host_bridge import read_together
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.norms import partial_norms
from hpcps.torch.step.gradient_record import Version, held_gradients
from hpcps.worker.columns import Fields, Rows
from hpcps.worker.step_agreement import UNMEASURED, norms_differ
from hpcps.worker.step_state import Phase

__all__ = ["ReductionPointCheck"]

logger = logging.getLogger(__name__)

_UNEQUAL_CLIPS = (
    "only some workers call torch's clipping. The first such call in a step averages an assigned p.grad, so a later"
    " change such as clamp_ acts on the average there, and on the local gradient on the other workers; clip on all"
    " workers, also for a log line"
)
_UNEQUAL_CHANGES = (
    "the workers have changed p.grad in different ways after clipping had averaged it; make the same change on all"
    " workers, and draw any noise from the same seed"
)
_NO_FACTS = {"changed_norm": UNMEASURED, "changed_numel": 0, "num_writes": 0, "num_clips": 0}


@dataclass(slots=True)
class _History:
    """What one worker has done with a gradient since its reduction. Its tensors are named by their parameter's index.

    Attributes:
        clipping: the tensors that torch is clipping now.
        norms: the terms of each tensor's last measurement.
        terms: they sum to the norm that the members compare.
        num_writes: the script's writes, as torch has counted them.
        written: the tensors that have had such a write since their last measurement.
        data_changes: for each measurement of another tensor, whether it had changed, as through ``.data``; its size.
    """

    clipping: list[int] = field(default_factory=list)
    num_clips: int = 0
    has_stepped: bool = False
    norms: dict[int, torch.Tensor] = field(default_factory=dict)
    terms: list[torch.Tensor] = field(default_factory=list)
    versions: dict[int, Version] = field(default_factory=dict)
    num_writes: int = 0
    written: set[int] = field(default_factory=set)
    data_changes: list[tuple[torch.Tensor, int]] = field(default_factory=list)

    def count_writes(self, held: dict[int, torch.Tensor]) -> None:
        """Add the writes that torch has counted since the last call or clipping."""
        for index, version in self.versions.items():
            if index in held and (num_writes := version.count_writes(held[index])):
                self.num_writes += num_writes
                self.written.add(index)
        self.versions = {index: Version(each) for index, each in held.items()}

    def add_norms(self, held: dict[int, torch.Tensor], indices: list[int]) -> None:
        """Measure these tensors, which shows writes through ``.data``, and add their norms to the terms."""
        for index in indices if self.norms else held:  # the first call follows the reduction at once
            before = self.norms.get(index)
            now = self.norms[index] = torch.stack(partial_norms([held[index]]))
            if before is not None and before.shape == now.shape and index not in self.written:
                self.data_changes.append(((now != before).any(), held[index].numel()))
            self.written.discard(index)
        self.terms += [self.norms[index].sum() for index in indices]

    def subtract_clipped(self, held: dict[int, torch.Tensor]) -> None:
        """Subtract the norms that clipping has left. They are unchanged if torch has only computed them."""
        for index in self.clipping:
            if held[index].is_inference() or self.versions[index].count_writes(held[index]):
                self.norms[index] = torch.stack(partial_norms([held[index]]))
            self.terms.append(-self.norms[index].sum())
        # Views of one tensor share their version, so the clipping may have changed that of any gradient.
        self.versions = {index: Version(each) for index, each in held.items()}
        self.clipping = []

    def read_facts(self) -> Fields:
        """Return the numbers that the members compare. This waits for the devices."""
        values = read_together([*self.terms, *(has_changed for has_changed, _ in self.data_changes)])
        sizes = compress((size for _, size in self.data_changes), values[len(self.terms) :])
        return {
            "changed_norm": float(sum(values[: len(self.terms)])) if self.has_stepped else UNMEASURED,
            "changed_numel": sum(sizes),
            "num_writes": self.num_writes,
            "num_clips": self.num_clips,
        }


class ReductionPointCheck(GradientHooks):
    """Compares what the members have done with a gradient whose reduction one of them has started by clipping.

    Attributes:
        starts_by_clip: this member starts the next reduction by clipping.
        has_reduced_apart: a comparison has found a change between their reductions.
    """

    def __init__(self, gradients: GroupGradients, *, num_optimizers: int) -> None:
        self._gradients = gradients
        self._num_optimizers = num_optimizers
        self.starts_by_clip = False
        self.has_reduced_apart = False
        self._history: _History | None = None
        self._warned: set[str] = set()
        gradients.hooks.append(self)

    @property
    def is_pending(self) -> bool:
        """Whether the members have yet to compare such a gradient. It is the same on all of them."""
        return self._history is not None

    def before_clip(self, tensors: Iterable[torch.Tensor]) -> None:
        """Measure the gradients that torch is about to clip."""
        if (history := self._history) is not None:
            history.clipping = self._measure(history, tensors)
            history.num_clips += bool(history.clipping)

    def after_clip(self) -> None:
        """Measure them again."""
        if (history := self._history) is not None and history.clipping:
            history.subtract_clipped(self._held())

    def before_step(self, params: Iterable[torch.Tensor]) -> None:
        """Measure the gradient that an optimizer is about to use."""
        if (history := self._history) is not None:
            history.clipping = []
            history.has_stepped |= bool(self._measure(history, (each.grad for each in params)))

    def take_facts(self) -> Fields:
        """Return this member's numbers for `compare`."""
        facts = _NO_FACTS if self._history is None else self._history.read_facts()
        self._history = None
        return facts

    def compare(self, rows: Rows) -> None:
        """Set `has_reduced_apart` from the members' `take_facts`, or warn if they neither show nor exclude it."""
        is_measured = rows["changed_norm"] != UNMEASURED
        if not is_measured.any():
            return
        rows = rows[is_measured]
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
        self._history = _History() if len(facts) > 1 and facts["starts_by_clip"].any() else None
        self.starts_by_clip = False
        self.compare(facts)

    def _measure(self, history: _History, tensors: Iterable[torch.Tensor | None]) -> list[int]:
        """Record the script's changes and the norms of these gradients, if they are reduced. Return their indices."""
        state = self._gradients.state
        is_reduced = state.phase is Phase.REDUCED or any(map(state.can_apply, range(self._num_optimizers)))
        if not (state.gradient.computed and is_reduced):
            return []
        held = self._held()
        given = set(map(id, tensors))
        indices = [index for index in held if id(self._gradients.reducer.params[index].grad) in given]
        history.count_writes(held)
        history.add_norms(held, indices)
        return indices

    def _held(self) -> dict[int, torch.Tensor]:
        params = self._gradients.reducer.params
        return held_gradients(params, (index for index, param in enumerate(params) if param.numel()))

    def _warn(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message)


def _differ(numbers: Iterable[float]) -> bool:
    return len(set(numbers)) > 1
