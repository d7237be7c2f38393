"""Finds, in the step in which it happens, that a loss begins to use an earlier gather or a local count.

Only a script that gathers uneven rows, or whose check could not judge a count, is observed. A finding restores equal
batch sizes with a warning. It does not end the job, because the gradient may be right all the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from hpcps.ddp.data.loaders import Match
from hpcps.ddp.loss.weights import Floats, Part
from hpcps.ddp.notices import Notices
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.loss.initial_check import LossCheck, Objection
from hpcps.torch.loss.number_watch import NumberWatch, local_place
from hpcps.torch.trace.blind_spots import BlindSpot
from hpcps.torch.trace.compiled_calls import keeping_stopped_traces
from hpcps.torch.trace.gather_watch import KeptGathers

__all__ = ["LateChanges"]


class LateChanges:
    """One worker's watches. They add their objections to its ``check``."""

    def __init__(self, check: LossCheck, notices: Notices) -> None:
        self._notices = notices
        self._check = check
        self._gathers: KeptGathers | None = None
        self._numbers: NumberWatch | None = None

    @property
    def numbers_digest(self) -> int:
        """This worker's column for `compare_numbers`."""
        return 0 if self._numbers is None else self._numbers.digest

    @property
    def follows_rows(self) -> bool:
        """Whether the script keeps gathered rows, so that every loss must be read."""
        return self._gathers is not None and self._gathers.kept_site is not None

    def watch_numbers(self) -> None:
        """Run when the check cannot tell whether its numbers come from a count."""
        self._numbers = self._check.number_watch()

    def after_uneven_gather(self, parts: Sequence[torch.Tensor]) -> None:
        """Follow the result of a gather."""
        if self._check.objection is None:
            self._gathers = self._gathers or KeptGathers()
            self._gathers.note_gather(parts, script_site())

    def expect(self) -> None:
        """Run when an uneven batch is drawn, on any thread."""
        if (numbers := self._numbers) is not None:
            numbers.expect()

    def begin_forward(self, inputs: object, batch: Match | None) -> None:
        """Run before a training forward pass; ``batch`` is None if its loss will not be read."""
        if self._gathers is not None:
            if batch is None and (site := self._gathers.kept_site) is not None:
                self._notices.say_unverified(BlindSpot.GATHER.value.format(site))
            if batch is None or self._check.objection is Objection.LATE_GATHER:
                self._gathers.stop()
                self._gathers = None
            else:
                self._gathers.begin_forward(inputs)
        if self._numbers is not None:
            if batch is not None and batch.is_uneven:
                self._numbers.begin_forward(inputs)
            else:
                self._numbers.stop()
                self._numbers.drop_batch()

    def end_forward(self) -> None:
        """Run after any forward pass."""
        if self._numbers is not None and torch.is_grad_enabled():
            self._numbers.end_forward()
        if self._gathers is not None and self.follows_rows:
            self._gathers.resume()

    def after_backward(self) -> None:
        """Run when a backward pass has returned to the script."""
        if self._gathers is not None and self.follows_rows:
            self._gathers.resume()

    def pause(self) -> None:
        """Stop both watches for now. Call it outside `untraced`, which would put them back."""
        for watch in (self._gathers, self._numbers):
            if watch is not None:
                with keeping_stopped_traces():
                    watch.stop()

    def read(self, losses: Sequence[torch.Tensor], parts: Iterable[Part], batch: Match) -> None:
        """Run before a backward pass, and after the check, whose objections are the more exact ones."""
        if self._gathers is not None and (site := self._gathers.site_behind(losses)) is not None:
            self._check.add_objection(Objection.LATE_GATHER, site)
        if self._numbers is not None:
            visible = (number for part in parts for term in part.terms for number in term.sequence_numbers)
            self._numbers.read(losses, visible=visible, size=max(1, batch.size))

    def compare_numbers(self, digests: Floats, exchange: Callable[[Sequence[float]], Floats]) -> bool:
        """Return whether a new number differs between the workers. Collective over them if their digests differ."""
        numbers = self._numbers
        place = None
        if np.ptp(digests):
            place = local_place(exchange([] if numbers is None else numbers.row()).tolist())
        if place is not None:
            self._check.add_objection(Objection.LATE_NUMBER, "" if numbers is None else numbers.site_at(place))
        if numbers is not None:
            numbers.forget()
        return place is not None

    def close(self) -> None:
        """Stop for good. The numbers remain for a last comparison."""
        self.pause()
        self._gathers = None

    def restart(self) -> None:
        """Run when the script trains on a new loader, whose loss may still use the old rows."""
        self.pause()
        self._numbers = None
