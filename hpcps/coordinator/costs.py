"""Per-sample costs at the coordinator: the cost terms sent with a batch, and cost weights learned from features.

Only workers know the cost of each sample; they agree on it by a digest. The coordinator keeps the timed steps from
which the weights are learned.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpcps.coordinator.speeds import Report
from hpcps.core.config import CapacityConfig
from hpcps.core.events import CostsEvent
from hpcps.errors import DataError
from hpcps.policy.capacity import Floats, History
from hpcps.policy.learn_cost import learn_weights
from hpcps.protocol.batch_messages import LoaderOpen, StepReport

__all__ = ["CostTerms", "Costs"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CostTerms:
    """What every member of a group needs to select its own samples; see ``BatchAssignment``."""

    fixed_s: list[float]
    unit_s: list[float]
    caps: list[int]
    weights: list[float]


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
        self._report = report
        self._index = {rank: index for index, rank in enumerate(workers)}
        self._steps: History | None = None
        """The seconds and the feature sums of the steps on the dataset whose costs are learned."""
        self._due_step = config.settle_steps
        self._learned = ""
        self._weights = np.zeros(0)
        self.weights: list[float] = []
        """The learned cost of each feature; empty: nothing is learned yet, and all samples cost the same."""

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
            self._weights = np.eye(message.num_features)[0]
            num_kept = max(self._config.history_steps, self._config.warmup_steps)
            self._steps = History(len(self._index), num_kept=num_kept, width=1 + message.num_features)

    def terms(
        self, costs: str, counts: Sequence[int], *, fits: Sequence[tuple[float, float]], caps: Sequence[int]
    ) -> CostTerms | None:
        """The cost terms of a group for one batch; None if all samples cost the same.

        Args:
            costs: digest of the loader's costs.
            counts: each member's local batch size if all samples cost the same.
            fits: each member's fixed time and time per sample; empty while unknown, and speeds then follow ``counts``.
            caps: each member's maximum local batch size, 0: no cap. Raised to its count, so that the batch fits.
        """
        if not costs:
            return None
        raised = [max(cap, count) if cap else 0 for cap, count in zip(caps, counts, strict=True)]
        return CostTerms(
            fixed_s=[fixed_s for fixed_s, _ in fits] or [0.0] * len(counts),
            unit_s=[unit_s for _, unit_s in fits] or [1 / count if count else 2.0 for count in counts],
            caps=raised if any(raised) else [],
            weights=self.weights if costs == self._learned else [],
        )

    def record(self, request: StepReport) -> Sequence[float]:
        """Return the work and the seconds of a worker's finished steps in turn, under the current weights."""
        if self._steps is None or not request.features:
            return request.timed
        timed = np.reshape(request.timed, (-1, 2)).astype(np.float64)
        features = np.reshape(request.features, (len(timed), len(self._weights)))
        own = (features[:, 0] > 0) & (timed[:, 1] > 0)  # the others are steps on another dataset
        self._steps.add(self._index[request.rank], np.column_stack([timed[:, 1], features])[own].ravel().tolist())
        timed[own, 0] = np.maximum(features[own] @ self._weights, _MIN_WORK)
        return list(map(float, timed.flat))

    def learn(self) -> bool:
        """Fit the weights again if that is due; True if they have changed, and with them the work of past steps."""
        if self._steps is None or (num_steps := min(self._steps.counts)) < self._due_step:
            return False
        table = self._steps.table()[..., : num_steps - self._config.drop_steps]
        if table[0].size < _STEPS_PER_WEIGHT * len(table):
            return False
        self._due_step = num_steps + self._config.interval_steps
        found = learn_weights(table[1:], table[0], current=self._weights)
        if found is not None:
            self._weights, error_frac = found
            self.weights = self._weights.tolist()
            reason = f"learned from {table[0].size} steps of {len(self._index)} workers, error {error_frac:.1%}"
            self._report(CostsEvent(weights=tuple(self.weights), error_frac=error_frac, reason=reason))
        return found is not None

    def steps(self) -> tuple[Floats, Floats, list[int]]:
        """The work, the seconds and the number of each worker's steps on the dataset with learned costs."""
        assert self._steps is not None
        table = self._steps.table()
        return np.maximum(np.tensordot(self._weights, table[1:], 1), _MIN_WORK), table[0], self._steps.counts


_MIN_WORK = 1e-3
"""Lower bound on the work of a step, in average samples; it applies even if the samples are predicted to be free."""
_STEPS_PER_WEIGHT = 10
"""Steps of all workers that a fit needs for each weight."""
