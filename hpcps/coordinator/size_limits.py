"""What restricts the local batch sizes besides speed: settings, memory, micro-batches and the cost of new shapes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hpcps.coordinator.batches import Loader
from hpcps.core.config import PartitionConfig
from hpcps.errors import PlanError
from hpcps.policy.partition import equal_batch_sizes, even_within, smallest_cap
from hpcps.policy.shapes import Multiples, default_multiple
from hpcps.protocol.batch_messages import LoaderOpen, StepReport

__all__ = ["SizeLimits"]


class _Reported(NamedTuple):
    """The fields of a worker's latest `StepReport` that restrict its sizes."""

    max_samples: int = 0
    awaits_memory: bool = False
    micro_batch: int = 0
    shape_cost_s: float = 0.0
    needs_whole: bool = False
    """A shorter last micro-batch would be an expensive new shape."""


class SizeLimits:
    """The limits of all workers. Lists are in rank order.

    Args:
        config: the configured bounds.
        workers: world ranks of the workers, ascending.
    """

    def __init__(self, config: PartitionConfig, workers: Sequence[int]) -> None:
        self._config = config
        self._workers = tuple(workers)
        self.given_caps = list(config.caps or (0,) * len(workers))
        """The configured caps; 0: none."""
        self._reported: dict[int, _Reported] = {}
        self._unreported = _Reported()
        """Assumed for a worker until its first request: the strictest limits of those that have reported."""

    def await_memory(self) -> None:
        """Assume of the workers that have not reported yet that their memory is limited."""
        self._unreported = self._unreported._replace(awaits_memory=True)

    def record(self, request: StepReport) -> bool:
        """Record a worker's limits; True if they have changed."""
        before = self._reported.get(request.rank)
        shape_cost_s = request.shape_cost_s if self._config.multiple != 1 else 0.0
        if request.micro_batch:  # neither memory nor shapes depend on the number of whole micro-batches
            now = _Reported(micro_batch=request.micro_batch, needs_whole=shape_cost_s > 0)
        else:
            cap = request.max_samples or (before.max_samples if before and not request.awaits_memory else 0)
            now = _Reported(cap, request.awaits_memory, 0, shape_cost_s)
        if now == before:
            return False
        self._reported[request.rank] = now
        assumed = self._unreported
        if before is None:
            self._unreported = _Reported(
                0,
                assumed.awaits_memory or now.awaits_memory or now.max_samples > 0,
                max(assumed.micro_batch, now.micro_batch),
                max(assumed.shape_cost_s, now.shape_cost_s),
                assumed.needs_whole or now.needs_whole,
            )
        return now != (before or assumed)

    def check(self, message: LoaderOpen, *, is_equal: bool) -> None:
        """Raise `PlanError` if the configured limits cannot hold a loader's global batch, or its equal parts."""
        num_workers = len(self._workers)
        batch = message.global_batch
        high = self.given_high(batch)
        multiple = max(1, self._config.multiple)
        most = high[0] + sum(each - each % multiple for each in high[1:])
        equal = equal_batch_sizes(batch, num_workers)
        over = [rank for rank, size, cap in zip(self._workers, equal, high, strict=False) if size > cap]
        if len(high) != num_workers:
            problem = (
                f"got {len(high)} values in partition.caps, need {num_workers} (one per worker); list them in rank"
                " order, with 0 for a worker without a cap"
            )
        elif sum(high) < batch:
            sizes = f"{high[0]}" if len(set(high)) == 1 else ", ".join(map(str, high))
            problem = (
                f"{num_workers} workers of at most {sizes} samples hold {sum(high)}, the global batch is {batch}; raise"
                " partition.max_batch_size or partition.caps, or lower global_batch"
            )
        elif multiple > 1 and not (num_workers - 1) * multiple < batch <= most:
            problem = (
                f"{batch} samples do not give each of {num_workers} workers a multiple of {multiple} within its cap;"
                " lower partition.multiple, or change global_batch"
            )
        elif over and is_equal:
            problem = (
                f"equal local batches of {equal[0]} samples exceed partition.caps for rank {over[0]}; run with"
                " --heterogeneous, raise its cap or lower global_batch"
            )
        else:
            return
        raise PlanError(f"cannot split the batches of loader {message.loader}: {problem}", rank=message.rank)

    def given_high(self, total: int, caps: Sequence[int] = ()) -> list[int]:
        """Each worker's maximum local batch size under the settings, or under other caps; without any, the total."""
        most = self._config.max_batch_size or total
        return [min(cap or most, most) for cap in caps or self.given_caps]

    def caps(self, loader: Loader) -> list[int]:
        """Each worker's maximum local batch size, the smaller of the configured and the measured one; 0: no cap.

        A worker whose memory is not measured yet gets at most its part of the most even split. A memory estimate must
        not end a healthy run: if the caps do not hold the batch, all rise by the same factor.
        """
        total = loader.global_batch
        given = self.given_caps
        reported = self._all()
        if not any(own.max_samples or own.awaits_memory for own in reported):
            return given
        high = self.given_high(total)
        measured = held = [own.max_samples for own in reported]
        if not loader.costs and any(own.awaits_memory for own in reported):
            room = list(map(smallest_cap, measured, high))
            even = even_within(total, room if sum(room) >= total else high)
            held = [max(1, n) if own.awaits_memory else own.max_samples for own, n in zip(reported, even, strict=True)]
        if sum(map(smallest_cap, held, high)) >= total:
            return list(map(smallest_cap, held, given))
        raised = even_within(total, high, weights=list(map(smallest_cap, measured, high)))
        return [smallest_cap(cap and max(cap, n), own) for cap, n, own in zip(measured, raised, given, strict=True)]

    def high(self, loader: Loader) -> list[int]:
        """Each worker's maximum local batch size under all limits; without any, the global batch."""
        return self.given_high(loader.global_batch, self.caps(loader))

    def memory_bound(self, counts: Sequence[int]) -> tuple[int, ...]:
        """World ranks of the workers whose measured memory cap is below these sizes."""
        rows = zip(self._workers, self._all(), counts, strict=True)
        return tuple(rank for rank, own, count in rows if 0 < own.max_samples < count)

    def multiples(self, loader: Loader) -> Multiples | None:
        """The multiples for a loader's sizes; None if any size will do. A micro-batch size replaces the setting."""
        given = self._config.multiple
        reported = self._all()
        default = default_multiple(loader.global_batch // len(reported)) if self.has_costly_shapes(loader) else 1
        sizes = tuple(own.micro_batch or given or default for own in reported)
        is_strict = given > 1 or any(own.needs_whole for own in reported)
        multiples = Multiples(sizes=sizes, is_strict=is_strict, may_halve=set(sizes) == {default})
        return multiples if max(sizes) > 1 and not loader.costs else None

    def has_costly_shapes(self, loader: Loader) -> bool:
        """True if new sizes of a loader are expensive. With sample costs, the sizes vary with every batch anyway."""
        return not loader.costs and any(own.shape_cost_s for own in self._reported.values())

    def shape_costs_s(self) -> list[float]:
        """The extra time of each worker's first step at a new size."""
        return [own.shape_cost_s for own in self._all()]

    def _all(self) -> list[_Reported]:
        return [self._reported.get(rank, self._unreported) for rank in self._workers]
