"""What restricts the local batch sizes besides speed: settings, memory, micro-batches and the cost of new shapes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hpcps.coordinator.batches import Loader
from hpcps.core.config import PartitionConfig
from hpcps.policy.partition import even_within, smallest_cap, upper_bounds
from hpcps.policy.shapes import Multiples, Shapes, default_multiple
from hpcps.protocol.batch_messages import AssignmentRequest

__all__ = ["SizeLimits"]


class _Reported(NamedTuple):
    """The fields of a worker's latest `AssignmentRequest` that restrict its sizes."""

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
        self._reported: dict[int, _Reported] = {}
        self._fields: dict[int, tuple[int, bool, int, float]] = {}
        """The limit fields of each worker's latest request, as it sent them."""
        self._unreported = _Reported()
        """Assumed for a worker until its first request: the strictest limits of those that have reported."""
        self._costly: set[int] = set()

    def await_memory(self) -> None:
        """Assume of the workers that have not reported yet that their memory is limited."""
        self._unreported = self._unreported._replace(awaits_memory=True)

    def record(self, request: AssignmentRequest) -> bool:
        """Record a worker's limits; True if they have changed."""
        fields = request.max_samples, request.awaits_memory, request.micro_batch, request.shape_cost_s
        if fields == self._fields.get(request.rank):
            return False
        before = self._reported.get(request.rank)
        self._fields[request.rank] = fields
        shape_cost_s = request.shape_cost_s if self._config.multiple != 1 else 0.0
        if request.micro_batch:  # neither memory nor shapes depend on the number of whole micro-batches
            now = _Reported(micro_batch=request.micro_batch, needs_whole=shape_cost_s > 0)
        else:
            cap = request.max_samples or (before.max_samples if before and not request.awaits_memory else 0)
            now = _Reported(cap, request.awaits_memory, 0, shape_cost_s)
        if now == before:
            return False
        self._reported[request.rank] = now
        (self._costly.add if now.shape_cost_s else self._costly.discard)(request.rank)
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

    @property
    def given_caps(self) -> list[int]:
        """The configured caps; 0: none."""
        return list(self._config.caps or (0,) * len(self._workers))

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
        high = upper_bounds(total, len(given), max_batch_size=self._config.max_batch_size, caps=given)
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
        caps = self.caps(loader)
        return upper_bounds(loader.global_batch, len(caps), max_batch_size=self._config.max_batch_size, caps=caps)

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
        return bool(self._costly) and not loader.costs

    def shapes(self, loader: Loader) -> list[Shapes]:
        """Each worker's sizes so far with a loader, and its cost of another."""
        return [
            Shapes(sizes={counts[index] for counts in loader.used_sizes}, cost_s=own.shape_cost_s)
            for index, own in enumerate(self._all())
        ]

    def _all(self) -> list[_Reported]:
        return [self._reported.get(rank, self._unreported) for rank in self._workers]
