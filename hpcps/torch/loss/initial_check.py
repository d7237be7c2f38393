"""Traces a few batches of a script to show that its loss allows uneven batches (``proof.py``).

A check takes two batches: the first shows which tensors are constants, and the second is judged. The first check runs
before any batch is split. Another one runs when an unknown term or gather appears, on the first uneven batches if the
loss has Python numbers (``size_watch.py``), and at intervals, because a script may change its loss unseen by its graph.
"""

from __future__ import annotations

import logging
import threading
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch

from hpcps.torch.intercept.sites import script_site
from hpcps.torch.loss.counts import Count
from hpcps.torch.loss.graph import LossTerm
from hpcps.torch.loss.number_watch import NumberWatch
from hpcps.torch.loss.objections import BY_CAUSE, Objection
from hpcps.torch.loss.proof import Rule, assumed_rule, prove, term_key
from hpcps.torch.loss.python_numbers import UsedNumbers
from hpcps.torch.loss.size_watch import SizeWatch
from hpcps.torch.loss.unverified import Unverified
from hpcps.torch.trace.blind_spots import BlindSpot
from hpcps.torch.trace.gather_watch import GatherWatch
from hpcps.torch.trace.loss_trace import BACKWARD, FORWARD, GATHERED, OUTPUTS, LossTrace
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.number_flow import Number
from hpcps.torch.trace.op_trace import OpTrace, views_in
from hpcps.torch.trace.pins import LocalSize
from hpcps.torch.trace.sample_flow import SampleFlow
from hpcps.torch.trace.sample_labels import Cause

__all__ = ["LossCheck", "Objection", "CheckedBatch"]

logger = logging.getLogger(__name__)

NUM_BATCHES = 2
_MAX_BATCHES = 12
"""A check lasts up to this long while a number of the loss may equal a logged one by chance."""
_MAX_COMPARED_BATCHES = 8
"""The workers compare their numbers up to this long while a statistic has been the same on all of them."""
_RETRIAL_BATCHES = 512
"""Uneven batches between checks. A traced batch takes up to three times as long."""
_MAX_CHECKS = 4
"""Checks that one unknown term may cause without appearing in a judged batch."""
_SUMS = (Count.NOTHING, Count.DIVISOR, Count.ITEMS)
_MAX_GATHERS = 16
"""Gathers between two backward passes that are told apart by their order."""
_MAX_SHAPES = 4
"""Shapes of one gather that cause a check each; padded lengths would cause checks without end."""


class CheckedBatch(Protocol):
    """The local batch of a forward pass. It is not new in a further pass, and uneven if a partition has split it."""

    @property
    def size(self) -> int: ...
    @property
    def is_new(self) -> bool: ...
    @property
    def is_uneven(self) -> bool: ...
    @property
    def size_ratio(self) -> float: ...


class LossCheck:
    """One worker's checks.

    Args:
        num_workers: the number of workers of the job.
        checks_terms: False if the user has said how the loss is reduced; gathers are checked anyway.
        discount: receives the time that a check has added to a batch.

    Attributes:
        has_passed: the first check has ended.
        is_in_doubt: its first batch may not be safe; a constant can look like batch data there.
        objection: what a check has found.
        site: the script's line that has caused it; "" if no operator has.
        has_split_wrongly: an uneven batch has been trained, or is about to be, although there is an objection.
        reorders_inputs: the script mixes the samples of its input, as mixup does.
        has_batch_norm: batch statistics have normalized a layer.
        has_read_statistic: it has read a statistic of its batch into Python during the first check.
        numbers_digest: a digest of the Python numbers behind the loss in that check's last batch; 0 outside that batch.
        used_numbers: those numbers, and those of its first batch.
        num_items: the ``num_items_in_batch`` that transformers has passed to the last forward pass.
        unverified: what the checks had to trust.
    """

    def __init__(self, num_workers: int, *, checks_terms: bool, discount: Callable[[float], None]) -> None:
        self.has_passed = False
        self.is_in_doubt = False
        self.objection: Objection | None = None
        self.site = ""
        self.has_split_wrongly = False
        self.reorders_inputs = False
        self.has_batch_norm = False
        self.has_read_statistic = False
        self.numbers_digest = 0
        self.used_numbers = UsedNumbers()
        self.num_items: torch.Tensor | int | None = None
        self.unverified = Unverified()
        self._num_workers = num_workers
        self._checks_terms = checks_terms
        self._discount = discount
        self._watch = SizeWatch()
        self._trace: OpTrace | None = None
        self._flow = SampleFlow(num_workers)
        self._num_batches = 0
        self._num_wanted = NUM_BATCHES
        self._num_compared = NUM_BATCHES
        self._size = 0
        self._rules: dict[int, Count] = {}
        self._known_keys: dict[Hashable, list[int]] = {}
        """The keys of the last loss with each sequence of reductions."""
        self._first_rules: dict[int, Count] = {}
        self._first_causes: dict[int, Rule] = {}
        self._is_scheduled = False
        """The running check is one of those at intervals, which judge the known terms again."""
        self._num_untraced = 0
        self._assumed: dict[int, tuple[Count, int]] = {}
        """For each term that was weighted without proof: the rule that was used, and the checks that it has caused."""
        self._gathers: defaultdict[Hashable, set[torch.Size]] = defaultdict(set)
        """For each kind of uneven gather that a check has followed: its shapes."""
        self._num_gathers = 0
        self._gather_watch: GatherWatch | None = None
        self._is_in_batch = False
        self._thread = 0

    @property
    def is_running(self) -> bool:
        """Whether operators are being recorded."""
        return self._trace is not None

    @property
    def has_pinned(self) -> bool:
        """Whether a number that follows the batch size has been replaced."""
        return self._watch.pins.site is not None

    @property
    def statistics_digests(self) -> list[int]:
        """A positive digest of the values of each sum or mean that the script has read in the running check."""
        return [1 + zlib.crc32(repr(values).encode()) for values in self._flow.totals.values()]

    def compare_further(self) -> bool:
        """Let the first check record the numbers of two more batches. Returns False at its limit."""
        if self._num_compared >= _MAX_COMPARED_BATCHES:
            return False
        self._num_compared += NUM_BATCHES
        self._num_wanted = max(self._num_wanted, self._num_compared)
        self.numbers_digest = 0
        self.used_numbers = UsedNumbers()
        return True

    def doubt_statistics(self, indices: Iterable[int]) -> None:
        """Record that these of the `statistics_digests` were equal on all workers, so their use could not show."""
        for index in indices:
            self.unverified.add(BlindSpot.READ, self._flow.total_sites[index])

    def number_watch(self) -> NumberWatch | None:
        """Return a watch that continues that comparison; None if the loss has no numbers."""
        used = self.used_numbers
        return NumberWatch(used, size=self._size, reads_in_model=self._flow.reads_in_model) if used.by_site else None

    def add_objection(self, objection: Objection, site: str = "", *, is_late: bool = False) -> None:
        """Record an objection, unless there is one; it ``is_late`` if it concerns an uneven batch."""
        if self.objection is None:
            self.objection = objection
            self.site = site
        self.has_split_wrongly |= is_late

    def begin_forward(self, inputs: object, batch: CheckedBatch, *, node_counts: Iterable[int] = ()) -> None:
        """Run before a training forward pass; `SampleFlow` describes ``node_counts``."""
        self._thread = threading.get_ident()
        self._is_in_batch = True
        self._check_gathered(inputs, batch)
        trace = self._trace
        is_complete = batch.is_new and trace is not None and self._num_batches >= self._num_wanted
        is_watched = batch.is_new and self._watch.begin_batch(_split(batch), is_traced=trace is not None)
        if trace is not None and is_complete and not is_watched:
            self._finish(trace)
        self._num_untraced += batch.is_new and batch.is_uneven
        self.numbers_digest = 0
        self.num_items = _num_items(inputs)
        is_due = self._num_untraced >= _RETRIAL_BATCHES and self._checks_terms
        if is_watched or (self.objection is None and (is_due or self._assumed or not self.has_passed)):
            self._start()
        if self._trace is not None:
            self._trace.resume()
            self._num_batches += batch.is_new
            self._size = batch.size
            self._flow.node_counts = frozenset(node_counts)
            self._trace.overhead_s = 0.0
            self._trace.mark(FORWARD, inputs, is_new=batch.is_new, site=script_site())

    def end_forward(self, outputs: object) -> None:
        """Run after any forward pass."""
        if self._gather_watch is not None:
            self._gather_watch.resume()
        if self._trace is not None and torch.is_grad_enabled():
            is_opaque = any(hasattr(each.grad_fn, "_forward_cls") for each in tensors_in(outputs))
            self._trace.mark(OUTPUTS, outputs, is_opaque=is_opaque)

    def before_gather(self) -> None:
        """Run before a gather, which may precede the first forward pass and feed several batches."""
        if not self.has_passed and self.objection is None and torch.is_grad_enabled():
            self._start()

    def after_uneven_gather(self, parts: Sequence[torch.Tensor], *, has_new_batch: bool) -> None:
        """Follow the result of a gather to the next loss.

        The first of each kind starts a check. A later one is watched if it comes before a backward pass: after its
        forward pass, or when the script ``has_new_batch`` for one.
        """
        self._num_gathers = min(self._num_gathers + 1, _MAX_GATHERS)
        shapes = self._gathers[self._is_in_batch, self._num_gathers, parts[0].dtype, parts[0].dim()]
        if parts[0].shape[1:] not in shapes and len(shapes) < _MAX_SHAPES:
            shapes.add(parts[0].shape[1:])
            self._start()
        if self._trace is not None:
            self._trace.mark(GATHERED, list(parts), site=script_site())
        elif self.objection is None and (self._is_in_batch or has_new_batch):
            self._gather_watch = self._gather_watch or GatherWatch()
            self._gather_watch.note_gather(parts, script_site())

    def expect(self, size: int, size_ratio: float) -> None:
        """Run when an uneven batch is drawn, on any thread."""
        self._watch.expect(LocalSize(size, size_ratio))
        if self._watch.waits_for_early and threading.get_ident() == self._thread:
            self._start()

    def end_gathers(self, losses: Sequence[torch.Tensor], batch: CheckedBatch) -> None:
        """Run before a backward pass, and outside `untraced`, which would put the watch of the gathers back."""
        self._check_gathered(losses, batch)
        self._gather_watch = None

    def rules(
        self, losses: Sequence[torch.Tensor], terms: Sequence[LossTerm], batch: CheckedBatch
    ) -> list[tuple[int, Count]]:
        """Run before a backward pass, and return the key and the rule of each term."""
        keys = self._keys(terms, batch)
        self._is_in_batch = False
        self._num_gathers = 0
        if self._trace is not None:
            began_s = time.monotonic()
            with self._doubting():
                self._judge(self._trace, losses, dict(zip(terms, keys, strict=True)), batch)
            self._discount(self._trace.overhead_s + time.monotonic() - began_s)
            self._trace.overhead_s = 0.0
        found = []
        for term, key in zip(terms, keys, strict=True):
            count = self._rules.get(key)
            if count is None:
                count = self._first_rules.get(key, assumed_rule(term).count)
                if self.has_passed and batch.is_uneven and self.objection is None:
                    self._assumed.setdefault(key, (count, 0))
                    self.unverified.note_other_loss()
            found.append((key, count))
        return found

    def restart(self) -> None:
        """Forget all results, because the script trains on a new loader. A check that a gather has begun goes on."""
        if self.has_passed or self.objection is not None:
            self.stop()
        self.has_passed = False
        self.objection = None
        self.used_numbers = UsedNumbers()
        self._rules.clear()
        self._known_keys.clear()
        self._assumed.clear()
        self._watch = SizeWatch() if self._trace is None else self._watch  # a running check has not used it yet
        self._first_causes.clear()

    def stop(self) -> None:
        """End the running check without a result."""
        if self._gather_watch is not None:
            self._gather_watch.stop()
            self._gather_watch = None
        if self._trace is not None:
            self._trace.stop()
        self._trace = None

    def _check_gathered(self, tensors: object, batch: CheckedBatch) -> None:
        """Pause the watch of the gathers, and object if it has followed one to these tensors."""
        if (watch := self._gather_watch) is not None:
            watch.stop()
            if (site := watch.site_of(tensors)) is not None:
                self.add_objection(Objection.GATHER, site, is_late=batch.is_uneven)

    def _keys(self, terms: Sequence[LossTerm], batch: CheckedBatch) -> list[int]:
        """Return the keys of a loss. With one sample torch skips copies and fuses products, which changes no term."""
        keys = [term_key(term) for term in terms]
        kinds = tuple((term.kind, term.name, term.is_mean) for term in terms)
        if all(key in self._rules for key in keys):
            self._known_keys[kinds] = keys
        elif batch.size == 1 and self.has_passed:
            return self._known_keys.get(kinds, keys)
        return keys

    def _start(self) -> None:
        if self._trace is None:
            self._trace = LossTrace(self._watch.pins)
            self._flow = SampleFlow(self._num_workers)
            self._num_batches = 0
            self._num_wanted = NUM_BATCHES
            self._num_compared = NUM_BATCHES
            self._is_scheduled = self._num_untraced >= _RETRIAL_BATCHES
            if self._is_scheduled:
                self._num_untraced = 0

    @contextmanager
    def _doubting(self) -> Iterator[None]:
        """Keep equal batch sizes, and the script running, if a rule fails on an operator that it did not foresee."""
        try:
            yield
        except Exception:
            logger.debug("the analysis of the loss has failed", exc_info=True)
            self.add_objection(Objection.UNKNOWN)

    def _finish(self, trace: OpTrace) -> None:
        with self._doubting():
            self._flow.follow(trace.take(), size=self._size)
            self.unverified.end_check(self._flow.blind_spots, trace)
        self.stop()
        if not self.has_passed:
            self._watch.learn(self._flow, size=self._size)
        elif self.has_pinned:  # after the last traced backward pass
            self._check_size(frozenset())
        for key, rule in self._first_causes.items():
            if key not in self._rules:  # the script alternates between losses
                self.add_objection(BY_CAUSE[rule.cause], rule.site)
        self._first_causes = {}
        if self._flow.unweighted.update is not None and self._checks_terms and not self.has_passed:
            self.add_objection(Objection.UPDATE, self._flow.unweighted.update.site)
        self.has_passed |= trace.is_complete and (bool(self._rules) or not self._checks_terms)
        for key in [key for key, (_, num_checks) in self._assumed.items() if num_checks >= _MAX_CHECKS]:
            del self._assumed[key]
            self.add_objection(Objection.RARE)
        self._assumed = {key: (count, num_checks + 1) for key, (count, num_checks) in self._assumed.items()}

    def _judge(
        self, trace: OpTrace, losses: Sequence[torch.Tensor], keys: Mapping[LossTerm, int], batch: CheckedBatch
    ) -> None:
        flow = self._flow
        visible = [number for term in keys for number in term.sequence_numbers]
        flow.follow(trace.take(), size=batch.size, visible=visible, cleared=self._watch.known)
        trace.mark(BACKWARD)
        self.reorders_inputs |= flow.reorders_inputs
        self.has_batch_norm |= flow.has_batch_norm
        rules = {term: prove(term, flow, trace, num_items=_number(self.num_items)) for term in keys}
        labels = [flow.mixed_input, *(flow.label(trace.describe(loss)) for loss in losses)]
        for rule in (*(Rule(cause=each.cause, site=each.site) for each in labels), *rules.values()):
            if rule.cause is Cause.GATHER:
                self.add_objection(Objection.GATHER, rule.site, is_late=batch.is_uneven)
        numbers = flow.numbers.numbers_of(views_in(trace.describe([*losses])))
        self._watch.pins.release(visible)
        # --loss vouches for the script's own numbers, but a pooled sum over the local size differs between ranks.
        self._check_size(numbers | flow.in_models if self._checks_terms else numbers & flow.pooled)
        if not self._checks_terms or not trace.is_complete:
            return
        if not self.has_passed and self._num_batches <= self._num_compared:
            self.used_numbers.add(numbers, sites=flow.numbers.sites, is_first=self._num_batches < self._num_compared)
            self.used_numbers.has_early |= bool(numbers & flow.early)
        # Each rank draws its own factor for mixup.
        if not self.has_passed and self._num_batches == self._num_compared and not flow.reorders_inputs:
            self.has_read_statistic = flow.has_read_statistic
            self.numbers_digest = self.used_numbers.digest
        self.is_in_doubt = False
        if flow.read.has_round_match and any(each.cause for each in rules.values()):
            self._num_wanted = max(self._num_wanted, min(self._num_batches + 1, _MAX_BATCHES))
        if any(each.cause and each.is_early for each in labels):  # the next batch shows the constants of that code
            self._num_wanted = max(self._num_wanted, NUM_BATCHES + 1)
        if self._num_batches < self._num_wanted:
            self.is_in_doubt = not self.has_passed and any(
                (flow.mixed_input.cause, *(each.cause for each in rules.values()))
            )
            self._first_rules = {keys[term]: rule.count for term, rule in rules.items() if not rule.cause}
            if not self.has_passed:
                self._first_causes |= {keys[term]: rule for term, rule in rules.items() if rule.cause}
            return
        self.unverified.note_graph(losses)
        if flow.carried.is_found and not self.has_passed:
            self.add_objection(Objection.CARRIED, flow.carried.site)
        if (cause := flow.mixed_input.cause) and not self.has_passed:
            self.add_objection(Objection.PARTS if cause is Cause.UNTRACKED else BY_CAUSE[cause], flow.mixed_input.site)
        known = set(self._rules) if self.has_passed else set()
        for term, key in keys.items():
            if key not in known:
                self._adopt(key, rules[term], is_uneven=batch.is_uneven)
            elif self._is_scheduled and rules[term].cause in (Cause.STATISTIC, Cause.PAIRS):
                # not fatal, because a size that equals another length can mislead
                self.add_objection(Objection.CHANGED, rules[term].site)

    def _adopt(self, key: int, rule: Rule, *, is_uneven: bool) -> None:
        assumed = self._assumed.pop(key, None)
        if rule.cause:
            self.add_objection(BY_CAUSE[rule.cause], rule.site, is_late=is_uneven or assumed is not None)
        elif self._rules.setdefault(key, rule.count) is not rule.count:  # two terms that the key cannot tell apart
            self.add_objection(Objection.UNKNOWN, is_late=is_uneven)
        elif assumed is not None and (assumed[0] in _SUMS) != (rule.count in _SUMS):
            self.add_objection(Objection.UNKNOWN, is_late=True)

    def _check_size(self, numbers: frozenset[Number]) -> None:
        watch = self._watch
        if not self.has_passed:
            watch.add(numbers)
        elif (number := watch.unpinned(numbers)) is not None:
            self.add_objection(Objection.FOLLOWS, self._flow.numbers.sites[number], is_late=True)
        elif watch.pins.site is not None:
            self.add_objection(Objection.FOLLOWS, watch.pins.site, is_late=watch.has_failed)


def _split(batch: CheckedBatch) -> LocalSize | None:
    return LocalSize(batch.size, batch.size_ratio) if batch.is_uneven else None


def _num_items(inputs: object) -> torch.Tensor | int | None:
    """Return the count by which transformers' models divide a summed loss, if it is among the keyword arguments."""
    keywords = inputs[-1] if isinstance(inputs, tuple) and inputs else None
    return keywords.get("num_items_in_batch") if isinstance(keywords, Mapping) else None


def _number(value: torch.Tensor | int | None) -> float | None:
    return None if value is None or (torch.is_tensor(value) and value.numel() != 1) else float(value)
