"""Per-sample costs at the coordinator: the cost terms sent with a batch, and cost weights learned from features.

Only workers know the cost of each sample; they agree on it by a digest. The coordinator keeps the timed steps from
which the weights are learned.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from hpcps.coordinator.speeds import Report
from hpcps.core.config import CapacityConfig
from hpcps.core.events import CostsEvent
from hpcps.errors import DataError, version_error
from hpcps.policy.capacity import CapacityFit, TimedStep
from hpcps.policy.learn_cost import CostRow, LearnCost
from hpcps.protocol.batch_messages import AssignmentRequest, BatchAssignment, LoaderOpen

__all__ = ["CostTerms", "Costs", "CostTermsCache"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CostTerms:
    """What every member of a group needs to select its own samples; see ``BatchAssignment``."""

    fixed_s: list[float]
    unit_s: list[float]
    caps: list[int]
    weights: list[float]

    def attach(self, assignment: BatchAssignment, *, start: int, member: int, again: bool) -> BatchAssignment:
        """Turn an assignment into one that gives a member the group's first sample and these terms.

        Args:
            assignment: the remaining fields.
            start: first sample of the group.
            member: index of the worker in its group.
            again: the worker's previous assignment for this loader had the same terms, so they are omitted.
        """
        assignment = msgspec.structs.replace(assignment, start=start, member=member)
        if again:
            return assignment
        return msgspec.structs.replace(
            assignment, fixed_s=self.fixed_s, unit_s=self.unit_s, caps=self.caps, cost_weights=self.weights
        )


class CostTermsCache:
    """A worker's cache of the last cost terms that it received, for assignments that omit them."""

    def __init__(self) -> None:
        self._last: dict[int, BatchAssignment] = {}
        """By loader: the last assignment that had terms."""

    def fill(self, assignment: BatchAssignment) -> BatchAssignment:
        """Return the assignment with the terms that apply to it."""
        if assignment.fixed_s:
            self._last[assignment.loader] = assignment
        last = self._last.get(assignment.loader)
        if last is None or assignment.end:
            return assignment
        return msgspec.structs.replace(
            assignment, fixed_s=last.fixed_s, unit_s=last.unit_s, caps=last.caps, cost_weights=last.cost_weights
        )


class Costs:
    """The sample costs of all loaders of a job.

    Costs are learned for at most one dataset. The work of its timed steps is computed here from the features and the
    current weights, because a worker's assignments may predate those weights.

    Args:
        config: the number of steps before the first fit, and between later ones.
        workers: world ranks of the workers, ascending.
        report: receives an event for new weights.
    """

    def __init__(self, config: CapacityConfig, workers: Sequence[int], *, report: Report) -> None:
        self._config = config
        self._policy = LearnCost(config)
        self._report = report
        kept = max(config.history_steps, config.warmup_steps)
        self._rows: dict[int, deque[CostRow]] = {rank: deque(maxlen=kept) for rank in workers}
        self._num_steps = dict.fromkeys(workers, 0)
        self._num_since_fit = 0
        self._due = config.warmup_steps * len(self._rows)
        self._learned = ""
        self._weights: tuple[float, ...] = ()
        self._known = False

    @property
    def weights(self) -> tuple[float, ...]:
        """The learned cost of each feature; empty: nothing is learned yet, and all samples cost the same."""
        return self._weights if self._known else ()

    def on_loader(self, message: LoaderOpen, costs: str) -> None:
        """Check the costs of a loader that a worker has opened.

        Args:
            message: the worker's message.
            costs: the cost digest of the first worker that opened this loader.

        Raises:
            DataError: workers disagree on the costs, or the costs of two datasets would have to be learned.
        """
        if costs != message.costs:
            raise DataError(
                f"cannot balance loader {message.loader} by cost: rank {message.rank} has costs"
                f" {message.costs or 'none'}, others {costs or 'none'}; give the same cost= on every worker, with"
                " identical values",
                rank=message.rank,
            )
        if message.num_features == 0:
            return
        if self._learned not in ("", message.costs):
            raise DataError(
                f"cannot learn the costs of loader {message.loader} too: its features are {message.costs}, those of"
                f" another loader are {self._learned}; use LearnedCost for one dataset, and explicit costs for others",
                rank=message.rank,
            )
        if not self._learned:
            self._learned = message.costs
            self._weights = (1.0, *[0.0] * (message.num_features - 1))

    def terms(
        self, costs: str, counts: Sequence[int], *, fits: Sequence[CapacityFit], caps: Sequence[int]
    ) -> CostTerms | None:
        """The cost terms of a group for one batch; None if all samples cost the same.

        Args:
            costs: digest of the loader's costs.
            counts: each member's local batch size if all samples cost the same.
            fits: each member's step-time model; empty while any is unknown, and speeds then follow ``counts``.
            caps: each member's maximum local batch size, 0: no cap. Raised to its count, so that the batch fits.
        """
        if not costs:
            return None
        raised = [max(cap, count) if cap else 0 for cap, count in zip(caps, counts, strict=True)]
        return CostTerms(
            fixed_s=[fit.fixed_s for fit in fits] or [0.0] * len(counts),
            unit_s=[fit.per_sample_s for fit in fits] or [1 / count if count else 2.0 for count in counts],
            caps=raised if any(raised) else [],
            weights=list(self.weights) if costs == self._learned else [],
        )

    def record(self, request: AssignmentRequest) -> tuple[list[TimedStep], bool]:
        """Return a worker's finished steps, and whether new weights have changed the work of past steps.

        Raises:
            ProtocolError: the request does not have one sum per feature and step.
        """
        timed = list(zip(request.timed[::2], request.timed[1::2], strict=True))
        width = len(self._weights)
        if width == 0 or not request.features:
            return [TimedStep(work=work, seconds=time_s) for work, time_s in timed if work > 0], False
        if len(request.features) != width * len(timed):
            raise version_error(
                f"cannot learn costs from rank {request.rank}: got {len(request.features)} feature sums for"
                f" {len(timed)} steps, need {width} per step",
                rank=request.rank,
            )
        steps: list[TimedStep] = []
        for index, (work, time_s) in enumerate(timed):
            row = CostRow(features=tuple(request.features[index * width : (index + 1) * width]), seconds=time_s)
            if row.features[0] > 0:
                self._keep(request.rank, row)
                steps.append(self._step(row))
            elif work > 0:  # a step on another dataset
                steps.append(TimedStep(work=work, seconds=time_s))
        return steps, self._num_since_fit >= self._due and self._learn()

    def steps(self) -> Mapping[int, Sequence[TimedStep]]:
        """Each worker's recent steps on the dataset with learned costs, oldest first, under the current weights."""
        return {rank: [self._step(row) for row in rows] for rank, rows in self._rows.items()}

    def _keep(self, rank: int, row: CostRow) -> None:
        self._num_steps[rank] += 1
        if self._num_steps[rank] > self._config.drop_steps:
            self._rows[rank].append(row)
            self._num_since_fit += 1

    def _step(self, row: CostRow) -> TimedStep:
        work = sum(weight * total for weight, total in zip(self._weights, row.features, strict=True))
        return TimedStep(work=max(work, _MIN_WORK), seconds=row.seconds)

    def _learn(self) -> bool:
        self._num_since_fit = 0
        found = self._policy.decide([list(rows) for rows in self._rows.values()], current=self._weights)
        if found is None:
            return False
        self._due = self._config.interval_steps * len(self._rows)
        if not found.changed:
            return False
        self._weights = found.weights
        self._known = True
        self._report(CostsEvent(weights=found.weights, error_frac=found.error_frac, reason=found.reason))
        return True


_MIN_WORK = 1e-3
"""Lower bound on the work of a step, in average samples; it applies even if the samples are predicted to be free."""
