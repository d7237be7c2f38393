"""Memory, multiples, micro-batches and expensive shapes, with simulated devices and the real coordinator."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
from asking import Coordinator

from hpcps.coordinator.batch_sizes import SizeLimits
from hpcps.coordinator.batches import Loader
from hpcps.core.config import CapacityConfig, PartitionConfig, RunConfig
from hpcps.core.events import CapacityEvent, ChangeEvent, Event
from hpcps.errors import PlanError
from hpcps.protocol.batch_messages import LoaderOpen, StepReport
from hpcps.worker.batch_times import ShapeCost
from hpcps.worker.observer import Observer

UNIT_BYTES = 2**20


@dataclass
class Device:
    """Takes ``shape_s`` longer for a new size, which is a compilation or else autotuning; holds ``limit`` samples."""

    limit: int = 0
    shape_s: float = 0.0
    compiles: bool = False
    max_graphs: float = math.inf
    micro_batch: int = 0
    sizes: list[int] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.cost, self.observer = ShapeCost(), Observer(SimpleNamespace(), num_servers=0)
        self.timed: list[float] = []
        if self.limit:
            self.observer.watch_memory(lambda: (sum(self.sizes[-1:]) * UNIT_BYTES, self.limit * UNIT_BYTES))
        if self.compiles:
            self.cost.expect_compilation()

    def run(self, size: int, seconds: float) -> None:
        assert not self.limit or size <= self.limit, "out of memory"
        is_slow = size not in self.sizes and len(set(self.sizes)) < self.max_graphs
        self.sizes.append(size)
        self.observer.begin_batch(size, alike=True)
        self.observer.end_compute(size)
        seconds += self.shape_s * is_slow
        self.timed = [size * self.cost.record(size, seconds, has_compiled=is_slow and self.compiles), seconds]

    def report(self) -> dict[str, Any]:
        seen, timed, self.timed = self.observer.take(has_stepped=len(self.sizes) > 1), self.timed, []
        limits = {"max_samples": seen.max_samples, "awaits_memory": seen.awaits_memory}
        return {"timed": timed, "shape_cost_s": self.cost.cost_s, "micro_batch": self.micro_batch, **limits}


class Job:
    """Workers that step together and request ``ahead`` batches in advance."""

    def __init__(
        self,
        devices: Sequence[Device],
        batch: int,
        *,
        ahead: int = 2,
        num_samples: int = 10**9,
        prior: tuple[float, ...] = (),
        **partition: Any,
    ) -> None:
        config = RunConfig(
            heterogeneous=True, partition=PartitionConfig(**partition), capacity=CapacityConfig(prior=prior)
        )
        self.devices, self.batch, self.ahead, self.rng = devices, batch, ahead, random.Random(0)
        self.events: list[Event] = []
        self.coordinator = Coordinator(config, range(len(devices)), report=self.events.append)
        self.assigned: list[list[int]] = [[] for _ in devices]
        for rank, device in enumerate(devices):
            self.coordinator.on_loader(
                LoaderOpen(rank=rank, loader=0, num_samples=num_samples, global_batch=batch, trains=True)
            )
            if device.limit:
                self.coordinator.await_memory()

    def run(
        self, speeds: Sequence[float], num_steps: int, *, sample_s: float = 0.01, fixed: float = 0, noise: float = 0
    ) -> list[int]:
        """Return the last sizes. A step costs as much as ``fixed`` further samples."""
        for _ in range(num_steps):
            for rank, device in enumerate(self.devices):
                while (index := len(self.assigned[rank])) < len(device.sizes) + self.ahead:
                    request = StepReport(
                        rank=rank, loader=0, epoch=0, index=index, num_epochs=1, logged=[], sums=[], weights=[],
                        staleness=0, done=len(device.sizes), **device.report(),
                    )  # fmt: skip
                    self.assigned[rank] += [response.count for _, response in self.coordinator.on_request(request)]
            for device, assigned, speed in zip(self.devices, self.assigned, speeds, strict=True):
                size = assigned[len(device.sizes)]
                device.run(size, (size + fixed) * sample_s / speed * math.exp(self.rng.gauss(0, noise)))
        return [device.sizes[-1] for device in self.devices]

    def efficiency(self, speeds: Sequence[float]) -> float:
        slowest = max(device.sizes[-1] / speed for device, speed in zip(self.devices, speeds, strict=True))
        return self.batch / sum(speeds) / slowest

    @property
    def num_shapes(self) -> int:
        return max(len(set(device.sizes)) for device in self.devices)


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [2, 12])
@pytest.mark.parametrize("prior", [(), (3.0, 1.0, 1.0)])
def test_batches_grow_only_within_the_memory(ahead: int, prior: tuple[float, ...]) -> None:
    job = Job([Device(limit=limit) for limit in (12, 24, 24)], 36, ahead=ahead, prior=prior)
    assert job.run((3, 1, 1), 60) == [12, 12, 12]
    capacity = [event for event in job.events if isinstance(event, CapacityEvent)][-1]
    assert (capacity.memory_bound, capacity.memory_gain) == ((0,), pytest.approx(12 / (22 / 3)))
    assert job.run((1, 6, 1), 60)[1] == 21
    assert job.run((1, 1, 6), 60)[2] == 21


def test_a_cpu_that_asks_first_does_not_enlarge_the_batch_of_a_gpu() -> None:
    job = Job([Device(), Device(limit=12)], 24)
    assert job.run((3, 1), 40) == [18, 6]


def test_a_merged_last_batch_goes_where_memory_is_free() -> None:
    job = Job([Device(limit=12), Device(limit=24)], 24, num_samples=24 * 40 + 3, min_batch_size=2)
    assert job.run((3, 1), 40) == [12, 15]


def test_a_worker_with_micro_batches_has_no_memory_cap() -> None:
    job = Job([Device(limit=12), Device()], 24)
    assert job.run((3, 1), 40) == [12, 12]
    job.devices[0].limit, job.devices[0].micro_batch = 0, 2
    assert job.run((3, 1), 4) == [18, 6]


@pytest.mark.parametrize(("batch", "remainder"), [(128, 0), (132, 4)])
def test_a_given_multiple_holds_from_the_first_batch(batch: int, remainder: int) -> None:
    job = Job([Device() for _ in range(4)], batch, multiple=8)
    assert job.run((3, 2, 1, 1), 30) == [56 + remainder, 40, 16, 16]
    assert job.run((1, 1, 1, 1), 30) == [32 + remainder, 32, 32, 32]
    assert [{size % 8 for size in device.sizes} for device in job.devices] == [{remainder}, {0}, {0}, {0}]


@pytest.mark.slow
@pytest.mark.parametrize("noise", [0.0, 0.01, 0.02])
def test_local_batches_are_whole_micro_batches(noise: float) -> None:
    job = Job([Device(micro_batch=2) for _ in range(4)], 56)
    assert job.run((3, 2, 1, 1), 25 if noise else 11, sample_s=0.075, noise=noise) == [24, 16, 8, 8]
    assert job.run((3, 2, 1, 1), 100, sample_s=0.075, noise=noise) == [24, 16, 8, 8]
    assert set(job.devices[0].sizes) == {14, 24}


@pytest.mark.parametrize("multiple", [0, 8])
def test_a_compiled_model_or_a_given_multiple_gets_whole_micro_batches(multiple: int) -> None:
    job = Job([Device(micro_batch=8, shape_s=0.1, compiles=not multiple) for _ in range(4)], 64, multiple=multiple)
    assert job.run((3, 2, 1, 1), 40) == [32, 16, 8, 8]
    assert job.run((1, 3, 2, 1), 40) == [8, 32, 16, 8]
    assert {size % 8 for device in job.devices for size in device.sizes} == {0}


@pytest.mark.parametrize(("batch", "caps"), [(16, ()), (48, (12, 14, 14, 14))])
def test_a_multiple_that_cannot_hold_is_refused(batch: int, caps: tuple[int, ...]) -> None:
    with pytest.raises(PlanError, match="a multiple of 8 within its cap; lower partition.multiple"):
        Job([Device() for _ in range(4)], batch, multiple=8, caps=caps)


def test_unmeasured_workers_take_only_what_a_full_one_cannot() -> None:
    limits = SizeLimits(PartitionConfig(), range(3))
    limits.await_memory()
    empty = {"timed": [], "logged": [], "sums": [], "weights": [], "staleness": 0}
    limits.record(StepReport(rank=0, loader=0, epoch=0, index=0, num_epochs=1, max_samples=9, **empty))
    assert limits.caps(Loader(360, 36, trains=True)) == [9, 14, 13]


def test_micro_batch_sizes_may_differ_and_never_lengthen_the_step() -> None:
    job = Job([Device(micro_batch=size) for size in (8, 3)], 107)
    assert job.run((3, 1), 30) == [80, 27]
    job = Job([Device(micro_batch=8) for _ in range(2)], 24)
    assert job.run((3, 1), 30) == [18, 6]


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [2, 12])
@pytest.mark.parametrize(("fixed", "noise"), [(0, 0.0), (0, 0.05), (8, 0.02)])
def test_four_shapes_serve_two_changes_of_speed(ahead: int, fixed: float, noise: float) -> None:
    job = Job([Device(shape_s=20.0, compiles=True) for _ in range(4)], 128, ahead=ahead)
    for speeds in [(3, 2, 1, 1), (1, 2, 1, 3), (1, 1, 4, 1)]:
        job.run(speeds, 100, fixed=fixed, noise=noise)
        assert fixed or job.efficiency(speeds) > 0.85
    assert job.num_shapes <= 4
    assert noise or all(size % 2 == 0 for device in job.devices for size in device.sizes)


@pytest.mark.slow
def test_known_shapes_are_reused_at_once_and_further_ones_wait() -> None:
    job = Job([Device(shape_s=20.0, compiles=True) for _ in range(2)], 64)
    first = job.run((3, 1), 26)
    assert first == [48, 16]
    assert job.run((1, 3), 30) == [16, 48]
    assert job.run((3, 1), 6) == first
    assert job.run((1, 15), 30) == [4, 60]
    assert job.run((15, 1), 900) == first
    assert job.run((15, 1), 120) == [60, 4]
    assert len([event for event in job.events if isinstance(event, ChangeEvent)]) == 8, "no compilation among them"


def test_a_shape_must_recover_its_cost() -> None:
    job = Job([Device(shape_s=60.0, compiles=True) for _ in range(2)], 64)
    assert job.run((3, 1), 40, sample_s=0.001) == [48, 16]
    assert job.run((1, 3), 100, sample_s=0.001) == [32, 32]


def test_autotuning_is_found_by_its_time() -> None:
    job = Job([Device(shape_s=5.0) for _ in range(2)], 64)
    assert job.run((1, 3), 40) == [16, 48]  # one slow size could be a stall
    assert job.run((3, 1), 40) == [48, 16]
    assert [device.cost.cost_s for device in job.devices] == pytest.approx([5.0, 5.0])
    for speed in (2.8, 2.6, 2.4, 2.6):
        assert job.run((speed, 1), 60) == [48, 16]


@pytest.mark.parametrize("options", [{"max_graphs": 2}, {}])
def test_shapes_are_free_with_dynamic_graphs_or_by_the_setting(options: dict[str, int]) -> None:
    job = Job([Device(shape_s=1.0, compiles=True, **options) for _ in range(2)], 64, multiple=0 if options else 1)
    job.run((3, 1), 40)
    job.run((1, 3), 40)
    for speeds in [(7, 1), (1, 7), (5, 3), (15, 1), (2.3, 4.1)]:
        job.run(speeds, 10, sample_s=0.05)
        assert job.efficiency(speeds) > 0.94


def test_the_last_batch_has_the_same_shapes_at_any_speed() -> None:
    for speeds in [(3, 1), (1, 3)]:
        job = Job([Device(shape_s=1.0, compiles=True) for _ in range(2)], 64, num_samples=64 * 40 + 20)
        assert job.run(speeds, 40) != [32, 32]
        assert job.run(speeds, 1) == [10, 10]
