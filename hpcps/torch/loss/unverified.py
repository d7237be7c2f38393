"""Collects what the checks of a loss had to trust (``trace/blind_spots.py``), until uneven batches make it matter."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence

import torch

from hpcps.torch.intercept.autograd import graph_nodes
from hpcps.torch.intercept.sites import definition_site, script_site
from hpcps.torch.trace.blind_spots import BlindSpot, BlindSpots
from hpcps.torch.trace.op_trace import OpTrace

__all__ = ["Unverified"]

_MAX_SITES = 4
"""Lines that are named for each kind."""
_KEPT_STEPS = 2
"""Steps after a check from which a loop's variables no longer hold its batches."""
_MIN_KEPT = 4
"""Later inputs that make a buffer. A script may keep a batch or two to show them."""


class Unverified:
    """One worker's list."""

    def __init__(self) -> None:
        self._sites: defaultdict[BlindSpot, set[str]] = defaultdict(set)
        self._new: list[str] = []
        self._read_sites: dict[str, None] = {}
        self._have_losses_differed = False
        self._inputs: list[tuple[Callable[[], bool], str]] = []
        """For each input of the latest check: whether it has been freed, and the script's line."""
        self._step: int | None = None
        self._later_inputs: weakref.WeakKeyDictionary[torch.UntypedStorage, int] = weakref.WeakKeyDictionary()
        """The latest step of each uneven input that still exists."""

    def add(self, spot: BlindSpot, site: str) -> None:
        """Record a blind spot."""
        if site not in self._sites[spot] and len(self._sites[spot]) < _MAX_SITES:
            self._sites[spot].add(site)
            self._new.append(spot.value.format(site))

    def end_check(self, spots: BlindSpots, trace: OpTrace) -> None:
        """Record those of a trace."""
        for spot, site in spots.found:
            self.add(spot, site)
        self._read_sites |= spots.read_sites
        self._inputs += [(trace.expiry_of(storage), site) for storage, site in spots.inputs.items()]
        self._step = None

    def note_graph(self, losses: Sequence[torch.Tensor]) -> None:
        """Record the compiled code and the custom functions behind some losses. torch's own are known."""
        for node in graph_nodes(loss.grad_fn for loss in losses):
            kind = getattr(node, "_forward_cls", None)
            if kind is not None and hasattr(kind, "_aot_id"):
                self.add(BlindSpot.HIDDEN, f"the compiled code behind the loss at {script_site()}")
            elif kind is not None and not kind.__module__.startswith(("torch.", "hpcps.")):
                self.add(BlindSpot.HIDDEN, f"{kind.__name__} at {definition_site(kind.forward)}")

    def note_input(self, first: torch.Tensor | None, step: int) -> None:
        """Record the first input of an uneven batch, to notice a buffer that begins to fill between two checks."""
        if type(first) is torch.Tensor and first.layout is torch.strided and not self._sites[BlindSpot.KEPT]:
            self._later_inputs[first.untyped_storage()] = step
            if sum(step >= each + _KEPT_STEPS for each in self._later_inputs.values()) >= _MIN_KEPT:
                self.add(BlindSpot.KEPT, script_site())

    def note_other_loss(self) -> None:
        """Run when a loss has other terms or factors than before, or than another worker's: a read may be the cause."""
        self._have_losses_differed = True

    def take(self, step: int) -> list[str]:
        """Return what is new in a step with uneven batches."""
        self._step = step if self._step is None else self._step
        if self._inputs and step >= self._step + _KEPT_STEPS:
            for site in [site for is_freed, site in self._inputs if not is_freed()][:1]:
                self.add(BlindSpot.KEPT, site)
            self._inputs = []
        for site in self._read_sites if self._have_losses_differed else ():
            self.add(BlindSpot.READ, site)
        new = self._new
        self._new = []
        return new
