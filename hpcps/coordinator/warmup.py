"""The local batch sizes until every worker's speed is fitted: equal, unless the first steps show a clear difference.

A fit needs many steps, and until then a straggler would set the pace. The warm-up therefore splits by the rough
estimate of `estimate_early`, once its predicted gain is clear, and follows that estimate as it improves. Where new
shapes are expensive, it changes the sizes at most once. A probe instead alternates the sizes around equal ones, which
costs throughput but separates the fixed time from the time per sample.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from hpcps.coordinator.batches import Loader
from hpcps.coordinator.size_limits import SizeLimits
from hpcps.coordinator.speeds import Report
from hpcps.core.config import NUM_COMPARED_STEPS, CapacityConfig, RunConfig
from hpcps.core.events import SharesEvent
from hpcps.policy.capacity import TimedStep
from hpcps.policy.early_speeds import KEPT_STEPS, SURE_STEPS, EarlySpeeds, estimate_early
from hpcps.policy.partition import Partition, even_within, uneven_cost_frac, warmup_batch_sizes
from hpcps.policy.shapes import FewShapes

__all__ = ["Warmup"]


class Warmup:
    """The warm-up of a job.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        limits: restrict the sizes.
        report: receives an event for new local batch sizes.

    Attributes:
        alternates: sizes alternate around equal ones, because a probe wants exact lines and not throughput.
    """

    def __init__(self, config: RunConfig, workers: Sequence[int], *, limits: SizeLimits, report: Report) -> None:
        self._config = capacity = config.capacity
        self.alternates = capacity.purpose.alternates_sizes
        self._limits = limits
        self._partition = Partition(config.partition)
        self._report = report
        self._steps: dict[int, deque[TimedStep]] = {rank: deque(maxlen=KEPT_STEPS) for rank in workers}
        # The estimate tolerates the usual slow start; a raised setting announces a longer one.
        is_start_long = capacity.drop_steps > CapacityConfig().drop_steps
        self._num_to_drop = dict.fromkeys(workers, capacity.drop_steps if is_start_long else 0)

    def record(self, rank: int, steps: Sequence[TimedStep]) -> None:
        """Record a worker's finished steps."""
        self._steps[rank].extend(steps[self._num_to_drop[rank] :])
        self._num_to_drop[rank] = max(0, self._num_to_drop[rank] - len(steps))

    def estimate(self, *, is_bound: bool = False) -> EarlySpeeds | None:
        """Return the speeds that the recorded steps show, as `estimate_early` does."""
        return estimate_early(list(self._steps.values()), is_bound=is_bound)

    def sizes(self, loader: Loader, *, index: int, step: int, least: int) -> tuple[int, ...]:
        """Return the sizes of a batch, in rank order.

        Args:
            loader: the batch's loader; receives ``early_sizes``.
            index: index of the batch in its epoch.
            step: global batches so far.
            least: the minimum local batch size.
        """
        high = self._limits.high(loader)
        is_costly = self._limits.has_costly_shapes(loader)
        # hpcps compare needs unequal batches on equal devices too; a DDP script splits them itself.
        is_compared = self._config.purpose.records_gradients and step < NUM_COMPARED_STEPS and not loader.is_script
        alternates = (self.alternates or is_compared) and not is_costly
        if loader.global_batch < len(high) or alternates:  # workers take turns, to be timed
            multiples = self._limits.multiples(loader)
            return warmup_batch_sizes(loader.global_batch, len(high), index, caps=high, multiples=multiples)
        last = loader.last_sizes
        keeps_shapes = is_costly and last and all(0 < size <= most for size, most in zip(last, high, strict=True))
        if keeps_shapes and loader.early_sizes:
            return last
        even = last if keeps_shapes else self._even(loader, high)
        speeds = None if self.alternates else self.estimate()
        if speeds is not None and (speeds.num_steps >= SURE_STEPS or loader.early_sizes or not is_costly):
            self._follow(loader, speeds, even=even, high=high, step=step, least=least)
        return loader.early_sizes or even

    def _even(self, loader: Loader, high: Sequence[int]) -> tuple[int, ...]:
        multiples = self._limits.multiples(loader)
        is_optional = multiples is not None and multiples.may_halve and not multiples.is_strict
        return even_within(loader.global_batch, high, multiples=None if is_optional else multiples)

    def _follow(
        self, loader: Loader, speeds: EarlySpeeds, *, even: tuple[int, ...], high: Sequence[int], step: int, least: int
    ) -> None:
        """Split by the estimate if that gains enough."""
        current = loader.early_sizes or even
        min_gain_frac = speeds.noise_frac if loader.early_sizes else speeds.clear_gain_frac
        if loader.is_script and not loader.early_sizes:
            cost_frac = uneven_cost_frac(speeds.fits, loader.global_batch)
            min_gain_frac = max(min_gain_frac, self._config.dead_band_frac + cost_frac)
        sizes = self._partition.decide(
            speeds.fits,
            loader.global_batch,
            current=current,
            caps=high,
            least=max(1, least),  # a worker without samples would never be measured
            dead_band_frac=max(self._config.dead_band_frac, min_gain_frac),
            multiples=self._limits.multiples(loader),
        )
        counts = sizes.counts
        if self._limits.has_costly_shapes(loader):
            shapes = self._limits.shapes(loader)
            choice = FewShapes().decide(
                speeds.fits, counts, current=(), shapes=shapes, high=high, step=step, waited_steps=0
            )
            counts = choice.counts
        if counts != current:
            loader.early_sizes = () if counts == even else counts
            reason = f"warm-up: {sizes.reason}"
            self._report(SharesEvent(step=step, workers=tuple(self._steps), counts=counts, reason=reason))
