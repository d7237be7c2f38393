"""Turns the workers' reports into speeds, local batch sizes and the facts from which groups are formed."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from hpcps.coordinator.batch_sizes import BatchSizer, Progress
from hpcps.coordinator.batches import Loader
from hpcps.coordinator.lead_tracker import LeadTracker
from hpcps.coordinator.regrouping import Regrouping
from hpcps.coordinator.speeds import Report, Speeds
from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.core.events import CostsEvent, LinksEvent
from hpcps.errors import DataError
from hpcps.policy.capacity import Floats, History
from hpcps.policy.cost_model import WorkerFacts
from hpcps.policy.learn_cost import learn_weights
from hpcps.policy.partition import smallest_cap, split_batch
from hpcps.protocol.batch_messages import LoaderOpen, StepReport

__all__ = ["Balancing", "Costs", "Links"]


CHANGE_RATIO = 1.5
"""A bandwidth that differs from the last reported one by this factor, in either direction, triggers an event."""


class Balancing:
    """What the `Coordinator` knows about the workers' speeds. In its methods, ``step`` counts the global batches."""

    def __init__(self, config: RunConfig, workers: Sequence[int], *, regrouping: Regrouping, report: Report) -> None:
        self._config = config
        self._workers = tuple(workers)
        self._regrouping = regrouping
        self.progress = Progress()
        capacity = config.capacity if config.heterogeneous else config.capacity.replace(prior=())
        self.speeds = Speeds(capacity, workers, report=report)
        self._links = Links(report=report)
        self.costs = Costs(config.capacity, workers, report=report)
        self.sizer = BatchSizer(config, self._workers, speeds=self.speeds, progress=self.progress, report=report)
        self._has_new_limits = False

    def record(self, request: StepReport) -> None:
        """Record the times and limits that a worker reports."""
        self._links.record(request.rank, request.links)
        timed = self.costs.record(request)
        if self._config.heterogeneous:
            self.speeds.record(request.rank, timed, link_s=request.link_s)
            self._regrouping.merge_waits.record(request.rank, wait_s=request.merge_wait_s, compute_s=sum(timed[1::2]))
            self._has_new_limits |= self.sizer.limits.record(request)

    def review(self, loaders: Iterable[Loader], leads: LeadTracker, *, step: int) -> None:
        """Rebalance before a training batch if speeds, limits or lags have changed."""
        regrouping = self._regrouping
        if self.costs.learn() and self._config.heterogeneous:
            self.speeds.change_unit(*self.costs.steps())
        follows_speeds = self._config.capacity.rebalance or not self.speeds.measured
        is_fitted = self.speeds.update()
        if is_fitted and self._config.sync_mode == "hybrid":
            regrouping.cluster = dataclasses.replace(regrouping.cluster, stalls_s=self.speeds.stalls_s())
        has_new_lag = len(regrouping.grouping.groups) > 1 and self.sizer.update_lag(leads.behind)
        if (is_fitted and follows_speeds) or has_new_lag or self._has_new_limits:
            self._has_new_limits = False
            for loader in loaders:
                self.sizer.rebalance(loader, regrouping.grouping, step=step)

    def regroup(self, loader: Loader, *, index: int, step: int) -> None:
        """Start new groups, with their sizes, at this index of a pass if they are due."""
        if self._regrouping.consider(lambda: self._facts(loader, step), measured=self.speeds.measured, index=index):
            self.sizer.rebalance(loader, self._regrouping.grouping, step=step)

    def _facts(self, loader: Loader, step: int) -> dict[int, WorkerFacts] | None:
        """The facts from which groups are formed; None: too few steps. Across an uplink, one step is enough."""
        speeds = self.speeds
        if not self._config.heterogeneous:
            return dict.fromkeys(self._workers, WorkerFacts(speed=1.0))
        if speeds.measured:
            sizes = self.sizer.current(loader, self._regrouping.grouping, index=0, step=step)
            return WorkerFacts.of(self._workers, speeds.lines, sizes)
        if not (speeds.is_timed or (speeds.num_steps and self._regrouping.may_split_at_uplink)):
            return None
        balanced = split_batch(speeds.fit.lines, loader.global_batch, high=self.sizer.limits.high(loader))
        return WorkerFacts.of(self._workers, speeds.fit.lines, balanced.counts)

    def terms_of(self, loader: Loader, parts: Sequence[Mapping[int, int]]) -> list[CostTerms | None]:
        """For each group, the terms by which its members divide a batch whose samples have costs."""
        is_fitted = loader.trains and self.speeds.known
        lines = self.speeds.lines
        fits = dict(zip(self._workers, np.column_stack([lines.fixed_s, lines.per_sample_s]).tolist(), strict=True))
        caps = dict(zip(self._workers, self.sizer.limits.caps(loader), strict=True))
        return [
            self.costs.terms(
                loader.costs,
                list(counts.values()),
                fits=[fits[rank] for rank in counts] if is_fitted and len(counts) > 1 else (),
                caps=[smallest_cap(self._config.partition.max_batch_size, caps[rank]) for rank in counts],
            )
            for counts in parts
        ]


class Links:
    """The worker-server links of a job.

    Args:
        report: receives a ``links`` event when a worker's links are first known, and when a bandwidth changes.
    """

    def __init__(self, *, report: Report) -> None:
        self._report = report
        self._reported: dict[int, Sequence[float]] = {}
        """By world rank: the bandwidths in the last event."""

    def record(self, rank: int, rates: Sequence[float]) -> None:
        """Record the bandwidth at which a worker has received from each server; 0: unknown, empty: nothing new."""
        reported = self._reported.get(rank, [0.0] * len(rates))
        if any(_has_changed(before, now) for before, now in zip(reported, rates, strict=False)):
            self._reported[rank] = rates
            self._report(LinksEvent(worker=rank, pull_bytes_per_s=tuple(rates)))


def _has_changed(before: float, now: float) -> bool:
    return now > 0 and not before / CHANGE_RATIO < now < before * CHANGE_RATIO


# --- sample costs ------------------------------------------------------------------------------------
# Per-sample costs at the coordinator: the cost terms sent with a batch, and cost weights learned from features.
#
# Only workers know the cost of each sample; they agree on it by a digest. The coordinator keeps the timed steps from
# which the weights are learned.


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
