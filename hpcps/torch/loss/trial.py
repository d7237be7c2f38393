"""Traces a few batches of a script to show that its loss allows uneven batches (``proof.py``).

A trial takes two batches: the first shows which tensors are constants, and the second is judged. The first trial runs
before any batch is cut. Another one runs when an unknown term or gather appears, on the first uneven batch if a Python
number may follow the batch size, and at intervals, because a script may change its loss in ways that no graph shows.
"""

from __future__ import annotations

import enum
import logging
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Protocol

import torch

from hpcps.torch.loss.graph import LossTerm
from hpcps.torch.loss.proof import Count, Rule, assumed_rule, mixes_samples, prove, term_key
from hpcps.torch.loss.python_numbers import UsedNumbers
from hpcps.torch.trace.loss_trace import BACKWARD, FORWARD, GATHERED, OUTPUTS, LossTrace
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import OpTrace, views_in
from hpcps.torch.trace.sample_flow import SampleFlow, is_multiple
from hpcps.torch.trace.sample_labels import Cause

__all__ = ["NUM_BATCHES", "LossTrial", "Objection", "TriedBatch"]

logger = logging.getLogger(__name__)

NUM_BATCHES = 2
_MAX_BATCHES = 12
"""A trial lasts up to this long while a number of the loss may equal a logged one by chance."""
_RETRIAL_BATCHES = 512
"""Uneven batches between trials. A traced batch takes up to three times as long."""
_MAX_TRIALS = 4
"""Trials that one unknown term may cause without appearing in a judged batch."""
_SUMS = (Count.NOTHING, Count.DIVISOR, Count.ITEMS)
_OVERRIDE = "--loss mean or --loss sum balances it anyway, but the result may then differ from torchrun's"


class Objection(enum.Enum):
    """Why a loss needs even batches."""

    UNKNOWN = (
        "cannot tell how the loss is reduced over the batch; pass --loss mean if it is a mean over the local samples,"
        " or --loss sum if it is a sum or is normalized over all ranks"
    )
    PARTS = f"the script reorders or slices the samples of its batch, or passes them one by one; {_OVERRIDE}"
    POSITION = f"the loss depends on the place of a sample in its batch, as with in-batch negatives; {_OVERRIDE}"
    SIZE = f"a constant inside the loss equals the batch size or its inverse; scale the reduced loss, or {_OVERRIDE}"
    STATISTIC = f"the loss uses a statistic of the local batch, such as its mean or its maximum; {_OVERRIDE}"
    PAIRS = f"the loss compares the samples of a local batch with each other (in-batch negatives); {_OVERRIDE}"
    UPDATE = f"a gradient reaches the parameters without loss.backward(), so it cannot be weighted; {_OVERRIDE}"
    GATHER = "the script calls all_gather on its batch and feeds the result to the loss, which needs equal sizes"
    NUMBER = f"the loss uses a number that the script has computed in Python from its local batch; {_OVERRIDE}"
    CHANGED = (
        f"the loss has begun to use other samples of the local batch, so up to {_RETRIAL_BATCHES} earlier gradients may"
        " differ from torchrun's; --heterogeneous off prevents that"
    )
    CARRIED = "the script carries a state with one row per sample, such as a hidden state, from one batch to the next"
    RARE = (
        "a term of the loss appears too rarely to be traced, so the gradients that had it may differ from torchrun's;"
        " --heterogeneous off prevents that"
    )


_BY_CAUSE = {
    Cause.REORDERED: Objection.PARTS,
    Cause.UNTRACKED: Objection.UNKNOWN,
    Cause.POSITION: Objection.POSITION,
    Cause.SIZE: Objection.SIZE,
    Cause.STATISTIC: Objection.STATISTIC,
    Cause.PAIRS: Objection.PAIRS,
    Cause.GATHER: Objection.GATHER,
}


class TriedBatch(Protocol):
    """The local batch of a forward pass. It is not new in a further pass, and uneven if a partition has cut it."""

    @property
    def size(self) -> int: ...
    @property
    def is_new(self) -> bool: ...
    @property
    def is_uneven(self) -> bool: ...


class LossTrial:
    """One worker's trials.

    Args:
        num_workers: the number of workers of the job.
        checks_terms: False if the user has said how the loss is reduced; gathers are checked anyway.
        discount: receives the time that a trial has added to a batch.

    Attributes:
        has_passed: the first trial has ended.
        is_in_doubt: its first batch may not be safe; a constant can look like batch data there.
        objection: what a trial has found.
        has_cut_wrongly: an uneven batch has been trained, or is about to be, although there is an objection.
        reorders_inputs: the script mixes the samples of its input, as mixup does.
        has_batch_norm: batch statistics have normalized a layer.
        mixes_samples: the script has clearly made the loss of one sample depend on another.
        has_read_statistic: it has read a statistic of its batch into Python during the first trial.
        numbers_digest: a digest of the Python numbers behind the loss in that trial's last batch; 0 outside that batch.
        used_numbers: those numbers, and those of its first batch.
        num_items: the ``num_items_in_batch`` that transformers has passed to the last forward pass.
    """

    def __init__(self, num_workers: int, *, checks_terms: bool, discount: Callable[[float], None]) -> None:
        self.has_passed = False
        self.is_in_doubt = False
        self.objection: Objection | None = None
        self.has_cut_wrongly = False
        self.reorders_inputs = False
        self.has_batch_norm = False
        self.mixes_samples = False
        self.has_read_statistic = False
        self.numbers_digest = 0
        self.used_numbers = UsedNumbers()
        self.num_items: torch.Tensor | int | None = None
        self._num_workers = num_workers
        self._checks_terms = checks_terms
        self._discount = discount
        self._trace: OpTrace | None = None
        self._flow = SampleFlow(num_workers)
        self._num_batches = 0
        self._num_wanted = NUM_BATCHES
        self._size = 0
        self._rules: dict[int, Count] = {}
        self._first_rules: dict[int, Count] = {}
        self._first_causes: dict[int, Cause] = {}
        self._is_scheduled = False
        """The running trial is one of those at intervals, which judge the known terms again."""
        self._num_untraced = 0
        self._assumed: dict[int, tuple[Count, int]] = {}
        """For each term that was weighted without proof: the rule that was used, and the trials that it has caused."""
        self._factors: set[float] = set()
        self._first_factors: set[float] = set()
        self._factors_size = 0
        """The batch size at which some of ``_factors`` were multiples of it; 0 if none is in doubt."""
        self._gather_sites: set[int] = set()

    @property
    def is_running(self) -> bool:
        """Whether operators are being recorded."""
        return self._trace is not None

    def begin_forward(self, inputs: object, batch: TriedBatch, *, node_counts: Iterable[int] = ()) -> None:
        """Run before a training forward pass; `SampleFlow` describes ``node_counts``."""
        if batch.is_new and self._trace is not None and self._num_batches >= self._num_wanted:
            self._finish(self._trace)
        is_other_size = batch.is_uneven and self._factors_size not in (0, batch.size)
        self._num_untraced += batch.is_new and batch.is_uneven
        self.numbers_digest = 0
        self.num_items = _num_items(inputs)
        is_due = self._num_untraced >= _RETRIAL_BATCHES and self._checks_terms
        if self.objection is None and (is_other_size or is_due or self._assumed or not self.has_passed):
            self._start()
        if self._trace is not None:
            self._trace.resume()
            self._num_batches += batch.is_new
            self._size = batch.size
            self._flow.node_counts = frozenset(node_counts)
            self._trace.overhead_s = 0.0
            self._trace.mark(FORWARD, inputs, is_new=batch.is_new)

    def end_forward(self, outputs: object) -> None:
        """Run after any forward pass."""
        if self._trace is not None and torch.is_grad_enabled():
            is_opaque = any(hasattr(each.grad_fn, "_forward_cls") for each in tensors_in(outputs))
            self._trace.mark(OUTPUTS, outputs, is_opaque=is_opaque)

    def before_gather(self) -> None:
        """Run before a gather, which may precede the first forward pass and feed several batches."""
        if not self.has_passed and self.objection is None and torch.is_grad_enabled():
            self._start()

    def after_uneven_gather(self, parts: Sequence[torch.Tensor]) -> None:
        """Follow the result of a gather to the next loss, once for each place in the script that calls it."""
        site = _call_site()
        if site not in self._gather_sites:
            self._gather_sites.add(site)
            self._start()
        if self._trace is not None:
            self._trace.mark(GATHERED, list(parts))

    def rules(
        self, losses: Sequence[torch.Tensor], terms: Sequence[LossTerm], batch: TriedBatch
    ) -> list[tuple[int, Count]]:
        """Run before a backward pass, and return the key and the rule of each term."""
        keys = [term_key(term) for term in terms]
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
                if self.has_passed and batch.is_uneven:
                    self._assume(key, count)
            found.append((key, count))
        return found

    def restart(self) -> None:
        """Forget all results, because the script trains on a new loader. A trial that a gather has begun goes on."""
        if self.has_passed or self.objection is not None:
            self.stop()
        self.has_passed = False
        self.objection = None
        self.used_numbers = UsedNumbers()
        self._rules.clear()
        self._assumed.clear()
        self._factors.clear()
        self._first_factors.clear()
        self._first_causes.clear()
        self._factors_size = 0

    def pause(self) -> None:
        """Record nothing until the next `begin_forward`."""
        if self._trace is not None:
            self._trace.stop()

    def stop(self) -> None:
        """End the running trial without a result."""
        if self._trace is not None:
            self._trace.stop()
            self._trace = None

    def _start(self) -> None:
        if self._trace is None:
            self._trace = LossTrace()
            self._flow = SampleFlow(self._num_workers)
            self._num_batches = 0
            self._num_wanted = NUM_BATCHES
            self._is_scheduled = self._num_untraced >= _RETRIAL_BATCHES
            if self._is_scheduled:
                self._num_untraced = 0

    @contextmanager
    def _doubting(self) -> Iterator[None]:
        """Keep the batches even, and the script running, if a rule fails on an operator that it did not foresee."""
        try:
            yield
        except Exception:
            logger.debug("the analysis of the loss has failed", exc_info=True)
            self._object(Objection.UNKNOWN)

    def _finish(self, trace: OpTrace) -> None:
        with self._doubting():
            self._flow.follow(trace.take(), size=self._size)
        self.stop()
        for key, cause in self._first_causes.items():
            if key not in self._rules:  # the script alternates between losses
                self._object(_BY_CAUSE[cause])
        self._first_causes = {}
        if self._flow.has_unweighted_update and self._checks_terms and not self.has_passed:
            self._object(Objection.UPDATE)
        self.has_passed |= trace.is_complete and (bool(self._rules) or not self._checks_terms)
        for key in [key for key, (_, num_trials) in self._assumed.items() if num_trials >= _MAX_TRIALS]:
            del self._assumed[key]
            self._object(Objection.RARE)
        self._assumed = {key: (count, num_trials + 1) for key, (count, num_trials) in self._assumed.items()}

    def _judge(
        self, trace: OpTrace, losses: Sequence[torch.Tensor], keys: Mapping[LossTerm, int], batch: TriedBatch
    ) -> None:
        flow = self._flow
        visible = [number for term in keys for number in term.sequence_numbers]
        flow.follow(trace.take(), size=batch.size, visible=visible, cleared=self._factors if self.has_passed else ())
        trace.mark(BACKWARD)
        self.reorders_inputs |= flow.reorders_inputs
        self.has_batch_norm |= flow.has_batch_norm
        rules = {term: prove(term, flow, trace, num_items=_number(self.num_items)) for term in keys}
        causes = [flow.input_cause, *(flow.label(trace.describe(loss)).cause for loss in losses)]
        if Cause.GATHER in (*causes, *(rule.cause for rule in rules.values())):
            self._object(Objection.GATHER, is_late=batch.is_uneven)
        if not self._checks_terms or not trace.is_complete:
            return
        numbers = flow.numbers.numbers_of(views_in(trace.describe([*losses])))
        if not self.has_passed and self._num_batches <= NUM_BATCHES:
            self.used_numbers.add(numbers, is_first=self._num_batches < NUM_BATCHES)
        values = frozenset(each.value for each in numbers) - {0, 1}
        self._check_factors(flow.factors, values - {abs(each) for each in _own_numbers(keys)}, batch)
        # Each rank draws its own factor for mixup.
        if not self.has_passed and self._num_batches == NUM_BATCHES and not flow.reorders_inputs:
            self.has_read_statistic = flow.has_read_statistic
            self.numbers_digest = self.used_numbers.digest
        self.is_in_doubt = False
        if flow.read.has_round_match and any(each.cause for each in rules.values()):
            self._num_wanted = min(self._num_batches + 1, _MAX_BATCHES)
        if self._num_batches < self._num_wanted:
            self.is_in_doubt = not self.has_passed and any((flow.input_cause, *(each.cause for each in rules.values())))
            self._first_rules = {keys[term]: rule.count for term, rule in rules.items() if not rule.cause}
            if not self.has_passed:
                self._first_causes |= {keys[term]: rule.cause for term, rule in rules.items() if rule.cause}
            return
        if flow.carried.is_found and not self.has_passed:
            self._object(Objection.CARRIED)
        self.mixes_samples |= any(mixes_samples(term, flow) for term in keys)
        if flow.input_cause and not self.has_passed:
            is_sliced = flow.input_cause is Cause.UNTRACKED
            self._object(Objection.PARTS if is_sliced else _BY_CAUSE[flow.input_cause])
        known = set(self._rules) if self.has_passed else set()
        for term, key in keys.items():
            if key not in known:
                self._adopt(key, rules[term], is_uneven=batch.is_uneven)
            elif self._is_scheduled and rules[term].cause in (Cause.STATISTIC, Cause.PAIRS):
                self._object(Objection.CHANGED)  # not fatal, because a size that equals another length can mislead

    def _adopt(self, key: int, rule: Rule, *, is_uneven: bool) -> None:
        assumed = self._assumed.pop(key, None)
        if rule.cause:
            self._object(_BY_CAUSE[rule.cause], is_late=is_uneven or assumed is not None)
        elif self._rules.setdefault(key, rule.count) is not rule.count:  # two terms that the key cannot tell apart
            self._object(Objection.UNKNOWN, is_late=is_uneven)
        elif assumed is not None and (assumed[0] in _SUMS) != (rule.count in _SUMS):
            self._object(Objection.UNKNOWN, is_late=True)

    def _assume(self, key: int, count: Count) -> None:
        if self.objection is None:
            self._assumed.setdefault(key, (count, 0))

    def _check_factors(self, factors: set[float], numbers: frozenset[float], batch: TriedBatch) -> None:
        """Find a constant that has followed the batch size from the even batches to this one.

        Args:
            factors: the numbers that have scaled batch data.
            numbers: all that are behind the loss, apart from the constants of its terms.
            batch: the current one.
        """
        factors = factors | numbers
        if not self.has_passed:
            if self._num_batches < NUM_BATCHES:
                self._first_factors |= factors
            self._factors |= factors
            if numbers or any(is_multiple(factor, batch.size) for factor in factors):
                self._factors_size = batch.size
        elif self._factors_size not in (0, batch.size):
            ratio = batch.size / self._factors_size
            self._factors_size = 0
            constants = self._factors & self._first_factors  # a schedule may change in the same ratio by chance
            moved = [old * each for old in constants - factors for each in (ratio, 1 / ratio)]
            if any(math.isclose(new, old, rel_tol=1e-6) for new in factors - self._factors for old in moved):
                self._object(Objection.SIZE, is_late=True)

    def _object(self, objection: Objection, *, is_late: bool = False) -> None:
        self.objection = self.objection or objection
        self.has_cut_wrongly |= is_late


def _num_items(inputs: object) -> torch.Tensor | int | None:
    """Return the count by which transformers' models divide a summed loss, if it is among the keyword arguments."""
    keywords = inputs[-1] if isinstance(inputs, tuple) and inputs else None
    return keywords.get("num_items_in_batch") if isinstance(keywords, Mapping) else None


def _own_numbers(terms: Iterable[LossTerm]) -> list[float]:
    """Return the multipliers of some terms that the host knows. The workers compare them in every step."""
    constants = [each for term in terms for each in term.multipliers]
    return [float(each) for each in constants if not torch.is_tensor(each) or each.is_cpu]


def _number(value: torch.Tensor | int | None) -> float | None:
    return None if value is None or (torch.is_tensor(value) and value.numel() != 1) else float(value)


def _call_site() -> int:
    """Return a digest of the whole stack, because frameworks call all gathers from one helper."""
    frame: FrameType | None = sys._getframe()
    places = []
    while frame is not None:
        places.append((id(frame.f_code), frame.f_lasti))
        frame = frame.f_back
    return hash(tuple(places))
