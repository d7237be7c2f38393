"""A worker's link and memory measurements."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch
from clocks import simulate_time
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import EmulateConfig, RunConfig
from hpcps.core.units import GiB, MiB
from hpcps.engine.device.devices import memory_meter
from hpcps.runtime.job import Job
from hpcps.transport.link import LinkUse
from hpcps.worker.observer import Observer


class Links:
    """A channel that only knows how long its links were busy, and what they carried."""

    def __init__(self, *busy_s: float) -> None:
        self.busy_s = list(busy_s)
        self.responses = [LinkUse() for _ in busy_s]
        self.num_frames = self.num_bytes = 0

    def link_use(self, server: int) -> LinkUse:
        return LinkUse(self.num_frames, self.num_bytes, self.busy_s[server])

    def response_use(self, server: int) -> LinkUse:
        return self.responses[server]


def observer(*busy_s: float) -> tuple[Observer, Links]:
    links = Links(*busy_s)
    return Observer(cast(Channel, links), num_servers=len(busy_s)), links


def test_a_link_is_reported_for_each_batch_of_a_step() -> None:
    made, links = observer(1.0, 2.0)
    made.end_step(1)
    links.busy_s = [1.5, 2.5]
    made.end_step(4)
    made.end_step(0)
    assert made.take().link_s == pytest.approx([3.0, 0.25, 0.0])
    assert made.take().link_s == []
    alone, _ = observer()
    alone.end_step(1)
    assert alone.take().link_s == [], "one process has no link"


def test_memory_is_measured_for_the_first_sizes_only() -> None:
    made, _ = observer()
    calls = []

    def meter() -> tuple[int, int] | None:
        calls.append(size)
        return (100 + 10 * size) * MiB, GiB

    made.watch_memory(meter)
    caps = []
    for size in (24, 40, 24, 32, 0, 36, 28):
        made.begin_batch(size, alike=True)
        made.end_compute(size)
        caps.append(made.take().max_samples)
    assert calls == [24, 24, 40, 40, 24, 24, 32, 32, 36, 36], "reset before, read after; four sizes, each twice"
    assert caps == [65, 65, *[81] * 5], "a first measurement does not raise the cap"


def test_memory_is_measured_again_for_a_larger_batch_and_for_late_optimizer_state() -> None:
    made, _ = observer()
    fixed, size = 100, 0
    made.watch_memory(lambda: ((fixed + 10 * size) * MiB, GiB))
    assert made.take().awaits_memory
    caps = []
    for size, fixed in [*((size, 100) for size in (8, 12, 12, 9, 50, 50)), *[(12, 300)] * 2]:  # noqa: B007
        made.begin_batch(size, alike=True)
        made.end_compute(size)
        caps.append(made.take().max_samples)
    assert caps == [40, 40, 55, 55, 55, 82, 82, 62]
    early = made.take(has_stepped=False)
    assert (early.max_samples, early.awaits_memory, made.take().awaits_memory) == (0, True, False)


def test_a_peak_from_autotuning_does_not_limit_the_run() -> None:
    made, _ = observer()
    caps, peak = [], 0
    made.watch_memory(lambda: (peak * MiB, 1000 * MiB))
    for size, peak in [(16, 300), (20, 950), (20, 350)]:  # noqa: B007
        made.begin_batch(size, alike=True)
        made.end_compute(size)
        caps.append(made.take().max_samples)
    assert caps == [48, 20, 57]


def test_the_cap_allows_for_the_outputs_of_the_previous_batch() -> None:
    made, _ = observer()
    sizes = [16, 16]
    made.watch_memory(lambda: ((200 + 10 * sizes[-1] + 3 * sizes[-2]) * MiB, 1000 * MiB))
    for step in range(20):
        sizes.append(made.take().max_samples if step > 5 else (12, 20)[step % 2])
        made.begin_batch(sizes[-1], alike=True)
        made.end_compute(sizes[-1])
    assert 850 < 200 + 13 * max(sizes) < 950


def test_memory_is_not_measured_where_it_is_uninformative() -> None:
    made, _ = observer()
    responses: list[tuple[int, int] | None] = [None, (100 * MiB, GiB), None]
    made.begin_batch(8, alike=True)
    made.end_compute(8)
    made.watch_memory(lambda: responses.pop(0))
    made.begin_batch(8, alike=True)
    made.end_compute(8)
    assert len(responses) == 2, "not measured on this device"
    made.begin_batch(8, alike=False)
    made.end_compute(8)
    assert len(responses) == 2, "samples need what they need"
    made.begin_batch(8, alike=True)
    made.end_compute(8)
    assert made.take().max_samples == 0


def test_a_batch_that_does_not_fit_makes_the_next_ones_smaller() -> None:
    made, _ = observer()
    failures = [0]
    made.watch_memory(lambda: None, lambda: failures[0])
    made.miss_batch(64)
    assert made.take().max_samples == 0, "the script had another reason"
    failures[0] = 2
    made.miss_batch(64)
    made.miss_batch(64)
    assert made.take().max_samples == 51


def test_the_memory_of_a_device(monkeypatch: pytest.MonkeyPatch) -> None:
    assert memory_meter("cpu")() is None
    resets: list[Any] = []
    fake = SimpleNamespace(
        max_memory_allocated=lambda device: 300,
        mem_get_info=lambda device: (500, 2000),
        memory_reserved=lambda device: 400,
        reset_peak_memory_stats=resets.append,
    )
    monkeypatch.setattr("hpcps.engine.device.devices.torch.cuda", fake)
    assert memory_meter("cuda:1")() == (300, 900)
    assert [(device.type, device.index) for device in resets] == [("cuda", 1)]


@pytest.mark.slow
@pytest.mark.usefixtures("on_servers")
def test_a_job_reports_its_memory_and_link_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Memory of a mock device caps the first worker, whose emulated speed asks for more; links are reported too."""
    simulate_time(monkeypatch)
    config = RunConfig(heterogeneous=True, emulate=EmulateConfig(speeds=(3.0, 1.0), sample_s=10.0))
    num_steps = 2 * config.capacity.warmup_steps + config.capacity.history_steps

    def worker(job: Job) -> list[int]:
        if job.is_first:
            metrics, batch = job.loop.metrics, job.loop.batch
            metrics.watch_memory(
                lambda: ((100 + 10 * batch.assignment.count if batch.assignment else 0) * MiB, 200 * MiB)
            )
        model = torch.nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        counts = []
        for (values,) in ht.DistributedLoader(torch.utils.data.TensorDataset(torch.zeros(16 * num_steps, 1)), 16, job):
            optimizer.zero_grad()
            model(values).mean().backward()
            optimizer.step()
            counts.append(len(values))
        return counts

    outcome = run_ranks(worker, num_workers=2, config=config)
    assert max(outcome.results[0]) == 8, "12 would be even, and the warm-up would try 10"
    capacity = outcome.of_event("capacity")[-1]
    assert capacity["caps"] == [8, 0]
    assert (capacity["memory_bound"], capacity["memory_gain"]) == ([1], pytest.approx(2.0, rel=0.01))
    assert max(capacity["link_s"]) > 0, "one of the two owns the only shard, and pushes it"
    assert all(error_frac > 0 for error_frac in capacity["error_frac"])


def test_links_are_reported_by_server() -> None:
    made, links = observer(0.0, 0.0)
    reported = []
    for step in range(1, 21):
        links.responses[1] = LinkUse(step, step * 500_000, step * 0.01 + max(0, step - 10) * 0.01)
        made.end_step(1)
        reported.append(made.take().links)
    assert [bool(numbers) for numbers in reported] == [step in (10, 20) for step in range(1, 21)]
    assert reported[9] + reported[19] == pytest.approx([0.0, 5e7, 0.0, 2.5e7])
